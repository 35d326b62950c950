"""Tests the training in a pilot, a job that compares variants of a recipe on a few people.

Each variant publishes an adapter version that is not served by default. Its results are one "side" of the comparison.
`start` runs the real driver with stubs for Ray and the models. By default, a person gets 60 steps of fine-tuning (SFT)
and 120 of preference optimisation (HPO), and every clip has a face similarity (`likeness`) of 0.9. `at` maps stages to
callbacks, and `stop` interrupts the job with a LeaseError.
"""

import json
import shutil
from unittest.mock import patch

import pytest

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.errors import AdapterError, LeaseError, MagicIDError
from magicid.evaluation import verified
from magicid.evaluation.verdict import Assessor
from magicid.operations._pilot import variants
from magicid.operations.deletion import sweep
from magicid.runs import commands, deletions, ledger
from magicid.runs.directory import Run
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, EVALUATION_CLIP, TRAINED_CLIP, MetricRow
from ray_jobs.clips import passes
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.steps import short_tasks
from ray_jobs.variants import comparing, training
from serve.catalog.models import Catalog
from tests.commands import magicid
from tests.ray_jobs.instant import manifest, person, settings, start, stop
from tests.serve.catalog_tenants import ADMIN

pytestmark = pytest.mark.slow

SETTINGS = settings(evaluation__clips=2)
SEED = "seed:hpo.seed=1"


@pytest.fixture(autouse=True)
def no_report(monkeypatch):
    monkeypatch.setattr(training, "write_report", lambda _: "")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished")
    for name in ("x.png", "y.png"):
        (folder / name).write_text(name)
    train(folder / "run", person("ada"), person("bob"))
    return folder


@pytest.fixture
def out(finished, tmp_path):
    """Return a run in which ada and bob each have one finished version, trained from x.png."""
    return shutil.copytree(finished, tmp_path, dirs_exist_ok=True) / "run"


def train(out, *rows, **options):
    return start(manifest(out.parent, rows or [person("ada")]), out, SETTINGS, **options)


def try_variants(out, *texts, rows=(), **options):
    """Run a pilot, and return its work and the sides of its comparison by name."""
    tried = [variants.DEFAULT, *map(variants.parse, texts)]
    work = train(
        out,
        *rows,
        drive=lambda driver: comparing.train_and_compare(driver, comparing.Design(SETTINGS, tried)),
        **options,
    )
    return work, {side["name"]: side for side in json.loads((out / "comparison.json").read_text())["sides"]}


def served(out):
    return adapters.served_version(str(out), "ada").version


def files(out):
    names = [name for name in storage.list_relative(str(out)) if not name.startswith(("ledger", "driver", "lock"))]
    return {name: (out / name).read_bytes() for name in names}


def test_a_new_run_shares_sft_and_clips_and_repeats_no_work(tmp_path):
    out = tmp_path / "run"
    texts = ("short:sft.steps=5", SEED, "both:sft.steps=5,hpo.seed=1", "sft:hpo.steps=0")
    work, sides = try_variants(out, *texts)
    assert [(each.stage, each.steps) for each in work.trainings] == [("sft", 60), ("hpo", 120), ("sft", 5)] + [
        ("hpo", 120)
    ] * 3
    default, short, seed, both = (each for each in work.trainings if each.stage == "hpo")
    assert default.reference_uri == seed.reference_uri != short.reference_uri == both.reference_uri
    assert seed.overrides == {"hpo.seed": "1"}
    assert len(work.made) == len(set(work.made))
    assert served(out) == sides["default"]["versions"]["ada"]
    assert [side["measures"]["likeness"]["clips"] for side in list(sides.values())[1:]] == [2] * 4
    assert sides["short"]["cpu_worker_hours"] == pytest.approx(2 * sides["seed"]["cpu_worker_hours"])

    work, again = try_variants(out, *texts)
    assert (work.events, again) == ([], sides)


def test_a_variant_trains_and_validates_on_its_own_numbers_of_clips_and_prompts(tmp_path, monkeypatch):
    requested = []
    generate_and_score = passes.generate_and_score

    def record(recipe, run, job, clips, *arguments, **options):
        requested.extend(clips)
        return generate_and_score(recipe, run, job, clips, *arguments, **options)

    monkeypatch.setattr(passes, "generate_and_score", record)
    out = tmp_path / "run"
    train(out)
    first_prompt = requested[1].prompt
    requested.clear()
    try_variants(out, "few:sft.seed=1,prompts.training=1,repository.trained_clips=3,repository.base_clips=1")
    for kind, count in ((TRAINED_CLIP, 3), (CANDIDATE_CLIP, 3), (BASE_CLIP, 0)):
        assert [clip.prompt for clip in requested if clip.kind == kind] == [first_prompt] * count


