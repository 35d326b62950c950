"""Answers every question about one person's adapter versions: which is in use, which awaits a decision, and why.

The endpoint builds a `Standing` from its cached files, and commands and jobs `read` one, so they all follow the same
rules. A version is unusable if a reviewer rejected it, or if it lacks a required approval. Consent is checked
separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from magicid.adapters import _decisions
from magicid.adapters._aliases import ALIASES_NAME, DEFAULT_ALIAS, Alias, aliases, select_version
from magicid.adapters._decisions import APPROVED, PENDING, REJECTED, Decisions, Policy, State
from magicid.adapters._version_files import ordered_manifests
from magicid.adapters.versions import PILOT, PREVIEW, AdapterRef, complete_versions, list_adapter_files, release_of
from magicid.errors import AdapterError
from magicid.storage._quoting import as_argument
from magicid.utils._threads import in_parallel

NextStep = Literal["train", "set_alias", "wait", "review", "retrain"]
_MAX_NAMED = 10


@dataclass(frozen=True)
class Standing:
    """One person's versions, aliases and decisions, and what follows from them.

    Attributes:
        releases: The `release` of each intact version, oldest first.
        aliases: The person's aliases, or None if their file is damaged.
    """

    identity_id: str
    releases: Mapping[str, str] = field(default_factory=dict)
    aliases: Mapping[str, Alias] | None = field(default_factory=dict)
    decisions: Decisions = field(default_factory=Decisions)

    def is_usable(self, version: str) -> bool:
        """Return whether the version exists, and the decisions allow its videos."""
        return version in self.releases and self.decisions.allows(version, self.releases[version])

    def is_rejected(self, version: str | None) -> bool:
        """Return whether a version was rejected, even if it has been deleted since."""
        return version is not None and self.decisions.state_of(version) == REJECTED

    def select(
        self, reference: str | None = None, draw: float = 1.0, variants: Mapping[str, str] | None = None
    ) -> str | None:
        """Return the version that a request gets. `select_version` describes the arguments.

        An unusable canary gets no requests. If the version of a bare name or of `prod` is unusable, the last approved
        version takes its place. Without a replacement, the unusable version is returned, so that an error can name it.
        """
        for attempt in (draw, 1.0):
            version = select_version(self.releases, self.aliases, reference, attempt, variants)
            if version is None or self.is_usable(version):
                return version
        if reference not in (None, DEFAULT_ALIAS):
            return version
        default_alias = (self.aliases or {}).get(DEFAULT_ALIAS)
        outside_pilots = [each for each, release in self.releases.items() if release != PILOT]
        for candidate in reversed([*outside_pilots, *(default_alias.previous if default_alias else ())]):
            if self.is_usable(candidate) and self.decisions.state_of(candidate) == APPROVED:
                return candidate
        return version

    @property
    def promoted(self) -> str | None:
        """The version that would be in use without any reviews."""
        return select_version(self.releases, self.aliases)

    @property
    def in_use(self) -> str | None:
        """The version whose videos a bare name gets, apart from a canary's share."""
        version = self.select()
        return version if version and self.is_usable(version) else None

    @property
    def current(self) -> str | None:
        """The version whose decision counts for the person: the promoted one or, if rejected, its replacement."""
        promoted = self.promoted
        if promoted is None or not self.is_rejected(promoted):
            return promoted
        replacements = self._finished(self.later_than(promoted))
        not_rejected = [version for version in replacements if not self.is_rejected(version)]
        return (not_rejected or replacements or [promoted])[-1]

    @property
    def decision(self) -> State | None:
        """The decision about the `current` version."""
        return self.decisions.state_of(self.current) if self.current else None

    @property
    def awaiting(self) -> str | None:
        """The version that awaits a decision: the `current` one, or else the canary of `prod`."""
        canary = select_version(self.releases, self.aliases, draw=0.0)
        for version in (self.current, canary):
            if version and self.releases[version] != PREVIEW and self.decisions.state_of(version) == PENDING:
                return version
        return None

    @property
    def training_base(self) -> str | None:
        """The version that a further training continues. It is a rejected one only if no other is approved."""
        return self.with_policy(Policy(required=False)).select()

    @property
    def problem(self) -> str:
        """Why no version is in use, or "" if one is."""
        if self.in_use:
            return ""
        if not self.releases:
            return "the person has no adapter"
        if self.aliases is None:
            return "the person's aliases are damaged"
        if version := self.promoted:
            return f"{version} {self.decisions.describe_refusal(version, self.releases[version])}"
        if DEFAULT_ALIAS in self.aliases:
            return f"the alias {DEFAULT_ALIAS} points to a version that is missing or damaged"
        return "the person has only a pilot's variants"

    @property
    def next_step(self) -> NextStep | None:
        """What must happen next, or None if the person's videos wait for nothing."""
        if self.current is None:
            return "set_alias" if self.releases else "train"
        if self.awaiting not in (None, self.in_use, self.select(draw=0.0) if self.in_use else None):
            return "review"
        if self.releases[self.current] == PREVIEW and not self.in_use:
            return "wait"
        return "retrain" if self.decision == REJECTED else None

    def with_policy(self, policy: Policy) -> Standing:
        """Return the standing that the person would have under another policy."""
        return replace(self, decisions=replace(self.decisions, policy=policy))

    def later_than(self, version: str) -> list[str]:
        """Return the versions that were published after an existing one, oldest first."""
        versions = list(self.releases)
        return versions[versions.index(version) + 1 :]

    def _finished(self, versions: Iterable[str]) -> list[str]:
        return [version for version in versions if self.releases[version] not in (PREVIEW, PILOT)]

    def describe(self) -> str:
        """Say which version is in use or why none is, and which one is held up by a missing decision."""
        text = f"videos use {self.in_use}" if self.in_use else f"no version is in use, because {self.problem}"
        if self.in_use and (canary := self.select(draw=0.0)) != self.in_use:
            text += f" and the canary {canary}"
        if self.next_step == "review" and (self.in_use or self.awaiting != self.promoted):
            text += f"; {self.awaiting} awaits a decision"
        return text

    def action(self, run: str = "RUN") -> str:
        """Return `next_step` as advice for the operator, or "" if there is none."""
        run = as_argument(run)
        name = self.identity_id
        match self.next_step:
            case "train":
                return "train the person, or add an adapter"
            case "set_alias":
                repair = f"remove adapters/{name}/{ALIASES_NAME}, and " if self.aliases is None else ""
                return f"{repair}choose a version with `magicid adapters alias {run} {name}@VERSION {DEFAULT_ALIAS}`"
            case "wait":
                return "wait for the finished version"
            case "review":
                return f"run `magicid review {run}`, or `magicid adapters approve {run} {name}@{self.awaiting}`"
            case "retrain":
                retrain = f"try other photos or settings with `magicid retrain {run} --rejected {name}`"
                earlier = [version for version in self._finished(self.releases) if not self.is_rejected(version)]
                if earlier and not self.in_use:
                    return f"{retrain}, or go back with `magicid adapters approve {run} {name}@{earlier[-1]}`"
                return retrain
        return ""

    def summary(self, run: str = "RUN") -> str:
        """Return `describe` and `action` as one line."""
        return " — ".join(filter(None, (self.describe(), self.action(run))))


