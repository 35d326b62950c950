"""A log row describes all steps of its interval, and HPO's rows tell its two losses apart.

`SFT` sets six steps of fine-tuning on a tiny model. HPO, a variant of Diffusion-DPO, has a preference loss on pairs of
clips, and a face loss with the weight `likeness`, whose inputs `followed()` supplies. A step is saturated if the
preference loss's sigmoid leaves almost no gradient.
"""

import itertools
from statistics import fmean
from types import SimpleNamespace

import pytest
from tiny_backbone import MemoryPairs, followed, hpo_settings
from tiny_training import CLIPS, SFT, TEXTS, Killed, kill_at, make_engine, reference_of

from magicid.training import hpo, sft
from magicid.training.checkpoint import CheckpointStore
from tests.training.hpo_round import train_round


def sft_history(log_every, store=None, **callbacks):
    engine, backbone, trainer = make_engine(log_every=log_every)
    return sft.train_sft(engine, backbone, CLIPS, TEXTS, SFT, trainer, store, **callbacks).history


def hpo_history(faces, log_every=1, **changes):
    engine, backbone, trainer = make_engine(log_every=log_every)
    settings = hpo_settings(**changes)
    reference = reference_of(engine)
    return train_round(engine, backbone, MemoryPairs(), reference, settings, trainer, 6.0, faces=faces).history


def test_both_loops_report_the_number_of_finished_steps():
    engine, backbone, trainer = make_engine()
    steps = []
    sft_history(1, on_step=steps.append)
    train_round(
        engine, backbone, MemoryPairs(), reference_of(engine), hpo_settings(), trainer, 6.0, on_step=steps.append
    )
    assert steps == [1, 2, 3, 4, 5, 6, 1, 2, 3, 4]


def test_a_row_averages_its_interval():
    losses = [row["loss"] for row in sft_history(log_every=1)]
    rows = sft_history(log_every=4)
    assert [row["step"] for row in rows] == [4, 6]
    assert [row["loss"] for row in rows] == pytest.approx([fmean(losses[:4]), fmean(losses[4:])])


@pytest.mark.parametrize("stage", [sft, hpo])
def test_the_logged_speed_is_the_number_of_steps_over_their_time(monkeypatch, stage):
    clock = itertools.accumulate(itertools.cycle([0.3, 1.9, 0, 0.05, 0, 0.05]))  # A slow step and two quick ones.
    monkeypatch.setattr(stage, "time", SimpleNamespace(perf_counter=lambda: next(clock)))
    rows = sft_history(log_every=3) if stage is sft else hpo_history(None, log_every=3, steps=6)
    assert [row["steps_per_second"] for row in rows] == pytest.approx([1.5, 1.5])


@pytest.mark.slow
def test_an_interval_that_spans_a_restart_keeps_its_earlier_steps(tmp_path):
    store = CheckpointStore(str(tmp_path), "sft")
    with pytest.raises(Killed):
        sft_history(3, store, on_step=kill_at(2))
    assert [row["loss"] for row in sft_history(3, store)] == [row["loss"] for row in sft_history(3)]


def test_hpo_logs_the_gradient_norm_of_each_loss():
    (pairs_alone,) = hpo_history(None, steps=1)
    (face_alone,) = hpo_history(followed(), steps=1, likeness=2.0, beta=1e-9)
    (both,) = hpo_history(followed(), steps=1, likeness=2.0)
    assert "face_gradient_norm" not in pairs_alone
    assert both["pair_gradient_norm"] == pytest.approx(pairs_alone["gradient_norm"], rel=1e-4)
    assert both["face_gradient_norm"] == pytest.approx(face_alone["gradient_norm"], rel=1e-3)


@pytest.mark.slow
def test_hpo_logs_the_share_of_saturated_steps():
    changes = {"steps": 16, "beta": 1e6, "batch_size": 1, "noise_draws": 1}
    share = fmean(row["gradient_factor"] < 0.001 for row in hpo_history(None, **changes))
    (row,) = hpo_history(None, log_every=16, **changes)
    assert 0 < share < 1
    assert row["saturated"] == pytest.approx(share)
