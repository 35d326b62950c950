"""Carries out a person's deletion in a run directory: `sweep` removes their data, and `proof` searches for remains.

`magicid.runs.deletions` records the take-down with a tombstone, and `magicid.people.privacy.permission` then denies the
person. `serve.deletion` deletes the endpoint's videos, photos and database rows.
"""
