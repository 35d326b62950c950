"""Deletes people, photos and videos. A deletion first stops all use of an item, and then removes its files.

A *take-down* is the stored decision that an item must no longer be used. With a *cascade*, it also deletes the videos
that contain the item. The *run* is the directory in which the training job keeps the people's photos and adapters.

The *dispatcher* is the endpoint's background process. Its *reconciler* keeps enrolments and the training job in step.
Routes and the dispatcher call only `service`, which orders the steps:

1. Record. One transaction stores the take-down with its audit entry (`serve.records.deletion`). Only then does a record
   go into the run, where a restore finds it even if the database is lost. A person's record is their tombstone.
2. Deny. That transaction deletes the row of a photo or a video (`media`), and `Deleter.check_allowed` rejects a person.
   Once the tombstone exists, `Catalog.check_permission` in `serve.catalog` rejects them permanently.
3. Remove. Any process removes the queued files (`removal`). `people` adds the steps that only a person needs, and
   calls `magicid.operations.deletion` for their files in the run.

The restore of a backup calls only `restore`, which applies the recorded take-downs and cascades to the restored rows.
"""