@dataclass(frozen=True)
class StoredStanding(Standing):
    """A standing that was read from a run, with each version's location and manifest."""

    refs: Mapping[str, AdapterRef] = field(default_factory=dict)
    manifests: Mapping[str, dict[str, Any]] = field(default_factory=dict)
    alias_error: AdapterError | None = None

    def ref_of(self, version: str | None) -> AdapterRef | None:
        """Return the location of a selected version, if any. Raises AdapterError if the aliases are damaged."""
        if self.alias_error:
            raise self.alias_error
        return self.refs[version] if version else None


def read(run: str, identity_id: str) -> StoredStanding:
    """Read a person's standing. Raises StorageError, or AdapterError for an invalid id."""
    files = list_adapter_files(run, identity_id).get(identity_id, {})
    return _from_listing(run, identity_id, files, _decisions.read_policy(run))


def read_reviewed(run: str, policy: Policy | None = None) -> list[StoredStanding]:
    """Read the standings of all people who have a decision or need one, sorted by id. Raises StorageError."""
    policy = policy or _decisions.read_policy(run)
    listing = list_adapter_files(run)
    people = [
        name
        for name, files in sorted(listing.items())
        if complete_versions(files) and is_reviewed(Decisions.from_listing(files, policy))
    ]
    return in_parallel(lambda name: _from_listing(run, name, listing[name], policy), people)


def is_reviewed(decisions: Decisions) -> bool:
    """Return whether a person has a decision or needs one. Otherwise no output mentions reviews."""
    return decisions.policy.required or bool(decisions.latest)


def _from_listing(run: str, identity_id: str, files: dict[str, str], policy: Policy) -> StoredStanding:
    manifests = ordered_manifests(run, identity_id, files)
    standing = StoredStanding(
        identity_id,
        releases={ref.version: release_of(manifest) for ref, manifest in manifests},
        decisions=Decisions.from_listing(files, policy),
        refs={ref.version: ref for ref, _ in manifests},
        manifests={ref.version: manifest for ref, manifest in manifests},
    )
    try:
        return replace(standing, aliases=aliases(run, identity_id)) if ALIASES_NAME in files else standing
    except AdapterError as error:
        return replace(standing, aliases=None, alias_error=error)


def list_open_steps(run: str, standings: Iterable[Standing]) -> list[str]:
    """Return a line about the people who await a decision and one about the rejected ones, if there are any."""
    steps = {standing.identity_id: standing.next_step for standing in standings}
    lines = []
    for step, title, action in (
        ("review", "awaiting a decision", f"run `magicid review {as_argument(run)}`"),
        ("retrain", "rejected", f"try other photos or settings with `magicid retrain {as_argument(run)} --rejected`"),
    ):
        if names := [name for name in steps if steps[name] == step]:
            more = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
            lines.append(f"{title}: {', '.join(names[:_MAX_NAMED])}{more} — {action}")
    return lines
