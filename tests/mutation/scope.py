"""The code that is mutated, and the tests that may catch its mutants."""

from pathlib import Path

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


def modules():
    """Return the area of each mutated module, by the module's path."""
    areas = {}
    for area, patterns in AREAS.items():
        for pattern in patterns:
            paths = sorted(Path().glob(pattern))
            assert paths, f"{pattern} matches no file: correct it in {__file__}"
            areas |= dict.fromkeys(map(str, paths), area)
    return areas
