"""Each rank of a token group reads only its own part of the weights."""

import torch

from magicid.backbones.shared_reading import move_together
from magicid.backbones.token_parallel import TokenGroup
from tests.ranks import on_ranks

DTYPES = [torch.bfloat16, torch.float32, torch.float8_e4m3fn, torch.bfloat16, torch.float16]


def readers(device):
    group = TokenGroup.of()
    model = torch.nn.ParameterList(torch.full((2, 3), group.rank + 1.0).to(dtype) for dtype in DTYPES)
    move_together(model, device, group)
    return [(weight.dtype, weight.float().unique().item()) for weight in model]


def test_every_weight_comes_from_one_rank_and_keeps_its_dtype(tmp_path):
    assert on_ranks(readers, tmp_path, ranks=3) == [list(zip(DTYPES, [1, 1, 2, 2, 3]))] * 3
