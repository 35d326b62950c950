"""Tests the folder in which runs share the base model's clips, and that a failure of that folder loses no clip.

A clip's `method` is "base" for the model without an adapter, and "sft" for a person's fine-tuned adapter.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from magicid import storage, video_models
from magicid.clips import generation
from magicid.clips.generation import Generator
from magicid.clips.shared_clips import SharedClips
from magicid.clips.wanted import AdapterFile, base_clips, trained_clips
from magicid.runs.directory import Run, clip_uri
from magicid.schema import Clip, Identity, Prompt
from tests.tiny_models import tiny_folder, tiny_recipe

PROMPTS = [Prompt("p1", "a person nods", "training"), Prompt("p2", "a person jumps", "training")]


class Runs:
    """Creates runs that share a clip folder, and records which clips they sample."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.sampled = []
        self.model = tiny_folder("wan-480p", folder / "model")
        make = generation.Generator._make

        def recording_make(generator: Generator, clip: Clip) -> Clip:
            self.sampled.append(clip.method)
            return make(generator, clip)

        monkeypatch.setattr(generation.Generator, "_make", recording_make)

    def make(self, name: str, shared: str) -> tuple[Run, list[Clip]]:
        """Generate two base model clips in this run, and attempt a clip whose adapter file is missing."""
        recipe = tiny_recipe("wan-480p", self.model, fleet__shared_clips=shared, repository__base_clips=2)
        run = Run(str(self.folder / name))
        generator = Generator(recipe, run, job="1")
        sha256 = generator.backbone.base_sha256
        ann = Identity("ann", "team-a", [])
        wanted = base_clips(recipe, sha256, PROMPTS, "woman")
        wanted += trained_clips(recipe, sha256, PROMPTS, ann, AdapterFile("none.safetensors", "0"))[:1]
        return run, list(generator.make(wanted))


@pytest.fixture
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Runs:
    return Runs(tmp_path, monkeypatch)


def test_a_second_run_copies_only_base_clips(runs: Runs, tmp_path: Path) -> None:
    shared = str(tmp_path / "shared")
    _, first = runs.make("first", shared)
    assert runs.sampled[:2] == ["base", "base"]
    runs.sampled.clear()
    second, copied = runs.make("second", shared)
    assert set(runs.sampled) == {"sft"}
    assert [clip.video_sha256 for clip in copied[:2]] == [clip.video_sha256 for clip in first[:2]]
    assert all(storage.exists(second.path(str(clip.text_uri))) for clip in copied[:2])
    assert len(storage.list_files(shared)) == 4  # Each of the two base clips has an MP4 and latents.


def test_a_persons_finished_clip_is_never_shared(runs: Runs, tmp_path: Path) -> None:
    run, (base_clip, *_) = runs.make("first", shared="")
    shared = SharedClips(str(tmp_path / "shared"), run)
    shared.keep(replace(base_clip, method="sft", adapter_uri="ann.safetensors"))
    assert storage.list_files(shared.location) == []
    shared.keep(base_clip)
    assert len(storage.list_files(shared.location)) == 2


def test_clips_of_the_old_wan_schedule_are_kept_but_not_reused(runs: Runs, tmp_path: Path, monkeypatch) -> None:
    shared = str(tmp_path / "shared")
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(type(video_models.get("wan")), "revision", 0)
        run, old = runs.make("resumed", shared)
    runs.sampled.clear()
    _, new = runs.make("resumed", shared)
    assert runs.sampled[:2] == ["base", "base"]
    assert old[0].video_uri != new[0].video_uri
    assert old[0].text_uri != new[0].text_uri
    # Stored pairs still refer to them.
    assert all(storage.exists(run.path(str(uri))) for uri in (old[0].latents_uri, old[0].text_uri))


def test_a_damaged_or_missing_copy_is_made_again(runs: Runs, tmp_path: Path) -> None:
    shared = str(tmp_path / "shared")
    _, first = runs.make("first", shared)
    storage.write_bytes(storage.join(shared, clip_uri(first[0].clip_id, ".mp4")), b"no clip")
    storage.remove(storage.join(shared, clip_uri(first[1].clip_id, ".safetensors")))
    runs.sampled.clear()
    _, again = runs.make("second", shared)
    assert runs.sampled[:2] == ["base", "base"]
    assert [clip.error for clip in again[:2]] == [None, None]
    runs.sampled.clear()
    runs.make("third", shared)
    assert "base" not in runs.sampled  # The regenerated clips repaired the shared folder.


def test_an_unwritable_shared_folder_fails_no_clip(runs: Runs, tmp_path: Path, caplog: Any) -> None:
    (tmp_path / "file").write_text("in the way")
    _, clips = runs.make("first", str(tmp_path / "file" / "shared"))
    assert [clip.error for clip in clips[:2]] == [None, None]
    assert "is not shared with other runs" in caplog.text
