"""One `magicid serve` that starts on an empty run. The tests of real enrolments and of real videos share it."""

from __future__ import annotations

import pytest

from tests.serve.served import Served

LEASE_S = 30
TINY_RECIPE = """
extends = "face-world"
sampling.steps = 2
repository = { trained_clips = 4, base_clips = 4 }
selection = { static_pairs = 20, dynamic_pairs = 40 }  # The static pairs ensure that so few clips give some pairs.
sft.steps = 6  # A test can append further keys to this section, which an inline table would forbid.
sft.min_likeness = 0
stills = { times = 1, count = 1 }
hpo = { steps = 4, noise_draws = 2, validate_every = 0, rounds = 1 }
trainer.checkpoint_every = 3
resources = { slots = 1, generator = { max_size = 1 } }
evaluation.clips = 0
"""


@pytest.fixture(scope="package")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("enrolling")
    (folder / "tiny.toml").write_text(TINY_RECIPE)
    server = Served(folder / "run", folder, recipe=folder / "tiny.toml", lease_s=LEASE_S)
    del server.settings["enrolment"]  # It must be the default.
    with server.running():
        yield server
