"""The one rule by which people, photos and videos are taken down.

1. One transaction stores the take-down with its audit entry. From then on, the database denies the item.
2. A record goes into the run, where a restore finds it even if the database is lost. Because it follows the
   transaction, no item is ever recorded and still served.
3. The item's files wait in a queue, from which any process removes them in batches (`serve.deletion.removal`).

A person's record is their tombstone, and `people` adds the steps that only people need. If the run cannot be
read to look up a manifest's person, the request itself is stored (`serve.records.deletion.deferred_take_downs`).

Only a photo's take-down can be lifted, by its own sender or an admin. That also goes to the database first.
"""
