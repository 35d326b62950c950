"""Deletes people, photos and videos. A deletion is a take-down, which denies an item, and the removal of its files.

Routes and the dispatcher call only `service`, which orders the steps:

1. Record. One transaction stores the take-down with its audit entry (`serve.records.deletion`). Only then does a record
   go into the run, where a restore finds it even if the database is lost. A person's record is their tombstone.
2. Deny. That transaction deletes the row of a photo or a video (`media`), and `Deleter.check_allowed` rejects a person.
   Once the tombstone exists, `Catalog.check_permission` in `serve.catalog` rejects them for good.
3. Carry out. Any process removes the queued files (`removal`). `people` adds the steps that only a person needs, and
   calls `magicid.operations.deletion` for their files in the run.

A restore calls only `restore`, which applies the records to a backup's rows by the same rule for cascades.
"""
