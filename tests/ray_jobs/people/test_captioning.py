"""Tests of the job's captions, with the real actors called as plain objects in place of Ray Data.

`check_photos` validates each person's photos, generates missing captions if `sft.auto_caption` is set, and yields (id,
error or None). In the example manifest, ada has five captioned photos and bruno six. The captioner is the model that
also scores prompts, `rewards.semantics`.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from magicid import recipe
from magicid.operations.planning import _pools
from magicid.people import manifests, originals
from magicid.runs.directory import Run, identity_uri
from ray_jobs.people import captioning, checks
from ray_jobs.runtime.ray_data import pack_block, unpack_block
from tests.cached_face_models import cached_face_models  # noqa: F401  # Importing it applies the fixture.
from tests.clips.stored_recipe import STORED_RECIPE
from tests.ray_jobs.people.example_people import PEOPLE

RECIPE = recipe.load("face-world")
(ADA, BRUNO, *_), _ = manifests.read_manifest(str(PEOPLE))
ENROLLED = dataclasses.replace(ADA, captions=["mine: a {class_word}"], overrides={"sft.auto_caption": "true"})
ORDINARY = dataclasses.replace(BRUNO, captions=[])


@pytest.fixture
def pools(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, float]]:
    """Run each pool in this process, and record its actor's name and the GPUs that it requested."""
    started = []

    def through(stage, arguments, parts, pool, *, actors, gpus, check):
        started.append((stage.__name__, gpus))
        actor = stage(**arguments)
        return (unpack_block(actor(pack_block(part))) for part in parts)

    for module in (checks, captioning):
        monkeypatch.setattr(module, "map_in_pool", through)
    monkeypatch.setattr(checks, "usable_cpus", lambda _: 2)
    return started


def test_only_missing_captions_of_people_who_ask_for_them_are_generated(tmp_path: Path, pools: list) -> None:
    run = Run(str(tmp_path))
    on_gpu = RECIPE.with_overrides({"resources.semantics.gpus": 0.25})
    outcomes = checks.check_photos(
        on_gpu, run, "job", [ENROLLED, ORDINARY], lambda person: pools.append(person.identity_id)
    )
    assert next(outcomes) == ("bruno", None)
    assert not run.has(identity_uri("ada")), "a driver that dies now must caption ada when it resumes"
    assert list(outcomes) == [("ada", None)]
    assert pools == [("PhotoChecker", 0), "ada", ("PhotoCaptioner", 0.25)], "findings come before the GPU"
    # The example manifest has the true captions, which the renderer wrote.
    assert run.identity("ada").captions == ["mine: a {class_word}", *ADA.captions[1:]]
    assert run.identity("bruno").captions == [""] * 6
    assert originals.is_same(ENROLLED, run.identity("ada"), unchanged=False)


@pytest.mark.parametrize(
    ("change", "is_checked_again"),
    [({}, False), ({"priority": 3}, False), ({"photos": ADA.photos[::-1]}, True), ({"class_word": "artist"}, True)],
)
def test_a_job_that_stops_before_the_captions_keeps_each_checked_person(
    tmp_path: Path, pools: list, change, is_checked_again
) -> None:
    run = Run(str(tmp_path / "stopped"))
    with pytest.raises(KeyboardInterrupt):
        list(checks.check_photos(RECIPE, run, "job", [ENROLLED], mock.Mock(side_effect=KeyboardInterrupt)))
    row = dataclasses.replace(ENROLLED, **change)
    with mock.patch.object(checks.identities, "check_identity", wraps=checks.identities.check_identity) as check:
        assert dict(checks.check_photos(RECIPE, run, "next job", [row])) == {"ada": None}
    assert check.called == is_checked_again

    undisturbed = Run(str(tmp_path / "undisturbed"))
    list(checks.check_photos(RECIPE, undisturbed, "job", [row]))
    assert run.identity("ada") == undisturbed.identity("ada")
    assert [file.name for file in tmp_path.glob("stopped/identities/ada/*.parquet")] == ["identity.parquet"]


