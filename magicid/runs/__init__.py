"""The run directory: its layout, the ledger of each person's state, and the driver's lease.

`deletions` and `tombstones` record a person's take-down. `magicid.operations.deletion` removes the files that `layout`
declares.
"""
