"""Size limits for manifests, which are checked before time and memory are spent on parsing."""

from __future__ import annotations

from magicid.errors import ManifestError

MOST_ROWS = 500_000
MOST_BYTES = 2 * 10**9  # per manifest, after decompression
MOST_JSON_BYTES = 200 * 10**6  # per JSON array, which is parsed in one piece
HEADER_WITHIN = 20  # The header must be within this many rows of the top.
_SPLIT = "split it into several runs"


def check_rows(rows: int, shown: str) -> None:
    """Raise ManifestError if a manifest has more than `MOST_ROWS` rows. `shown` is its name in the message."""
    if rows > MOST_ROWS:
        raise ManifestError(f"{shown} has more than {MOST_ROWS:,} rows", _SPLIT)


def check_bytes(size: int, shown: str) -> None:
    """Raise ManifestError if a decompressed manifest exceeds `MOST_BYTES`. `shown` is its name in the message."""
    if size > MOST_BYTES:
        raise ManifestError(f"{shown} has more than {MOST_BYTES / 1e9:g} GB after decompression", _SPLIT)