@pytest.mark.parametrize("lost", ["photo-1.png", "uncaptioned.parquet"])
def test_a_kept_check_whose_files_are_damaged_is_repeated(tmp_path: Path, pools: list, lost) -> None:
    run = Run(str(tmp_path))
    with pytest.raises(KeyboardInterrupt):
        list(checks.check_photos(RECIPE, run, "job", [ENROLLED], mock.Mock(side_effect=KeyboardInterrupt)))
    file = tmp_path / "identities/ada" / lost
    if lost.endswith(".png"):
        file.unlink()
    else:
        file.write_bytes(b"cut")
    assert dict(checks.check_photos(RECIPE, run, "next job", [ENROLLED])) == {"ada": None}
    assert all(map(run.has, run.identity("ada").photos))


@pytest.mark.parametrize("correct", [True, False])
def test_a_refusal_is_discarded_unless_the_run_started_earlier(
    tmp_path: Path, pools: list, monkeypatch, correct
) -> None:
    monkeypatch.setattr(captioning.captions, "load_model", lambda *_: SimpleNamespace(answer=lambda *_: "Sorry."))
    run = Run(str(tmp_path))
    settings = RECIPE.with_overrides({"identities.correct_captions": correct})
    assert dict(checks.check_photos(settings, run, "job", [ENROLLED])) == {"ada": None}
    assert run.identity("ada").captions[1] == ("" if correct else "A {class_word}: Sorry")
    assert ("no usable answer" in str(run.identity("ada").warnings)) == correct


def test_the_model_is_not_loaded_if_every_photo_has_a_caption(tmp_path: Path, pools: list) -> None:
    row = dataclasses.replace(ENROLLED, captions=ADA.captions)
    assert dict(checks.check_photos(RECIPE, Run(str(tmp_path)), "job", [row])) == {"ada": None}
    assert pools == [("PhotoChecker", 0)]


def test_a_missing_model_fails_only_the_people_who_need_it(tmp_path: Path, pools: list) -> None:
    run = Run(str(tmp_path))
    broken = RECIPE.with_overrides({"rewards.semantics": "models/none"})
    problems = dict(checks.check_photos(broken, run, "job", [ENROLLED, ORDINARY]))
    assert problems["bruno"] is None
    assert "photos cannot be captioned" in str(problems["ada"])
    assert not run.has(identity_uri("ada"))


def test_new_photos_that_cannot_be_captioned_leave_the_earlier_copies_unchanged(tmp_path: Path, pools: list) -> None:
    run = Run(str(tmp_path))
    broken = RECIPE.with_overrides({"rewards.semantics": "models/none"})
    assert dict(checks.check_photos(RECIPE, run, "job", [ADA])) == {"ada": None}
    before = {uri: (tmp_path / uri).read_bytes() for uri in run.identity("ada").photos}
    replaced = dataclasses.replace(ENROLLED, photos=ADA.photos[::-1])
    assert "cannot be captioned" in str(dict(checks.check_photos(broken, run, "job", [replaced]))["ada"])
    assert {uri: (tmp_path / uri).read_bytes() for uri in run.identity("ada").photos} == before


@pytest.mark.parametrize(
    ("name", "overrides", "share"),
    [
        ("face-world", {}, 0),
        ("face-world", {"resources.generator.gpus": 0.3}, 0.3),
        ("hunyuan-480p", {}, 0.25),
        ("hunyuan-480p", {"hpo.steps": 0, "resources.generator.gpus": 0.9}, 0.9),  # The scorer's share is not fitted.
    ],
)
def test_the_model_gets_a_gpu_if_the_recipe_has_one(name: str, overrides: dict, share: float) -> None:
    assert _pools.captioner_gpus(recipe.load(name).with_overrides(overrides)) == share


def test_the_key_changes_a_recipes_hash_only_when_it_is_set() -> None:
    older = recipe.from_toml(STORED_RECIPE, "stored").with_overrides({"sft.auto_caption": False})
    assert older.content_sha256.startswith("4afb6cf5ba6e"), "the hash that release 6610c1e computes"
    assert RECIPE.with_overrides({"sft.auto_caption": True}).content_sha256 != RECIPE.content_sha256
