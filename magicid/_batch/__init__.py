"""The steps of a batch of videos that need no Ray. `ray_jobs.generate` runs them.

`table` reads the rows, `versions` chooses each person's adapter, `checking` turns rows into tasks, `worker` delivers a
task's video, and `summary` formats the outcome.
"""