def test_an_existing_run_keeps_its_files_and_its_pending_retraining(out):
    run = Run(str(out))
    commands.send(run, commands.RETRAIN, ["ada"])
    before = files(out)
    records = ledger.read(run)
    version = served(out)
    verdict = Assessor(run, {}).assess("ada")
    work, sides = try_variants(out, SEED, rows=[person("ada", training_revision=5)], likeness=lambda _: 0.95)
    assert set(work.events) == {"hpo", CANDIDATE_CLIP, "publish", EVALUATION_CLIP}
    assert files(out).items() >= before.items()
    assert (work.records, served(out), adapters.aliases(str(out), "ada")) == (records, version, {})
    assert Assessor(run, {}).assess("ada") == verdict
    assert sides["seed"]["measures"]["likeness"]["difference"] == pytest.approx(0.05)
    newest = adapters.list_manifests(str(out), "ada")[-1][1]
    assert (newest["release"], newest["variant"]) == ("pilot", "seed")

    (continued,) = train(out).trainings
    assert (continued.folder, version in continued.reference_uri) == ("hpo-2", True)


@pytest.mark.parametrize("stage", ["sft", "publish", "evaluation"])
@pytest.mark.parametrize("is_new", [False, True])
def test_an_interrupted_pilot_resumes(out, stage, is_new):
    if is_new:
        shutil.rmtree(out)

    def stop_in_training(accounts, name, moment, *rest, plain=Accounts.progress):
        if moment == stage and (is_new or accounts.run.identity(name).overrides):
            stop(accounts, name)
        plain(accounts, name, moment, *rest)

    with patch.object(Accounts, "progress", stop_in_training), pytest.raises(LeaseError):
        try_variants(out, "short:sft.steps=5")
    if not is_new:
        ordinary = train(out)
        assert (ordinary.events, ordinary.rejected) == ([], [])
    work, sides = try_variants(out, "short:sft.steps=5")
    assert work.trained == ["ada/sft", "ada/hpo"] * (is_new + (stage == "sft"))
    assert (work.states()["ada"], sides["short"]["measures"]["likeness"]["clips"]) == (ledger.DONE, 2)


def test_earlier_versions_with_the_same_photos_and_settings_are_reused(out):
    first = served(out)
    train(out, person("ada", training_revision=2, overrides={"hpo.seed": 1}))
    work, sides = try_variants(out, SEED)
    assert work.events == []
    assert [side["versions"]["ada"] for side in sides.values()] == [first, served(out)]
    assert [side["cpu_worker_hours"] for side in sides.values()] == [None, None]


def test_only_its_version_and_its_name_select_a_variant(out):
    first, variant = (side["versions"]["ada"] for side in try_variants(out, SEED)[1].values())
    assert adapters.resolve_usable_version(str(out), "ada@latest").version == first
    assert adapters.resolve_usable_version(str(out), "ada@seed").version == variant
    assert Catalog(str(out), "demo", "base").resolve("demo:ada@seed", ADMIN, draw=0.5).version == variant
    adapters.delete(str(out), "ada", first)
    assert adapters.resolve_usable_version(str(out), f"ada@{variant}").version == variant
    for name in ("ada", "ada@latest"):
        with pytest.raises(AdapterError, match="has no adapter"):
            adapters.resolve_usable_version(str(out), name)


@pytest.mark.parametrize("is_rejected", [False, True])
def test_a_deleted_variant_is_trained_again_unless_it_was_rejected(out, is_rejected):
    both = [person("ada"), person("bob")]
    variant = try_variants(out, SEED, rows=both)[1]["seed"]["versions"]["ada"]
    if is_rejected:
        magicid("adapters", "reject", out, f"ada@{variant}")
    adapters.delete(str(out), "ada", variant)
    assert try_variants(out, SEED, rows=both)[0].trained == ([] if is_rejected else ["ada/hpo"])


def test_a_continued_version_is_not_the_default(out):
    first = served(out)
    train(out, person("ada", training_revision=2))
    _, sides = try_variants(out, SEED)
    assert sides["default"]["versions"]["ada"] == first != served(out)


