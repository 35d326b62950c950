"""The spelling of a stranger in a list of people, for form data and tables, which cannot hold null.

A request lists a video's people from left to right. A stranger is an unnamed person whom the base model renders without
an adapter.
"""

STRANGER = "(stranger)"  # No person's id contains brackets.


def is_stranger(name: str) -> bool:
    """Return whether an entry in a list of people stands for a stranger. Case and outer spaces are ignored."""
    return name.strip().lower() == STRANGER
