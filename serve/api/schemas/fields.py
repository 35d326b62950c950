"""Fields that several response bodies share."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field


def constant(value: str | bool) -> Any:
    """Declare a response field that always has the same value."""
    return Field(value, description=f"Always `{str(value).lower()}`.")


ShownIn = Annotated[
    list[str], Field(description="The ids of the completed and unfinished videos that still contain what was deleted.")
]
DeletedVideos = Annotated[list[str], Field(description="The ids of the videos that `cascade` has also deleted.")]
UnknownWords = Annotated[
    list[str],
    Field(
        description="The words of the prompt that the video model does not know. They do not cause a rejection. Only "
        "the face world's model has a closed vocabulary, so the list is empty for all other models."
    ),
]
PromptWarning = Annotated[
    str | None, Field(description="A warning for the user about `unknown_words`, or null if there are none.")
]
