"""Two DeepSpeed workers that split the tokens train the same adapters as one plain PyTorch worker.

Each worker computes a part of the same clip's tokens. The tiny models train one person for two steps of supervised
fine-tuning (`SFT`) and then for three steps of preference optimisation (`HPO`).
"""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest

from magicid.runs.directory import Run
from magicid.training.checkpoint import CheckpointStore
from tests.ranks import on_ranks
from tests.ray_jobs.training.token_group_training import (
    HPO,
    SETTINGS,
    SFT,
    assert_same_training,
    assert_same_update,
    train,
    train_alone,
    train_together,
)
from tests.tiny_models import tiny_folder, tiny_recipe

pytestmark = [pytest.mark.slow, pytest.mark.two_gpus]

# The same training again. Its three steps run on one worker, on two, and on one.
RESUMED = replace(HPO, hpo_round=2, reference_uri="reference.safetensors")
MODELS = {
    # Its resumed training needs a pair on each number of workers. Only unmasked SFT has clips to split.
    "wan-480p": {"hpo.pair_every": 1, "sft.masked": False},
    "wan22-480p": {"trainer.zero_stage": 0, "trainer.gradient_checkpointing": False, "hpo.batch_size": 2},
    "wan22-5b": {"trainer.zero_stage": 3, "sampling.height": 32, "sampling.width": 96},
}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Return each model's run on one worker and on two, and the ranks' token counts."""
    root = tmp_path_factory.mktemp("token-group")
    runs = {}
    jobs = []
    for name, changes in reversed(MODELS.items()):
        recipe = tiny_recipe(name, tiny_folder(name, root / name), **SETTINGS | changes)
        alone, split = runs[name] = Run(str(root / f"{name}-alone")), Run(str(root / f"{name}-split"))
        worker, trainings = train_alone(recipe, alone, split)
        jobs.append((recipe, split, trainings))

    shutil.copy(alone.path(SFT.uri()), split.path(RESUMED.reference_uri))
    worker.run = split
    trainings.append(RESUMED)
    train(worker, RESUMED, until=1)
    tokens = on_ranks(train_together, root, jobs)
    train(worker, RESUMED)
    return runs, tokens


@pytest.mark.parametrize("name", MODELS)
def test_the_adapters_losses_and_gradient_norms_are_those_of_one_worker(trained, name):
    assert_same_training(name, *trained[0][name])


def test_the_adapter_for_validation_clips_is_that_of_one_worker(trained):
    assert_same_update(*trained[0]["wan-480p"], HPO.uri("steps/step-000002.safetensors"))


def test_clips_are_split_and_single_frames_are_not(trained):
    # A clip's 27 tokens are split into 14 and 13. Both ranks compute all 9 tokens of a single frame.
    assert trained[1] == [{14, 9}, {13, 9}]


def test_a_checkpoint_resumes_on_more_and_on_fewer_workers_with_reference_errors_of_their_own(trained):
    alone, split = trained[0]["wan-480p"]
    assert_same_update(alone, split, RESUMED.uri(), HPO.uri())
    checkpoint = CheckpointStore(split.path(RESUMED.uri("checkpoints")), "hpo").load()
    # The checkpoint caches the frozen reference model's errors on the pair, separately for each number of workers.
    assert set(checkpoint.reference_errors) == {"pair/0/alone", "pair/0/alone/2 ranks"}
