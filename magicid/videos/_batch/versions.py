"""Pins each person's adapter version for a batch of videos, so that a retraining does not change a resumed batch.

The pins are stored in the batch's output folder, the destination.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from magicid import adapters
from magicid.errors import AdapterError
from magicid.evaluation.verdict import Assessor
from magicid.people.privacy import permission
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.utils import ids
from magicid.utils._threads import in_parallel
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.request import PinnedVideo


class VersionPins:
    """The versions that names such as `ada` and `ada@prod` meant when a job first delivered them to a destination."""

    def __init__(self, destination: Destination, identity_ids: Iterable[str]) -> None:
        self._destination = destination
        people = sorted({*map(ids.key, identity_ids)})
        self._stored = dict(zip(people, in_parallel(destination.pinned_versions, people)))
        self._added: dict[str, dict[str, str]] = {}

    def resolve(self, name: str) -> str:
        """Return `ID@VERSION` for a name that an earlier job has pinned, and otherwise the name."""
        identity_id, _, alias = name.partition("@")
        version = self._stored.get(ids.key(identity_id), {}).get(alias)
        return f"{identity_id}@{version}" if version else name

    def add(self, people: Sequence[str | None], video: PinnedVideo) -> None:
        """Note the versions that a row's names have received."""
        for name, adapter in zip(filter(None, people), video.adapters):
            if self.resolve(name) == name:
                alias = name.partition("@")[2]
                versions_by_alias = self._added.setdefault(ids.key(adapter.identity_id), {})
                versions_by_alias[alias] = adapter.version

    def store(self) -> None:
        """Write the added versions to the destination. Raises StorageError."""
        merged = {person: self._stored.get(person, {}) | added for person, added in self._added.items()}
        in_parallel(lambda person: self._destination.pin_versions(person, merged[person]), merged)


def find_readiness_problems(run: Run, destination: Destination) -> dict[str, str]:
    """Map everyone with an adapter to the worst problem of their pinned or served version, or to "" if it is ready.

    Raises:
        StorageError: The run or the destination cannot be read.
    """
    people = adapters.list_identities(run.location)
    pins = VersionPins(destination, people)
    assessor = Assessor(run, ledger.read(run), permission.read(run.location))

    def worst_problem(person: str) -> str:
        name = pins.resolve(person)
        # The rows of a delivered version stay in the results after its rejection, so that they can be marked.
        look_up = adapters.resolve_usable_version if name == person else adapters.look_up_version
        try:
            problems = assessor.assess(person, look_up(run.location, name).version).problems
        except AdapterError as error:
            return error.problem
        return problems[0].problem if problems else ""

    return dict(zip(people, in_parallel(worst_problem, people)))
