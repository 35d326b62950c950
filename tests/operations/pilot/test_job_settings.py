"""Tests a pilot's variants that change a setting of the whole job: the mode of the training clips, or the step cache.

A pilot is a job that compares variants of a recipe on a few people. Ray and the models are replaced by stubs.
"""

import json

import pytest

from magicid import recipe
from magicid.clips import wanted
from magicid.clips.distillation import pin_lora_hash
from magicid.errors import BackboneError
from magicid.operations._pilot import cost, recipe_files, variants
from magicid.people.manifests import read_manifest
from magicid.runs.directory import Run
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, EVALUATION_CLIP, TRAINED_CLIP
from ray_jobs.clips import passes
from ray_jobs.variants import comparing, training
from tests.commands import magicid
from tests.distillation import with_fast
from tests.ray_jobs.instant import manifest, person, settings, start

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_report(monkeypatch):
    monkeypatch.setattr(training, "write_report", lambda _: "")


def run_pilot(folder, run_recipe, text):
    design = comparing.Design(run_recipe, [variants.DEFAULT, variants.parse(text)])
    people = manifest(folder, [person("ada")])
    return start(people, folder / "run", run_recipe, drive=lambda driver: comparing.train_and_compare(driver, design))


@pytest.mark.parametrize(
    ("run_quality", "change", "expected"),
    [
        ("standard", "repository.quality=fast", ("fast", "")),
        ("fast", "repository.quality=standard", ("standard", "")),
        ("standard", "backbone.cache=first-block", ("standard", "first-block")),
    ],
)
def test_a_variant_generates_its_own_clips_from_the_shared_sft(tmp_path, monkeypatch, run_quality, change, expected):
    with_lora = with_fast(settings(evaluation__clips=2), tmp_path / "lora")
    run_recipe = pin_lora_hash(with_lora.with_overrides({"repository.quality": run_quality}))
    used = {}  # the mode and the cache of each kind's latest clips, which are the variant's
    generate = passes.generate_and_score

    def recording(job_recipe, run, job, clips, *arguments, **options):
        for clip in clips:
            used[clip.kind] = wanted.quality_of(job_recipe, clip.kind), job_recipe.backbone.cache
        return generate(job_recipe, run, job, clips, *arguments, **options)

    monkeypatch.setattr(passes, "generate_and_score", recording)
    work = run_pilot(tmp_path, run_recipe, f"changed:{change}")
    assert [used[kind] for kind in (BASE_CLIP, TRAINED_CLIP, CANDIDATE_CLIP)] == [expected] * 3
    assert used[EVALUATION_CLIP][0] == "standard"
    assert [training.stage for training in work.trainings].count("sft") == 1

    run = Run(str(tmp_path / "run"))
    assert run.recipe().content_sha256 == run_recipe.content_sha256
    _, side = json.loads((tmp_path / "run" / "comparison.json").read_text())["sides"]
    assert (list(side["versions"]), side["changes"]) == (["ada"], [change])
    variant = variants.parse(f"changed:{change}")
    written = recipe.load(recipe_files.write(run, "face-world", run_recipe, (), variant))
    assert (written.repository.quality, written.backbone.cache) == expected

    (estimate,) = cost.estimate(run, run_recipe, read_manifest(manifest(tmp_path, [person("ada")]))[0], [variant])
    assert (estimate.trained, estimate.reused) == (0, 1)
    assert run_pilot(tmp_path, run_recipe, f"changed:{change}").events == []

    magicid("identities", "delete", "ada", "--run", run.location, "--yes")
    assert not list((tmp_path / "run").glob("*/ada/**/*.safetensors"))


def test_a_missing_lora_stops_the_pilot_before_anyone_is_trained(tmp_path):
    with pytest.raises(BackboneError, match=r"LoRA .* cannot be used"):
        run_pilot(tmp_path, settings(fast__lora=str(tmp_path / "missing")), "fast-clips:repository.quality=fast")
    assert not (tmp_path / "run" / "training").exists()
