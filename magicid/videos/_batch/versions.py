"""Pins each person's adapter version for a batch of videos, so that a retraining does not change a resumed batch.

The pins are stored in the batch's output folder, the destination.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from magicid import adapters
from magicid.adapters import _decisions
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

    def replace_rejected(self, run: str, names: Iterable[str], *, only_ready: bool) -> list[str]:
        """Pin anew each name whose version was rejected, and return a warning for those without a replacement.

        Args:
            only_ready: Whether a replacement must be ready or approved.

        Raises:
            StorageError: The run cannot be read.
        """
        spellings = adapters.list_folders(run)
        assessor = Assessor(Run(run), ledger.read(Run(run)))

        def pin_anew(name: str) -> str:
            person, _, alias = name.partition("@")
            person = ids.known_as(person, spellings)
            pinned = self._stored.get(ids.key(person), {})
            if alias not in pinned or not _is_rejected(run, person, pinned[alias]):
                return ""
            try:
                replacement = adapters.resolve_usable_version(run, name).version
            except AdapterError as error:
                return f"The videos of {name} cannot be replaced yet: {error}"
            if only_ready and (problem := _readiness_problem(assessor, person, replacement)):
                return f"The videos of {name} cannot be replaced yet: {problem} — review {person}@{replacement}"
            pinned[alias] = replacement
            self._added.setdefault(ids.key(person), {})[alias] = replacement
            return ""

        return list(filter(None, in_parallel(pin_anew, sorted(names))))

    def store(self) -> None:
        """Write the added versions to the destination. Raises StorageError."""
        merged = {person: self._stored.get(person, {}) | added for person, added in self._added.items()}
        in_parallel(lambda person: self._destination.pin_versions(person, merged[person]), merged)


def find_readiness_problems(run: Run, destination: Destination) -> dict[str, str]:
    """Map everyone with an adapter to the worst problem of their pinned or served version, or to "" if it is ready.

    An approved version counts as ready.

    Raises:
        StorageError: The run or the destination cannot be read.
    """
    people = adapters.list_identities(run.location)
    pins = VersionPins(destination, people)
    permissions = permission.read(run.location)
    assessor = Assessor(run, ledger.read(run), permissions)

    def worst_problem(person: str) -> str:
        name = pins.resolve(person)
        if name != person and _is_rejected(run.location, person, name.partition("@")[2]):
            # The rows of a delivered version stay in the results, so that they can be marked or replaced.
            denial = permissions.why(person)
            return denial.problem if denial else ""
        look_up = adapters.resolve_usable_version if name == person else adapters.look_up_version
        try:
            return _readiness_problem(assessor, person, look_up(run.location, name).version)
        except AdapterError as error:
            return error.problem

    return dict(zip(people, in_parallel(worst_problem, people)))


def _is_rejected(run: str, person: str, version: str) -> bool:
    return _decisions.read(run, person).state_of(version) == _decisions.REJECTED


def _readiness_problem(assessor: Assessor, person: str, version: str) -> str:
    verdict = assessor.assess(person, version)
    return verdict.problems[0].problem + verdict.mode_label if verdict.problems and not verdict.is_ready else ""
