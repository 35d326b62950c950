"""Tests which memory-saving settings a recipe gets on a GPU, and the errors for a GPU that is too small or too old.

Lossless settings offload the text encoder or the activations, or stream a share of the weights from host memory. Lossy
settings, VAE tiling and float8 weights, change the results and thus the recipe's content hash. With a `Replica`, the
estimate is for a serving process instead of a training job.
"""

import re

import pytest

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError, MagicIDError
from magicid.operations.planning import _fitting, _memory, cards
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.detection import Gpu, check_generation, local_gpus
from magicid.operations.planning.sizes import published_sizes
from magicid.runs.directory import Run
from serve.replica.gpu import fit_to_gpu
from serve.settings import ServeSettings
from tests.fake_gpus import fake_gpus  # noqa: F401

TEXT, ACTIVATIONS = _fitting.LOSSLESS
TILES, FLOAT8 = _fitting.LOSSY
TRAINING, GENERATION = STREAMING = ("memory.stream_for_training", "memory.stream_for_generation")
NO_STREAMING = dict.fromkeys(STREAMING, 0)
# `fake_gpus` makes nvidia-smi print such lines: the name, the MiB and the compute capability.
L4 = "NVIDIA L4, 23034, 8.9"


def fitted(name, gpu_gib, overrides=None, **options):
    recipe = recipes.load(name, overrides)
    explicit = recipes.explicit_keys(name, overrides)
    return _fitting.require_fit(recipe, published_sizes(recipe), gpu_gib, explicit=explicit, **options)


@pytest.mark.parametrize(
    ("name", "gpu_gib", "lossy"),
    [
        ("wan-trial", 22, set()),
        ("wan22-5b", 22, {TILES}),
        ("wan-480p", 44, set()),
        ("hunyuan-480p", 44, set()),
        ("wan22-480p", 79, set()),
    ],
)
@pytest.mark.parametrize("replica", [None, Replica()])
def test_the_shipped_recipes_fit_their_gpus_without_flags(name, gpu_gib, lossy, replica):
    found = fitted(name, gpu_gib, replica=replica)
    assert found.peak_gib <= gpu_gib
    assert set(found.lossy) == lossy
    assert found.warnings() == []


def test_settings_are_enabled_only_when_needed_and_lossless_ones_first():
    chosen = [set(fitted("wan22-5b", gpu_gib, NO_STREAMING).chosen) for gpu_gib in (79, 40, 22, 18.5)]
    assert chosen == [set(), {TEXT}, {TEXT, ACTIVATIONS, TILES}, {TEXT, ACTIVATIONS, TILES, FLOAT8}]


@pytest.mark.parametrize("name", ["wan-trial", "wan22-5b", "wan-480p", "wan22-480p"])
def test_lossless_settings_keep_three_gib_free_and_lossy_ones_never_serve_that(name):
    recipe = recipes.load(name, NO_STREAMING)
    size = published_sizes(recipe)
    lossless_peak = _fitting.fit(recipe, size, 0, explicit=_fitting.LOSSY).peak_gib
    for card in cards.CARDS.values():
        if (found := _fitting.fit(recipe, size, card.gib)).fits:
            assert found.headroom_gib >= 3 or {TEXT, ACTIVATIONS} <= set(found.chosen)
            assert bool(found.lossy) == (lossless_peak > card.gib)


def test_a_job_without_headroom_is_told_to_rehearse():
    (warning,) = fitted("wan-480p", 44.5, {"repository.frames": 0}).warnings()
    assert "magicid rehearse" in warning
    assert fitted("wan-480p", 44.5, {"repository.frames": 33, "memory.training_gib": 0}).headroom_gib == pytest.approx(
        5.3, abs=0.1
    )


def test_only_lossy_settings_change_the_content_hash():
    assert fitted("wan-480p", 44).recipe.content_sha256 == recipes.load("wan-480p").content_sha256
    assert fitted("wan22-5b", 22).recipe.changes(recipes.load("wan22-5b")) == ["backbone.tile_vae = true (was null)"]


