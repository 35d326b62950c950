"""Which photos and which revision a successor's manifest gives a person. The runs have no job and no database."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import adapters, storage
from magicid.runs import _inherited, ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from serve.backup.create import write_ledger
from tests.serve.backup.site import magicid
from tests.serve.run_migration.deployment import SUCCESSOR
from tests.serve.run_migration.small_run import add_person, publish, store_photos


class Runs:
    """An old run, in which ada has two photos and a version, and its successor."""

    def __init__(self, folder):
        self.old = str(folder / "old")
        self.new = str(folder / "new")
        add_person(self.old, "ada")

    def migrate(self, *options):
        return magicid("migrate", self.old, self.new, *SUCCESSOR, "--identities.require_consent=false", *options)

    def change(self, **columns):
        run = Run(self.old)
        run.write(identity_uri("ada"), [replace(run.identity("ada"), **columns)], Identity)

    def row(self):
        return json.loads(Path(self.new, "migrated.jsonl").read_text())

    def photos(self):
        return sorted(file.read_text() for file in Path(self.new).glob("migrated/ada/*"))


@pytest.fixture
def runs(tmp_path):
    return Runs(tmp_path)


def record(run, state, revision, **fields):
    write_ledger(run, [ledger.Record("ada", "team-a", state=state, revision=revision, **fields)])


@pytest.mark.parametrize(
    ("originals", "photos"),
    [
        (["a", "b"], ["a", "b"]),
        (["a", "lost"], ["a", "second photo of ada"]),
        (["a", "b", "c"], ["first photo of ada", "second photo of ada"]),
        ([], ["first photo of ada", "second photo of ada"]),
    ],
)
def test_an_original_replaces_its_copy_only_if_no_other_can_be_the_source(runs, originals, photos):
    for content in (b"a", b"b", b"c"):
        storage.write_bytes(f"{runs.old}/sent/ada/{storage.sha256_bytes(content)[:12]}-my-photo.jpg", content)
    runs.change(originals=[storage.sha256_bytes(each.encode()) for each in originals])
    runs.migrate()
    assert runs.photos() == photos


@pytest.mark.parametrize(
    ("least", "line"), [(1, "1 not trained yet"), (2, "1 not trained yet"), (3, "2 photos are left")]
)
def test_a_person_needs_the_successors_number_of_photos(runs, least, line):
    assert line in runs.migrate(f"--identities.min_photos={least}")


@pytest.mark.parametrize(
    ("state", "revision", "has_changed", "expected"),
    [
        ("running", 3, False, 4),
        ("running", 4, False, 4),
        ("running", 4, True, 5),
        ("running", 7, False, 7),
        ("failed", 4, False, 5),
        ("failed", 7, False, 8),
        ("cancelled", 7, False, 8),
        ("done", 3, False, 4),
        ("done", 4, False, None),
        ("done", 7, False, None),
        ("done", 7, True, 8),
    ],
)
@pytest.mark.parametrize("word", ["boy", "woman"])
def test_the_revision_rises_after_a_failure_or_a_change(runs, state, revision, has_changed, expected, word):
    """The old run has published revision 4. `expected` is None if the successor needs no further training."""
    record(runs.old, "failed", 6, published_revision=4)
    runs.migrate()
    record(runs.new, state, revision)
    publish(runs.new, "ada")
    if has_changed:
        runs.change(class_word=word)
    output = runs.migrate()
    assert (runs.row()["training_revision"], "\n1 ready\n" in output) == (expected or 4, expected is None)
    assert ("the last training failed" in output) is (state == "failed")


@pytest.mark.parametrize(("revision", "is_removed"), [(1, False), (2, True), (5, True)])
def test_a_dropped_photo_is_removed_only_after_a_retraining(runs, revision, is_removed):
    runs.migrate()
    store_photos(runs.old, "ada", "first photo of ada")
    record(runs.old, "done", revision)
    assert f"and {int(is_removed)} were removed" in runs.migrate()
    assert len(runs.photos()) == 2 - is_removed


@pytest.mark.parametrize(
    ("state", "has_version", "line"),
    [
        ("cancelled", False, "the old run has not trained this person"),
        ("cancelled", True, "1 not trained yet"),
        ("failed", False, "1 not trained yet"),
        ("done", False, "all of their versions were deleted"),
    ],
)
def test_a_person_without_a_version_moves_unless_they_were_cancelled_or_lost_it(runs, state, has_version, line):
    record(runs.old, state, 1)
    if not has_version:
        adapters.delete(runs.old, "ada")
    assert line in runs.migrate()


def test_overrides_that_the_successor_rejects_keep_a_person_from_moving(runs):
    runs.change(overrides={"hpo.prompt_contrast": "1"})
    assert "with other overrides" in runs.migrate()


def test_a_damaged_copy_is_replaced(runs):
    runs.change(originals=["a", "b"])
    runs.migrate()
    intact = runs.photos()
    next(Path(runs.new).glob("migrated/ada/*")).write_text("damaged")
    assert "\n1 files" in runs.migrate()
    assert runs.photos() == intact


def test_the_successor_remembers_each_photos_sources_in_all_earlier_runs(runs):
    first, second = Run(runs.old).identity("ada").originals
    runs.change(originals=["a", "b"])
    _inherited.add(runs.old, "ada", _inherited.History({"a": ["oldest"]}, ["/hub/ada"]))
    runs.migrate()
    sources = {"a": ["oldest"], first: ["a", "oldest"], second: ["b"]}
    assert _inherited.read(runs.new, "ada") == _inherited.History(sources, ["/hub/ada"])


def test_a_switch_adds_only_the_aliases_that_the_successor_lacks(runs):
    runs.migrate()
    record(runs.new, "done", 1)
    own, _ = (publish(runs.new, "ada", content).version for content in ("own", "latest"))
    for alias in ("both", "only-old"):
        adapters.set_alias(
            runs.old, "ada", alias, adapters.served_version(runs.old, "ada").version, verify_weights=False
        )
    for alias in ("both", "only-new"):
        adapters.set_alias(runs.new, "ada", alias, own, verify_weights=False)
    served = adapters.served_version(runs.new, "ada").version
    runs.migrate("--switch")
    aliases = adapters.aliases(runs.new, "ada")
    assert [aliases[name].version for name in ("both", "only-new", "only-old")] == [own, own, served]
