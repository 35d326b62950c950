"""Four DeepSpeed workers that split 27 tokens train the same adapters as one plain PyTorch worker."""

import pytest

from magicid.runs.directory import Run
from tests.ranks import on_ranks
from tests.ray_jobs.training.token_group_training import SETTINGS, assert_same_training, train_alone, train_together
from tests.tiny_models import tiny_folder, tiny_recipe, wan_transformer


@pytest.mark.soak  # The short variant is in tests/models/backbones/test_token_parallel.py.
def test_four_workers_with_uneven_tokens_train_like_one(tmp_path):
    folder = tiny_folder("wan-480p", tmp_path / "model")
    wan_transformer(heads=4).save_pretrained(folder / "transformer")
    recipe = tiny_recipe("wan-480p", folder, **SETTINGS)
    alone = Run(str(tmp_path / "alone"))
    split = Run(str(tmp_path / "split"))
    _, trainings = train_alone(recipe, alone, split)
    # Each rank returns the token counts that it saw: its part of a clip's 27, and the 9 of an unsplit single frame.
    assert on_ranks(train_together, tmp_path, [(recipe, split, trainings)], ranks=4) == [{7, 9}] * 3 + [{6, 9}]
    assert_same_training("wan-480p", alone, split)
