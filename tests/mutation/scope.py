"""The code that is mutated, and the tests that may catch its mutants."""

from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

AREAS = {
    "method": ["magicid/method/*.py"],
    "training": ["magicid/training/**/*.py"],
    "consent": [
        "magicid/cli/consent.py",
        "magicid/people/_consent_columns.py",
        "magicid/people/lists/consent*.py",
        "magicid/people/privacy/*.py",
        "serve/enrolment/consent.py",
    ],
    "deletion": [
        "magicid/cli/_batch_deletion.py",
        "magicid/operations/deletion/*.py",
        "magicid/runs/*deletion*.py",
        "ray_jobs/scheduling/pending_deletions.py",
        "serve/deletion/*.py",
        "serve/records/deletion/*.py",
    ],
    "pruning": ["magicid/cli/_prune.py", "magicid/operations/_training_files.py"],
    "migration": ["magicid/cli/_migrate.py", "serve/run_migration/*.py"],
}
TESTS = [
    "tests/cli/test_consent.py",
    "tests/cli/test_identities.py",
    "tests/method",
    "tests/operations/deletion",
    "tests/people/lists/test_manifest_rows.py",
    "tests/people/lists/test_tables.py",
    "tests/people/privacy",
    "tests/people/test_manifests.py",
    "tests/ray_jobs/test_clean_up.py",
    "tests/ray_jobs/test_kept_motion.py",
    "tests/ray_jobs/test_learned_face.py",
    "tests/ray_jobs/test_missing_consent_column.py",
    "tests/ray_jobs/test_people_change.py",
    "tests/ray_jobs/test_prune_on_full_disk.py",
    "tests/ray_jobs/test_sft_fallback.py",
    "tests/ray_jobs/test_short_tasks.py",
    "tests/ray_jobs/training/test_stills.py",
    "tests/ray_jobs/training/test_worker.py",
    "tests/runs/test_deletion_races.py",
    "tests/serve/api/people/test_identities.py",
    "tests/serve/api/photos/test_selfie_video.py",
    "tests/serve/backup/test_denials.py",
    "tests/serve/deletion",
    "tests/serve/enrolment/test_enrolment.py",
    "tests/serve/records/test_personal_data.py",
    "tests/serve/run_migration",
    "tests/serve/safeguards/test_blocks.py",
    "tests/serve/safeguards/test_operator_authority.py",
    "tests/training",
    "tests/videos/batch/test_buckets.py",
    "tests/videos/batch/test_deletion.py",
]
"""The tests of these areas. Other tests reach the same code, but would make every run longer."""
ON_RANKS = "tests/training/test_stages.py::test_two_workers"
"""These tests train in other processes, whose lines are not measured. They count for every mutant of the training."""
ON_DECLARATIONS = (
    "tests/interface/test_snapshot.py::test_nothing_public_is_gone_or_changed",
    "tests/test_docs.py::test_the_generated_pages_are_up_to_date",
    "tests/serve/records/test_database.py::test_a_database_of_the_first_release_is_migrated_without_loss",
)
"""These tests read options, routes and tables without running a line. They count for every mutant of a declaration."""
_NEVER_USED = ("tests/mutation", "tests/simulated_gpu")  # The simulated GPU would change torch for the other tests.


class Scope(NamedTuple):
    """The code and the tests of one sample.

    Attributes:
        areas: the area under which the report counts each mutated module, by the module's path.
        lines: the lines that are mutated, by the module's path, or None for all of them.
        tests: test files, and folders of them.
    """

    areas: dict[str, str]
    lines: dict[str, list[int]] | None
    tests: list[str]

    def contains(self, mutant):
        return self.lines is None or mutant.line in self.lines[mutant.path]

    def test_files_by_folder(self):
        files = {
            file for name in map(Path, self.tests) for file in ([name] if name.is_file() else name.rglob("test_*.py"))
        }
        by_folder = defaultdict(list)
        for file in sorted(files):
            if not any(map(file.is_relative_to, _NEVER_USED)):
                by_folder[str(file.parent)].append(str(file))
        return by_folder


def of_areas():
    """Return the scope of the `AREAS`."""
    return Scope(modules(), None, TESTS)


def of_changes(changed_lines):
    """Return the scope of these lines, which any test may reach. Each package is an area."""
    return Scope({path: path.partition("/")[0] for path in changed_lines}, changed_lines, ["tests"])


def modules():
    """Return the area of each mutated module, by the module's path."""
    areas = {}
    for area, patterns in AREAS.items():
        for pattern in patterns:
            paths = sorted(Path().glob(pattern))
            assert paths, f"{pattern} matches no file: correct it in {__file__}"
            areas |= dict.fromkeys(map(str, paths), area)
    return areas
