"""Fault injection: a run that suffers a fault at a random moment must produce the same results as an undisturbed run.

    python -m tests.ray_jobs.chaos runs/chaos.md     # runs the trials that the table does not have yet

A trial starts a Ray cluster with a head and two worker hosts, and the smallest face-world run of two people.
It injects one fault once a seeded fraction of the run's files exists. If the driver exits before the work is done, the
trial submits the same command again. Finally it compares the results with those of an undisturbed run.
"""
