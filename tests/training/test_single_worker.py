"""A worker that trains alone needs no process group on a GPU."""

from unittest import mock

from magicid import recipe
from magicid.training.engine import Engine
from magicid.training.engines import create_engine
from tests.tiny_models import wan_transformer


def test_a_single_gpu_worker_gets_the_plain_engine():
    with mock.patch.object(Engine, "_build"):  # It would move the model to the GPU.
        engine = create_engine(wan_transformer(), ["to_q"], recipe.Lora(), recipe.Trainer(), device="cuda:0")
    assert type(engine) is Engine