def test_versions_of_other_photos_are_not_reused(out):
    try_variants(out, SEED)
    train(out, person("ada", photos=["y.png"], training_revision=2, overrides={"hpo.beta": 1}))
    version = served(out)
    work, _ = try_variants(out, SEED, rows=[person("ada", photos=["y.png"])])
    assert (work.trained, served(out)) == (["ada/hpo"] * 2, version)


def test_a_variants_adapter_of_earlier_photos_is_not_used_if_it_arrives_late(out):
    short = "short:sft.steps=5"
    try_variants(out, short)
    late = {name: data for name, data in files(out).items() if "/pilot/" in name and not name.endswith("revision.json")}
    train(out, person("ada", photos=["y.png"], training_revision=2))
    for name, data in late.items():
        storage.write_bytes(str(out / name), data)
    work, _ = try_variants(out, short, rows=[person("ada", photos=["y.png"])])
    assert [(each.stage, each.steps) for each in work.trainings] == [("sft", 5), ("hpo", 120)]


def test_a_reused_version_gets_its_missing_clips(out):
    run = Run(str(out))
    rows = [row for row in run.read_parts("evaluation/ada", MetricRow) if row.seed == SETTINGS.evaluation.seed]
    shutil.rmtree(out / "evaluation" / "ada")
    run.append("evaluation/ada", rows, MetricRow)
    work, _ = try_variants(out, SEED)
    assert work.events.count(EVALUATION_CLIP) == 1 + 1 + 2  # the base model, the default and the variant
    assert verified.read(run, "ada", served(out), 0.5).clips == 2


def test_people_who_cannot_take_part_are_named_and_stay_as_they_are(out):
    with pytest.raises(LeaseError):
        train(out, person("cy", overrides={"sft.preview": True}), at={"pairs": stop})
    records = ledger.read(Run(str(out)))
    work, sides = try_variants(out, SEED, rows=[person("ada"), person("bob", photos=["y.png"]), person("cy")])
    assert "has changed in the manifest" in sides["default"]["missing"]["bob"]
    assert "no finished training" in sides["default"]["missing"]["cy"]
    assert (work.trained, work.records) == (["ada/hpo"], records)


def test_a_failed_variant_is_named_and_does_not_fail_the_person(out):
    def fail(accounts, name):
        accounts.failed(name, MagicIDError("it diverged", "lower the rate"))

    work, sides = try_variants(out, SEED, rows=[person("ada"), person("bob")], at={"bob/hpo": fail})
    assert (sides["seed"]["missing"], work.states()["bob"]) == ({"bob": "it diverged"}, ledger.DONE)


def test_a_withdrawal_in_the_manifest_stops_the_person(out):
    work, sides = try_variants(out, SEED, rows=[person("ada"), person("bob", consent_status="withdrawn")])
    assert (work.trained, list(sides["default"]["versions"])) == (["ada/hpo"], ["ada"])


@pytest.mark.parametrize("is_running", [False, True])
def test_one_deletion_covers_all_variants(out, is_running):
    def delete(*_):
        sweep.delete(str(out), "bob")

    rows = [person("ada"), person("bob")]
    try_variants(out, SEED, "short:sft.steps=5", rows=rows, at={"bob/hpo": delete} if is_running else {})
    if not is_running:
        delete()
    assert [name for name, data in files(out).items() if "bob" in name or b'"bob"' in data] == []
    assert (deletions.pending(Run(str(out))), list(ledger.read(Run(str(out))))) == ([], ["ada"])
    assert len(adapters.list_versions(str(out), "ada")) == 3


def test_a_retraining_that_repeats_a_variant_makes_it_final(out):
    try_variants(out, SEED)
    run = Run(str(out))
    variant = adapters.list_versions(str(out), "ada")[-1]
    revisions.write(run, "ada", revisions.Revision(2))
    final = adapters.AdapterManifest("base", "recipe", 1, 1)
    short_tasks.publish(run, "ada", revisions.published_file("ada", variant.sha256), final, range(0))
    assert (served(out), adapters.read_manifest(variant.location)["release"]) == (variant.version, "final")


def test_a_variant_that_needs_another_round_is_not_cheaper(out):
    def likeness(clip):
        return 0.5 + clip.step / 10_000 if clip.kind != EVALUATION_CLIP else 0.9

    texts = ("once:sft.seed=1,hpo.steps=80", "twice:sft.seed=1,hpo.steps=80,hpo.rounds=2")
    work, sides = try_variants(out, *texts, likeness=likeness)
    assert "ada/hpo-2" in work.trained
    default, once, twice = (side["cost_per_person"]["amount"] for side in sides.values())
    assert once < default < twice