def test_explicit_settings_win():
    assert set(fitted("wan-480p", 44, {ACTIVATIONS: False, **NO_STREAMING}).chosen) == {FLOAT8}
    assert fitted("wan-480p", 139, {TEXT: True}).recipe.memory.offload_text_encoder
    with pytest.raises(GpuMemoryError, match=r"a generator of clips needs.*set backbone.tile_vae=true in a new run"):
        fitted("wan22-5b", 22, {TILES: False, ACTIVATIONS: True, TEXT: True, **NO_STREAMING})
    with pytest.raises(GpuMemoryError, match=r"set memory.offload_activations=true"):
        fitted("wan-480p", 44, {ACTIVATIONS: False, FLOAT8: "", **NO_STREAMING})


def test_a_recipe_file_sets_its_own_keys_explicitly(tmp_path):
    file = tmp_path / "mine.toml"
    file.write_text('extends = "wan22-5b"\n[backbone]\ntile_vae = false\n[resources]\nmotion = { gpus = 0.5 }\n')
    keys = recipes.explicit_keys(file, {"hpo.steps": 1})
    assert keys == {"extends", TILES, "resources.motion.gpus", "hpo.steps"}


@pytest.mark.parametrize(("name", "gpu_gib"), [("wan22-5b", 22), ("wan-480p", 44), ("wan-480p", 79)])
def test_gpu_shares_cover_the_memory_of_each_process(name, gpu_gib):
    found = fitted(name, gpu_gib)
    resources = found.recipe.resources
    pools = {_fitting.GENERATOR: resources.generator, _fitting.MOTION: resources.motion}
    for process, pool in {**pools, _fitting.SEMANTICS: resources.semantics}.items():
        assert found.needs[process].total <= pool.gpus * gpu_gib <= gpu_gib
    together = resources.generator.gpus + resources.motion.gpus + resources.semantics.gpus <= 1
    assert together == (gpu_gib == 79)


def test_an_explicit_share_is_kept_with_a_warning():
    found = fitted("wan22-5b", 22, {"resources.semantics.gpus": 0.25})
    assert found.recipe.resources.semantics.gpus == 0.25
    assert [warning.split()[0] for warning in found.warnings()] == ["resources.semantics.gpus=0.25"]


def test_a_gpu_that_is_too_small_is_told_what_would_fit():
    with pytest.raises(GpuMemoryError, match="a training worker needs") as caught:
        fitted("wan-480p", 22, NO_STREAMING)
    assert f"set {TRAINING}=0.77 and memory.stream_for_sft=0.57 and {GENERATION}=0.71, or use" in caught.value.action
    assert fitted("wan-480p", int(caught.value.action.split()[4]), NO_STREAMING).fits
    with pytest.raises(GpuMemoryError, match="only demo and face-world fit"):
        fitted("wan22-5b", 12)


def test_zero_3_shards_the_weights_and_never_gets_float8():
    sharded = {"trainer.zero_stage": 3, "resources.workers_per_slot": 4}
    assert ACTIVATIONS not in fitted("wan-480p", 44, sharded).chosen
    assert set(fitted("wan-480p", 22, sharded).chosen) == {TEXT, ACTIVATIONS, GENERATION}
    with pytest.raises(GpuMemoryError, match="a generator of clips needs"):
        fitted("wan-480p", 30, sharded | NO_STREAMING)


def test_training_without_checkpointing_gets_it_back_if_it_does_not_fit():
    found = fitted("wan-480p", 52, {"trainer.gradient_checkpointing": False, ACTIVATIONS: False})
    assert found.chosen["trainer.gradient_checkpointing"] is True


def test_a_replica_never_trades_results_for_its_batch():
    found = fitted("wan-480p", 44, replica=Replica(max_batch=8))
    assert found.lossy == {}
    assert "lower max_batch" in found.warnings()[0]


def test_the_summary_names_the_settings_and_the_host_memory():
    found = fitted("wan22-5b", 22)
    assert f"{ACTIVATIONS}=true, {TILES}=true (changes results)" in found.summary()
    assert found.host_gib > (5.0e9 + 5.7e9) * 2 / _memory.GIB  # transformer and text encoder, in bfloat16
    assert "GiB of host memory" in found.summary()


def test_gpus_are_read_from_nvidia_smi(fake_gpus, monkeypatch):  # noqa: F811
    arguments = fake_gpus(L4, "NVIDIA H100 80GB HBM3, 81559, 9.0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1,3")
    assert local_gpus() == [Gpu("NVIDIA L4", 22.0, 8.9), Gpu("NVIDIA H100 80GB HBM3", 79.1, 9.0)]
    assert "--id=1,3" in arguments.read_text()
    fake_gpus("NVIDIA GB10, [N/A], 12.1")
    assert local_gpus() == [Gpu("NVIDIA GB10", 0.0, 12.1)]


