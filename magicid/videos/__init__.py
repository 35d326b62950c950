"""The videos that users request from a published adapter. The clips of training are in `magicid.clips`.

`_generation` turns one request into a signed video, and `moderation` checks its content. `_batch` reads a table of
requests, and `_delivery` writes their destination.
"""
