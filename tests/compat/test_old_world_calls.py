"""Tests that calls written for version 0.1.0 of `magicid.world` and `magicid.laboratory` still work.

The first package renders cartoon people and trains the demo's tiny models, and the second runs experiments with them.
The tests use old names and signatures on purpose. Mocks replace the long trainings.
"""

import json
import shutil
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from magicid.repository import moving_seed

from magicid import recipe
from magicid.laboratory import repositories
from magicid.laboratory.clips import TextBank
from magicid.laboratory.methods import Plan
from magicid.laboratory.people import StudySubject, heldout_actions, heldout_prompts
from magicid.world import (
    build,
    face_pool,
    language,
    people,
    pose,
    text_encoders,
    train_identity,
    train_motion,
    train_vae,
    train_video,
    training_loop,
)


def test_checksums_are_verified(tmp_path):
    for folder in ("pose", "video"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "weights").write_text(folder)
    build.write_checksums(tmp_path)
    assert build.verify_checksums(tmp_path) == 2
    (tmp_path / "video/weights").write_text("changed")
    assert build.verify_checksums(tmp_path, folders=["pose"]) == 1
    with pytest.raises(build.ChecksumError, match="video/weights"):
        build.verify_checksums(tmp_path)


def test_frames_are_scaled():
    white = np.full((1, 2, 4, 5, 3), 255, np.uint8)
    assert torch.equal(train_vae.to_video(frames_BFHWC=white), torch.ones(1, 3, 2, 4, 5))
    assert torch.equal(pose.to_input(frames_NHWC=white[0]), torch.ones(2, 3, 4, 5))


def test_looks_and_pictures_are_selected():
    looks = people.looks(people.sample_people(3, seed=0))
    assert np.array_equal(looks.rows(slice(1, 3)).skin, looks.skin[1:])
    assert list(face_pool.FacePictures({"photo": ([1], [2])}).groups()) == [("photo", [1], [2])]


def test_captions_are_sampled_and_text_encoders_are_saved(tmp_path):
    caption, action, place = text_encoders.sample_caption(np.random.default_rng(0))
    assert language.parse(caption) == (action, place)
    words = caption.split()
    text_encoders.TextEncoders(text_encoders.llama_tokenizer(words), text_encoders.clip_tokenizer(words)).save(tmp_path)
    assert {folder.name for folder in tmp_path.iterdir()} == {
        "text_encoder",
        "text_encoder_2",
        "tokenizer",
        "tokenizer_2",
    }


def test_a_moving_average_is_applied_temporarily():
    model = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(model.weight)
    ema = training_loop.Ema(model, decay=0.5)
    torch.nn.init.ones_(model.weight)
    ema.update(model, step=100)
    with ema.applied(model):
        assert model.weight == ema.shadow["weight"] == 0.5
    assert model.weight == 1


def test_a_training_has_a_default_device_and_length(tmp_path):
    with mock.patch.object(train_identity, "_train") as train:
        train_identity.train(tmp_path, tmp_path)
    assert train.call_args.args[-2:] == ("auto", train_identity.REWARD.steps)


def test_the_flow_network_is_exported(tmp_path):
    train_motion.export(torch.nn.Linear(1, 1), tmp_path / "motion")
    assert json.loads((tmp_path / "motion/config.json").read_text())["architecture"] == "raft_small"


def test_a_refined_decoder_replaces_the_stored_one(tmp_path, monkeypatch):
    folder = shutil.copytree(build.WEIGHTS / "video/vae", tmp_path / "vae")
    monkeypatch.setattr(train_vae, "training_pieces", lambda device: None)
    monkeypatch.setattr(train_vae, "train_decoder", lambda vae, *_: torch.nn.init.ones_(next(vae.decoder.parameters())))
    monkeypatch.setattr(train_vae, "measure", lambda vae: {"weight": next(vae.decoder.parameters()).min().item()})
    assert train_vae.refine(folder, tmp_path / "work", "cpu", steps=1) == {"weight": 1}


def test_training_the_vae_returns_the_stored_models_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(train_vae, "training_pieces", lambda device: SimpleNamespace(moving=torch.zeros(1)))
    monkeypatch.setattr(train_vae, "train_whole", lambda *_: None)
    monkeypatch.setattr(train_vae, "normalise_latents", lambda *_: None)
    monkeypatch.setattr(train_vae, "train_decoder", lambda vae, *_: torch.nn.init.ones_(next(vae.decoder.parameters())))
    monkeypatch.setattr(train_vae, "measure", lambda vae: {"weight": next(vae.decoder.parameters()).min().item()})
    assert train_vae.train(tmp_path / "vae", tmp_path / "work") == {"weight": 1}


def test_a_checkpoint_is_exported(tmp_path, monkeypatch):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    training_loop.train_loop(
        "test",
        model,
        optimizer,
        lambda *_: {"loss": model.weight.sum()},
        steps=2,
        folder=tmp_path / "guidance",
        average=0.5,
    )
    (tmp_path / "vae_out").symlink_to(build.WEIGHTS / "video/vae")
    monkeypatch.setattr(train_video, "make_transformer", lambda: torch.nn.Linear(1, 1))
    monkeypatch.setattr("magicid.compat._world_training.train_text_encoders", mock.Mock())
    with mock.patch.object(train_video, "export_pipeline") as export:
        assert train_video.export_checkpoint(tmp_path / "out", tmp_path, phase="guidance") == 2
    assert export.call_args.args[-1].weight == model.weight


def test_a_pipeline_is_measured_with_a_given_classifier(tmp_path, monkeypatch):
    monkeypatch.setattr("magicid.world.training._video_metrics.HunyuanVideoPipeline", mock.Mock())
    monkeypatch.setattr(train_vae, "measure", lambda vae: {})
    clips = np.zeros((1, 13, 64, 64, 3), np.uint8)
    with mock.patch("magicid.world.training._video_metrics.sample_clips", return_value=clips) as sample:
        assert set(train_video.measure(tmp_path, None, 1)) == {"motion"}
        assert "action" in train_video.measure(tmp_path, build.WEIGHTS / "classifier", 1, guidance_scale=2)
    assert sample.call_args.kwargs["guidance_scale"] == 2


def test_a_text_bank_encodes_each_prompt_once():
    backbone = mock.Mock()
    backbone.encode_prompts.side_effect = lambda prompts: {"length": torch.tensor([len(prompts[0])])}
    assert TextBank(backbone, torch.device("cpu"))(["a", "bb", "a"])["length"].tolist() == [1, 2, 1]
    assert backbone.encode_prompts.call_count == 2


def test_held_out_actions_are_listed():
    settings = recipe.load("face-world")
    actions, places, seeds = heldout_actions(settings, "dev")
    assert (actions[0], places[0]) == language.parse(heldout_prompts(settings, "dev")[0])
    assert seeds[0] == settings.evaluation.seed


def test_moving_copies_have_prompts_seeds_and_a_method_name():
    settings = recipe.load("face-world", {"sft.prompt": "a person"})
    person = StudySubject("ada", np.zeros((1, 96, 96, 3), np.uint8), ("a person in a park",), np.zeros(1))
    assert repositories.captions_of(settings, person, 2, True) == ["a person in a park", "a person"]
    assert moving_seed(photo=2, copy=1) == 2001
    assert repositories.sft_method(2, True) == "sft_moving_captions"


def test_a_plan_takes_its_clip_lengths_by_position():
    plan = Plan((), (1,), "dev", 4, 12, (0,), (), (), (), (), (9,), {"sft.steps": 1})
    assert plan == Plan((), (1,), lengths=(9,), overrides={"sft.steps": 1})
