"""The memory estimates against counts at the published model sizes. `pytest -s` prints both.

`fitting` chooses the memory-saving settings for a GPU, and estimates what each kind of process then needs.
`count_memory` runs that process's code on a simulated GPU, and returns the peak of its live tensors. Streamed weights
stay in host memory, and are copied to the GPU for each use.
"""

import pytest

from magicid import recipe as recipes
from magicid.operations.planning import _fitting
from magicid.operations.planning._memory import CUDA_OVERHEAD_GIB, PROCESS_HOST_GIB, KnownVideos, Replica, stage_memory
from magicid.operations.planning.sizes import published_sizes
from tests.rewards.folders import motion_folder, semantics_folder
from tests.simulated_gpu import count_memory


def clip(frames, height, width):
    return {"sampling.frames": frames, "sampling.height": height, "sampling.width": width}


LARGEST_MATRIX_GIB = 0.14  # Only whole matrices are streamed.
CASES = {  # recipe, usable GiB of the GPU, overrides
    "wan-trial on 22 GiB": ("wan-trial", 22, {}),
    "wan22-5b on 22 GiB": ("wan22-5b", 22, {}),
    "wan-480p on 44 GiB": ("wan-480p", 44, {}),
    "hunyuan-480p on 44 GiB": ("hunyuan-480p", 44, {}),
    "wan22-480p on 79 GiB": ("wan22-480p", 79, {}),
    "wan-480p on 22 GiB, streamed": ("wan-480p", 22, {}),
    "wan-480p-fast on 22 GiB, streamed": ("wan-480p-fast", 22, {}),
    "hunyuan-480p on 22 GiB, streamed": ("hunyuan-480p", 22, {}),
    "wan22-480p on 22 GiB, streamed": ("wan22-480p", 22, {}),
    "wan-480p-fast on 79 GiB, with kept activations": ("wan-480p-fast", 79, {}),
    "hunyuan-480p on 79 GiB, with kept activations": ("hunyuan-480p", 79, {}),
    "hunyuan-paper on 44 GiB": ("hunyuan-paper", 44, {}),
    "wan22-5b in portrait, without savings": ("wan22-5b", 139, clip(33, 1280, 704)),
    "wan-480p in portrait, with float8": ("wan-480p", 30, {**clip(33, 960, 544), "memory.host_gib": 30}),
    "hunyuan-480p in small portrait, without savings": ("hunyuan-480p", 139, clip(17, 480, 272)),
}


@pytest.fixture(scope="session")
def scorers(tmp_path_factory):
    root = tmp_path_factory.mktemp("scorers")
    return motion_folder(root / "raft", "raft_large"), semantics_folder(root / "qwen")


def check_estimate(process, need, counted):
    estimate = need.total - CUDA_OVERHEAD_GIB
    print(f"{process}: counted {counted.peak:.1f} GiB, estimated {estimate:.1f} + {CUDA_OVERHEAD_GIB}")
    assert counted.peak <= estimate <= 1.25 * counted.peak, (process, counted)
    assert counted.host_gib + counted.streamed_gib <= need.host - PROCESS_HOST_GIB, process
    assert counted.streamed_gib == pytest.approx(need.streamed, rel=0.02, abs=LARGEST_MATRIX_GIB), process


# Each case takes about a minute, so the test workers share them.
@pytest.mark.parametrize("case", [pytest.param(case, marks=pytest.mark.xdist_group(case)) for case in CASES])
@pytest.mark.usefixtures("deepspeed_on_device")
def test_each_estimate_is_at_most_a_quarter_above_the_count(folders, scorers, case):
    name, gpu_gib, overrides = CASES[case]
    recipe = recipes.load(name, {"backbone.path": str(folders[name.removesuffix("-fast")]), **overrides})
    job, endpoint = _fitting.fit_job_and_endpoint(recipe, published_sizes(recipe), gpu_gib)
    assert job.fits
    assert endpoint.fits
    assert ("float8" in case) == bool(job.recipe.backbone.storage_dtype)
    assert ("streamed" in case) == bool(job.slowdown) == bool(endpoint.slowdown)
    face_frames = 5 if "small" in case else 1  # In large frames, a close-up in the first frame takes the most.
    counts = {
        _fitting.TRAINER: count_memory.hpo_trainer(job.recipe, face_frames),
        _fitting.GENERATOR: count_memory.generator(job.recipe),
        _fitting.MOTION: count_memory.motion_scorer(job.recipe, scorers[0]),
        _fitting.SEMANTICS: count_memory.semantics_scorer(job.recipe, scorers[1]),
        _fitting.REPLICA: count_memory.replica(endpoint.recipe, endpoint.replica),
    }
    needs = {**job.needs, **endpoint.needs}
    assert needs.keys() == counts.keys()
    needs[_fitting.TRAINER] = stage_memory(job.recipe, published_sizes(recipe), "hpo")  # SFT has its own test.
    for process, counted in counts.items():
        check_estimate(process, needs[process], counted)


@pytest.mark.usefixtures("deepspeed_on_device")
@pytest.mark.parametrize("gpu_gib", [23.5, 31.3, 79])
@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_the_estimate_covers_sft_with_its_own_streamed_share_or_without_checkpointing(folders, name, gpu_gib):
    recipe = recipes.load(name, {"backbone.path": str(folders[name])})
    size = published_sizes(recipe)
    chosen = _fitting.fit(recipe, size, gpu_gib).recipe
    assert chosen.memory.training_gib or chosen.memory.stream_for_sft < chosen.memory.stream_for_training
    check_estimate(f"SFT of {name}", stage_memory(chosen, size, "sft"), count_memory.sft_trainer(chosen))


@pytest.mark.parametrize("name", ["wan22-480p", "hunyuan-480p"])
def test_the_estimate_covers_a_single_video(folders, name):
    recipe = recipes.load(name, {"backbone.path": str(folders[name])}).without_fast_mode()
    found = _fitting.fit(recipe, published_sizes(recipe), 23.5, replica=KnownVideos())
    check_estimate(name, *found.needs.values(), count_memory.one_video(found.recipe))


def test_the_estimate_follows_the_batch_size(folders):
    recipe = recipes.load("wan22-5b", {"backbone.path": str(folders["wan22-5b"]), **clip(33, 704, 1280)})
    found = _fitting.fit(recipe, published_sizes(recipe), 30, replica=Replica(max_batch=4))
    check_estimate("a batch of four", found.needs[_fitting.REPLICA], count_memory.replica(found.recipe, found.replica))


@pytest.mark.parametrize(
    ("name", "gpu_gib"), [("wan-trial", 22), ("wan22-5b", 44), ("wan-480p", 44), ("wan22-480p", 79)]
)
def test_a_replica_holds_five_second_videos(folders, name, gpu_gib):
    recipe = recipes.load(name, {"backbone.path": str(folders[name])})
    size = published_sizes(recipe)
    found = _fitting.require_fit(recipe, size, gpu_gib, replica=Replica(max_frames=size.model.full_frames))
    check_estimate(name, found.needs[_fitting.REPLICA], count_memory.replica(found.recipe, found.replica))


def test_every_shipped_gpu_recipe_is_counted():
    on_gpu = {name for name in recipes.shipped() if recipes.load(name).resources.worker_gpus}
    assert on_gpu == {name for name, _, overrides in CASES.values() if not overrides}
