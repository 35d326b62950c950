"""Runs one wave's photo check from the driver, and turns the people who pass it into members of the wave."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from magicid.errors import TrainingError
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from magicid.schema import Identity
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.progress import Row
from ray_jobs.people import checks, starting
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.ray_data import retry_until_done
from ray_jobs.scheduling.wave_member import WaveMember


class PhotoCheck:
    """The three steps of one wave's photo check: `prepare` each person, `check_missing`, and `admit` each person."""

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        job_name: str,
        accounts: Accounts,
        fallback: MemoryFallback,
        rows: Sequence[ManifestRow],
    ) -> None:
        self._recipe = recipe
        self._run = run
        self._accounts = accounts
        self._fallback = fallback
        self._job_name = job_name
        self._rows = {row.id: row for row in rows}
        self._starts: dict[str, starting.Start] = {}
        self._problems: dict[str, checks.Problem] = {}
        self._reported_warnings: dict[str, list[str]] = {}

    def prepare(self, row: ManifestRow) -> ManifestRow:
        """Start a person's stage, and note whether their photos need a check."""
        self._accounts.progress(row.id, "check", 0, 1)
        row = self._rows[row.id] = starting.row_to_train(self._run, self._accounts.ledger, row)
        self._starts[row.id] = starting.before_check(self._recipe, self._run, self._accounts.ledger, row)
        return row

    def check_missing(self, rows: Sequence[ManifestRow]) -> None:
        """Run the needed checks on Ray Data, and note each person's problem."""
        unchecked = [row.id for row in rows if self._starts[row.id].stamp_to_check]
        attempted = self._recipe

        def attempt(bar: Row, missing: Sequence[ManifestRow]) -> None:
            nonlocal attempted
            attempted = self._fallback.apply(self._recipe)
            for identity_id, error in checks.check_photos(
                attempted, self._run, self._job_name, missing, self._report_warnings
            ):
                self._problems[identity_id] = error
                bar.count({identity_id: error.problem if error else ""})

        with self._accounts.rows.pool("check", unchecked, len(unchecked)) as bar:
            retry_until_done(
                lambda: [self._rows[identity_id] for identity_id in unchecked if identity_id not in self._problems],
                partial(attempt, bar),
                "photos cannot be checked",
                lambda stage: self._fallback.recover(attempted, stage),  # Captioning uses a GPU.
            )

    def admit(self, row: ManifestRow) -> WaveMember:
        """Return a checked person as a member of the wave. Raises MagicIDError if they cannot be trained."""
        problem = self._problems.get(row.id)
        revision = starting.after_check(self._run, self._accounts.ledger, row, self._starts[row.id], problem)
        identity = self._run.identity(row.id)
        self._report_warnings(identity)
        recipe = self._recipe.for_identity(identity.overrides)
        if recipe.sft.tokens:
            raise TrainingError(
                f"sft.tokens = {recipe.sft.tokens} trains no adapter", "set it to 0; the laboratory measures them"
            )
        return WaveMember(row, identity, recipe, revision)

    def _report_warnings(self, person: Identity) -> None:
        already_reported = self._reported_warnings.get(person.identity_id, ())
        self._accounts.photos(self._rows[person.identity_id], person, already_reported)
        self._reported_warnings[person.identity_id] = person.warnings
