"""The run directory: its layout, each person's state, the driver's lease, and pending commands and deletions.

`deletions` and `tombstones` record a person's take-down. `magicid.operations.deletion` removes the files that `layout`
declares.
"""
