"""By default, checkpoints follow the clock, and the training continues while they are written.

The tests train a tiny model with SFT, and each step advances a simulated clock by `step_s` seconds.
"""

import itertools
import threading
from collections import Counter
from pathlib import Path

import pytest
from tiny_training import CLIPS, SFT, TEXTS, Killed, equal, kill_at, make_engine

from benchmarks.host_work import recording_hashes, recording_requests
from benchmarks.memory_bucket import memory_bucket
from magicid import recipe
from magicid.errors import StorageError
from magicid.training import _checkpoint_writer
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engine import Engine
from magicid.training.sft import train_sft

WAIT_S = 60  # It only ends a test that would otherwise hang.


@pytest.fixture
def train(monkeypatch):
    def train(store, steps, step_s, on_step=lambda step: None, **trainer_keys):
        engine, backbone, trainer = make_engine(**{"checkpoint_every": 0, **trainer_keys})
        updates = []
        engine.on_update = lambda: updates.append(step_s)
        monkeypatch.setattr(_checkpoint_writer, "monotonic", lambda: sum(updates))
        settings = SFT.model_copy(update={"steps": steps})
        return train_sft(engine, backbone, CLIPS, TEXTS, settings, trainer, store, on_step=on_step)

    return train


@pytest.fixture
def saved_steps(monkeypatch):
    steps = []
    monkeypatch.setattr(CheckpointStore, "save", lambda _, checkpoint: steps.append(checkpoint.step))
    return steps


@pytest.mark.parametrize("step_s", [40, 100, 290, 500])
def test_a_lost_node_costs_five_minutes_or_one_step_besides_the_write(train, saved_steps, step_s):
    train(CheckpointStore("unused", "sft"), 16, step_s)
    gaps_s = [step_s * (later - earlier) for earlier, later in itertools.pairwise([0, *saved_steps])]
    assert saved_steps[-1] == 16
    assert max(gaps_s) <= max(300, step_s)
    assert min(gaps_s[:-1]) > 150


def test_an_explicit_interval_ignores_the_clock(train, saved_steps):
    for step_s in (0, 1000):
        train(CheckpointStore("unused", "sft"), 7, step_s, checkpoint_every=3)
    assert saved_steps == 2 * [3, 6, 7]


@pytest.mark.parametrize("own_step_s", [0, 1000])
def test_a_rank_follows_the_clock_of_rank_0_instead_of_its_own(train, saved_steps, monkeypatch, own_step_s):
    """Saving a checkpoint is a collective operation, so ranks that disagreed would wait for each other forever."""
    is_due_on_rank_0 = (step in (2, 5) for step in itertools.count(1))

    def receive_from_rank_0(engine, value):
        return next(is_due_on_rank_0) if isinstance(value, bool) else value

    monkeypatch.setattr(Engine, "broadcast_object", receive_from_rank_0)
    train(CheckpointStore("unused", "sft"), 7, own_step_s)
    assert saved_steps == [2, 5, 7]


def test_the_gpu_recipes_use_the_clock_and_stay_readable_for_earlier_releases():
    for name in ("wan-480p", "wan22-480p", "hunyuan-480p"):
        settings = recipe.load(name)
        assert settings.trainer.checkpoint_every == 0
        assert "checkpoint_every" not in settings.to_toml()
    assert recipe.Trainer().checkpoint_every == 100, "a program's own section keeps the released default"
    explicit = settings.with_overrides({"trainer.checkpoint_every": 100})
    assert recipe.from_toml(explicit.to_toml(), "stored").trainer.checkpoint_every == 100
    assert explicit.content_sha256 == settings.content_sha256, "so an earlier run can change to the clock"


def test_a_stage_of_four_intervals_writes_three_checkpoints_and_reads_back_only_one(train):
    """Four intervals are the length of SFT in `wan-480p`."""
    with memory_bucket() as bucket, recording_requests() as requests, recording_hashes() as hashed:
        train(CheckpointStore(f"{bucket.url}/checkpoints", "sft", saves_last_step=False), 12, 100)
        assert len(bucket.objects) == 2
    moved = Counter()
    for request in requests:
        moved[request.method] += request.size
    sizes = [request.size for request in requests if request.method == "put_object"]
    assert len(sizes) == 3
    assert moved["get_object"] == sizes[-1], "it replaces the first one"
    assert sum(hashed) < 2.5 * moved["put_object"]


def test_steps_continue_during_a_write_which_stores_the_state_of_its_own_step(train, tmp_path, monkeypatch):
    store = CheckpointStore(str(tmp_path), "sft")
    whole = train(None, 7, 100)
    has_continued = threading.Event()
    save = CheckpointStore.save

    def slow_save(store, checkpoint):
        assert has_continued.wait(WAIT_S)
        return save(store, checkpoint)

    def kill_after_two_more_steps(step):
        if step == 5:
            has_continued.set()
            raise Killed

    monkeypatch.setattr(CheckpointStore, "save", slow_save)
    with pytest.raises(Killed):
        train(store, 7, 100, kill_after_two_more_steps)
    assert store.load().step == 3, "a stopped training must not write after it has ended"
    resumed = train(store, 7, 100)
    assert equal(resumed.lora_state, whole.lora_state)
    assert [row["loss"] for row in resumed.history] == [row["loss"] for row in whole.history]


def test_a_damaged_checkpoint_falls_back_to_the_previous_one(train, tmp_path):
    store = CheckpointStore(str(tmp_path), "sft")
    with pytest.raises(Killed):
        train(store, 9, 100, kill_at(7))
    (tmp_path / "sft-00000006.safetensors").write_bytes(b"damaged")
    steps = []
    train(store, 9, 100, steps.append)
    assert steps[0] == 4


def test_a_failed_write_stops_the_training_before_the_next_checkpoint(train, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("in the way")
    write = _checkpoint_writer.CheckpointWriter.write

    def write_and_finish(writer, *arguments, **options):
        write(writer, *arguments, **options)
        writer._pending.exception(WAIT_S)

    monkeypatch.setattr(_checkpoint_writer.CheckpointWriter, "write", write_and_finish)
    steps = []
    with pytest.raises(StorageError, match="cannot write"):
        train(CheckpointStore(str(tmp_path / "file"), "sft"), 9, 100, steps.append)
    assert steps == [1, 2, 3]


def test_a_checkpoint_that_reads_back_differently_replaces_no_older_one(train, tmp_path, monkeypatch):
    monkeypatch.setattr("magicid.training.checkpoint.sha256_stream", lambda _: "another hash")
    with pytest.raises(StorageError, match="differs"):
        train(CheckpointStore(str(tmp_path), "sft"), 3, 0, checkpoint_every=1)
    assert Path(tmp_path, "sft-00000001.safetensors").exists()
