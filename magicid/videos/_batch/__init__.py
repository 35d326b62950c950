"""The steps of a batch of videos that need no Ray. `ray_jobs.generate` runs them.

`table` reads the rows, `placeholders` fills them in, and `versions` chooses each person's adapter. `checking` turns
rows into tasks, to which `keys` assigns the earlier videos. `worker` delivers a task's video, `reporting` writes the
results, and `magicid.operations._batch_summary` formats the outcome. `settings` keeps the options fixed between jobs.
"""
