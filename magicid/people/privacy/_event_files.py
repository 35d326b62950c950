"""Names and lists the numbered files that hold a person's consent events and blocks."""

from __future__ import annotations

import re
from collections.abc import Collection

from magicid import storage
from magicid.utils._threads import in_parallel

FOLDER = "consent"
EVENTS = f"{FOLDER}/events"
_EVENT_FILE = re.compile(r"(\d+)\.json")


def event_file(run: str, person: str, sequence: int, folder: str = EVENTS) -> str:
    return storage.join(run, folder, person, f"{sequence:08d}.json")


def stored_sequences(run: str, people: Collection[str] | None, folder: str = EVENTS) -> dict[str, list[int]]:
    """Return the stored event sequence numbers for each id hash in `people`, or for everyone if it is None."""
    names: dict[str, list[str]] = {}
    if people is None:
        for file in storage.file_sizes(storage.join(run, folder)):
            person, _, name = file.partition("/")
            names.setdefault(person, []).append(name)
    else:
        listings = in_parallel(lambda person: storage.list_folder(storage.join(run, folder, person))[0], people)
        names = dict(zip(people, listings))
    return {
        person: [int(match[1]) for name in files if (match := _EVENT_FILE.fullmatch(name))]
        for person, files in names.items()
    }
