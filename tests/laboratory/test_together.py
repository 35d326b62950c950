"""Tests the experiment that measures clips of two cartoon people, or of one person beside strangers.

A request's `who` lists the people's indices from left to right. None is a stranger, who has no adapter and should not
get the person's face. `Studio` generates and measures the clips. A face is verified if it is recognised as the
person's.
"""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from magicid import recipe
from magicid.errors import MagicIDError
from magicid.laboratory.people import people, render_true_clips
from magicid.laboratory.together import ClipRequest, Studio, main, picture, plan_clips, rows
from magicid.models.backbones.people import PeopleNotFound

PEOPLE = [SimpleNamespace(photos=np.zeros((1, 96, 96, 3), np.uint8))] * 2
CLIPS = [ClipRequest("together", who, "a person nods", seed) for who, seed in (((0, 1), 1), ((1, 0), 2), ((0, 1), 3))]


def generate(out, accepted_seeds):
    """Store clips whose grey level is their seed, and reject the clips of all other seeds."""

    def make(clip):
        if clip.seed not in accepted_seeds:
            raise PeopleNotFound("only one face was found", "use another seed")
        return np.full((13, 48, 96, 3), clip.seed, np.uint8)

    list(rows(mock.Mock(make=make, measure=lambda clip, frames: {}), CLIPS, out))


def test_the_picture_skips_rejected_clips(tmp_path) -> None:
    generate(tmp_path, {3})
    pixels = np.asarray(picture(CLIPS, PEOPLE, tmp_path))
    assert len(pixels) == 96, "only the first pair has a row"
    assert (pixels[:, -1] == 3).all()


def test_a_picture_without_any_clip_is_an_error(tmp_path) -> None:
    generate(tmp_path, set())
    with pytest.raises(MagicIDError, match="none was generated"):
        picture(CLIPS, PEOPLE, tmp_path)


def test_the_person_takes_every_place_among_the_strangers() -> None:
    clips = plan_clips(recipe.load("demo"), "dev", 1, 3, ["two_strangers", "alone"])
    assert [clip.who for clip in clips[::2]] == [(0, None, None), (None, 0, None), (None, None, 0)]
    assert [clip.seed for clip in clips[::2]] == [clip.seed for clip in clips[1::2]]


def test_the_person_and_the_stranger_are_rated_in_their_own_places() -> None:
    subjects = people("dev", 2)
    clip = ClipRequest("stranger", (None, 0), "a person nods in the kitchen", 1)
    studio = Studio(recipe.load("demo"), subjects[:1], {})
    person, other = (render_true_clips(subject, [clip.prompt], [1])[0] for subject in subjects)
    for tiles, expected in (([other, person], [1, 0, 0]), ([person, person], [1, 1, 1]), ([person, other], [0, 1, 0])):
        measured = studio.measure(clip, np.concatenate(tiles, axis=2))
        assert [measured[name] for name in ("verified", "stranger_verified", "duplicate_face")] == expected


def test_trained_adapters_are_reused_but_never_mixed_with_other_results(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr("magicid.laboratory.together.Studio", studio := mock.Mock())
    arguments = [f"{tmp_path}/out", "--group=dev", "--people=2", "--clips=0", f"--adapters={tmp_path}/{{person}}"]
    with pytest.raises(SystemExit):
        main(arguments)
    assert "there is no adapter" in capsys.readouterr().err
    for number in range(2):
        save_file({"weight": torch.tensor([number])}, tmp_path / f"dev-{number}")
    main(arguments)
    main(arguments)
    assert studio.call_args.args[2]["weight"].tolist() == [[0], [1]]
    save_file({"weight": torch.tensor([2])}, tmp_path / "dev-1")
    with pytest.raises(SystemExit):
        main(arguments)
    assert "other adapters" in capsys.readouterr().err