def test_a_gpu_without_bfloat16_is_rejected():
    t4 = Gpu("Tesla T4", 14.5, 7.5)
    with pytest.raises(MagicIDError, match=r"bfloat16, which the Tesla T4 .* face-world"):
        check_generation(recipes.load("wan22-5b"), t4)
    check_generation(recipes.load("face-world"), t4)
    check_generation(recipes.load("wan22-5b"), Gpu("NVIDIA A100", 79, 8.0))


def test_device_names_match_whole_words():
    assert [cards.match_device_name(name).title for name in ("NVIDIA L40S", "NVIDIA L4")] == ["L40S", "L4"]
    assert cards.match_device_name("NVIDIA L40") is None


def test_a_replica_fits_its_recipe_to_its_gpu(fake_gpus, monkeypatch):  # noqa: F811 (an imported fixture)
    monkeypatch.setattr("magicid.utils._process_limits.memory_bytes", lambda: 32 << 30)
    fake_gpus(L4)
    settings = ServeSettings(recipe="wan22-5b", replica_gpus=1)
    recipe, cache_bytes = fit_to_gpu(settings)
    assert (settings.max_batch, recipe.backbone.tile_vae, recipe.memory.offload_text_encoder) == (1, True, True)
    assert cache_bytes < settings.cache_bytes
    assert fit_to_gpu(ServeSettings(recipe="wan22-5b", replica_gpus=1, cache_bytes=1 << 30))[1] == 1 << 30
    assert fit_to_gpu(ServeSettings(recipe="wan22-5b")) == (recipes.load("wan22-5b").without_fast_mode(), 2 << 30)
    with pytest.raises(GpuMemoryError, match=r"with 5\.5 GiB"):
        fit_to_gpu(ServeSettings(recipe="wan22-5b", replica_gpus=0.25))
    fake_gpus("Tesla V100-SXM2-32GB, 32768, 7.0")
    with pytest.raises(MagicIDError, match="bfloat16"):
        fit_to_gpu(settings)


@pytest.mark.parametrize(
    ("name", "frames", "gpu_gib"), [("wan22-5b", 121, 44), ("wan-480p", 81, 44), ("wan22-480p", 81, 79)]
)
def test_five_second_videos_change_neither_the_default_length_nor_the_results(name, frames, gpu_gib):
    recipe = recipes.load(name)
    assert published_sizes(recipe).model.full_frames == frames == 5 * recipe.sampling.fps + 1
    found = fitted(name, gpu_gib, replica=Replica(max_frames=frames))
    assert found.fits
    assert found.recipe.content_sha256 == recipe.content_sha256


# The linter takes the imported fixture's name for a redefinition.
def test_a_replica_rejects_a_length_that_does_not_fit_and_names_one_that_does(fake_gpus, monkeypatch):  # noqa: F811
    monkeypatch.setattr("magicid.utils._process_limits.memory_bytes", lambda: 28 << 30)  # too little for streaming

    def fit_length(frames):
        return fit_to_gpu(ServeSettings(recipe="wan22-5b", replica_gpus=1, max_frames=frames))[0]

    fake_gpus(L4)
    with pytest.raises(GpuMemoryError, match="max_frames=121 does not fit a GPU with 22") as raised:
        fit_length(121)
    frames = int(re.search(r"set max_frames=(\d+)", str(raised.value))[1])
    assert fit_length(frames) == fit_length(0)
    with pytest.raises(GpuMemoryError, match=r"set backbone\.storage_dtype=float8 in the endpoint's recipe"):
        fit_length(frames + 4)


def test_a_replica_keeps_the_definition_and_the_lora_of_an_older_run(tmp_path):
    def served(name):
        recipe = fit_to_gpu(ServeSettings(recipe=name, adapters=str(tmp_path / "run")))[0]
        return recipe.rewards.definition, recipe.lora.rank

    assert served("wan-480p") == ("acting", 16), "the run has not started yet"
    Run(str(tmp_path / "run")).open(recipes.load("wan-480p", {"rewards.definition": "frame", "lora.rank": 32}), "base")
    assert served("wan-480p") == ("frame", 32)
    own = tmp_path / "own.toml"
    own.write_text('extends = "wan-480p"\n[rewards]\ndefinition = "person"\n')
    assert served(str(own)) == ("person", 32)
