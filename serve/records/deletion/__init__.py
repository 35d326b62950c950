"""The stores in which the endpoint records deletions. `serve.deletion` writes to them, and no route does.

`deletion_requests` has the take-downs of people, `take_downs` those of photos and videos, and `record` the latter's
files in the run. `removals` queues the files to remove. `cascade` and `personal_data` say which rows go with an item.
"""
