"""A rehearsal that saves GPU memory does not first build the whole transformer in host memory."""

from dataclasses import replace

import pytest

from magicid import recipe
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import published_sizes
from tests.simulated_gpu.device import DEVICE


def stored_share(blocks):
    """Return the fraction of the weights' bytes that takes memory of its own."""
    tensors = blocks.state_dict().values()
    return sum({tensor.data_ptr(): tensor.nbytes for tensor in tensors}.values()) / sum(t.nbytes for t in tensors)


@pytest.mark.parametrize("saving", [{"backbone.storage_dtype": "float8"}, {"memory.stream_for_training": 0.5}])
def test_layers_share_their_random_matrices_only_until_they_are_placed(saving):
    class Observed(RandomBackbone):
        def _prepare_transformer(self, transformer, compiler):
            self.initial_share = stored_share(transformer.blocks)
            super()._prepare_transformer(transformer, compiler)

    settings = recipe.load("wan-480p", saving)
    sizes = published_sizes(settings)
    narrow = replace(sizes, transformer={**sizes.transformer, "num_attention_heads": 1, "ffn_dim": 256})
    backbone = Observed(settings, narrow, parts=("transformer",), device=DEVICE)
    assert backbone.initial_share < 0.1
    assert stored_share(backbone.transformer.blocks) == 1
