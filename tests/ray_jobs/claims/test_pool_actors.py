"""When its claim ends, an actor with models on a GPU exits to free the GPU, and any other actor returns the error.

Ray Data would keep replacing an actor that exits while it loads its models.
"""

import pickle
from types import SimpleNamespace

import pyarrow as pa
import pytest

from magicid.errors import MagicIDError
from ray_jobs.runtime import pool_actor
from ray_jobs.runtime.claims import ClaimEnded
from ray_jobs.runtime.gpu_process import GpuProcess

BLOCK = pa.table({"name": ["block"], "rows": [b"rows"], "error": [b""]})
NO_CHECK = SimpleNamespace(before=lambda create: create)


class Echo:
    def __call__(self, table):
        return table


class EndingClaim:
    """A stage's claim that ends after this many items. Loading the models counts as the first."""

    def __init__(self, items):
        self._items = items

    def take(self, _item):
        self._items -= 1
        if self._items < 0:
            raise ClaimEnded("its stage has ended")


@pytest.mark.parametrize("has_gpu", [False, True])
@pytest.mark.parametrize("has_loaded", [False, True])
def test_only_an_actor_with_models_on_a_gpu_exits(monkeypatch, has_gpu, has_loaded):
    exits = []
    monkeypatch.setattr(GpuProcess, "has_gpu", has_gpu)
    monkeypatch.setattr(GpuProcess, "exit", lambda process: exits.append(process))
    actor = pool_actor.checked_actor(Echo, {}, NO_CHECK, claim=EndingClaim(1 if has_loaded else 0))()
    error = pickle.loads(actor(BLOCK)["error"][0].as_py())
    assert isinstance(error, MagicIDError)
    assert error.problem == "a worker has stopped, because its stage has ended"
    assert len(exits) == (1 if has_gpu and has_loaded else 0)
