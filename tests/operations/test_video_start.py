"""`magicid generate` animates an accepted photo and continues a video, but only of the adapter's person.

A clip of the `demo` recipe has 13 frames of 48x48 pixels. A continuation shares one frame with its source, which gives
25. `store_identity` numbers the photos from `photo-0.png`, and `take_down` records a photo's deletion. `chain` measures
face similarity and jumps at the joins (seams) along four clips that continue each other.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from magicid import adapters, api, recipe, storage
from magicid.adapters import provenance
from magicid.adapters._decisions import Decision, Decisions
from magicid.cli import app
from magicid.clips.label import with_label
from magicid.clips.mp4 import encode_mp4, inflate_photo, read_clip
from magicid.errors import MagicIDError
from magicid.laboratory import chain
from magicid.models.backbones import base_sha256
from magicid.operations.video_start import FirstFrameLoader
from magicid.people.images.photos import read_image
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from magicid.videos import joining
from tests.adapters.authorities import timestamp_authority
from tests.operations.photo_take_down import take_down
from tests.serve.endpoint import store_identity
from tests.videos.generation.signing import signed

PROMPT = "a person nods in the kitchen"
EXAMPLES = Path(__file__).parents[2] / "examples" / "identities"
ADA, BRUNO = ([read_image(str(EXAMPLES / name / f"0{n}.png")) for n in (1, 2, 3)] for name in ("ada", "bruno"))


def still(photo, frames=13):
    return inflate_photo(photo, frames, 48, 48)


def difference(first, second):
    return np.abs(first.astype(int) - second).mean()


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A `demo` run with two adapters that change nothing. Only ada has photos, and her last one shows bruno."""
    monkeypatch.chdir(tmp_path)
    demo = Run("run")
    settings = recipe.load("demo", {"sampling.steps": 2, "sampling.steering": 0})
    demo.open(settings, base_sha256(settings))
    layer = "transformer.transformer_blocks.0.attn.to_q"
    for rank, name in enumerate(("ada", "imported"), 1):
        state = {f"{layer}.lora_A.weight": torch.ones(rank, 192), f"{layer}.lora_B.weight": torch.zeros(192, rank)}
        manifest = adapters.AdapterManifest(base_sha256(settings), "0" * 64, rank, 1, consent="form")
        adapters.publish(demo.location, name, adapters.to_bytes(state, rank, 1), manifest)
    store_identity(demo.location, "ada", [*ADA, *ADA, BRUNO[0]])
    return demo


def write_video(run, name, frames, identity="ada"):
    """Write an MP4 whose signed provenance names the adapter of `identity`, and return its name."""
    Path(name).write_bytes(
        signed(encode_mp4(frames, 6), run.recipe(), adapters.look_up_version(run.location, identity).version)
    )
    return name


def test_the_command_starts_from_a_photo(run):
    options = ["--photo", "photo-1.png", "--out", "a.mp4"]
    assert CliRunner().invoke(app, ["generate", run.location, "ada", PROMPT, *options]).exit_code == 0
    frames, _ = read_clip("a.mp4")
    assert len(frames) == 13
    assert difference(frames[0], still(ADA[1])[0]) < 10 < difference(frames[0], still(ADA[0])[0])


@pytest.mark.slow
def test_a_video_with_a_stranger_is_continued(run):
    source = write_video(run, "a.mp4", np.concatenate([still(BRUNO[0]), still(ADA[0])], axis=2))
    frames, _ = read_clip(
        api.generate(run.location, "ada", PROMPT, "b.mp4", continue_video=source, people=[None, "ada"])
    )
    assert frames.shape == (25, 48, 96, 3)
    assert difference(frames[13], frames[12]) < difference(frames[13], np.roll(frames[12], 48, axis=1))


def test_a_continuation_is_one_signed_video_without_a_repeated_frame(run):
    source = write_video(run, "a.mp4", np.concatenate([still(ADA[0], 6), still(ADA[1], 7)]))
    frames, fps = read_clip(api.generate(run.location, "ada", PROMPT, "b.mp4", continue_video=Path(source)))
    assert (len(frames), fps) == (25, 6)
    assert np.array_equal(frames[:13], read_clip(source)[0])
    assert 2 * difference(frames[13], frames[12]) < difference(frames[13], frames[0])
    assert provenance.read(Path("b.mp4").read_bytes()).state == "valid"
    video = Path("b.mp4").read_bytes()
    assert video.index(b"moov") < video.index(b"mdat")
    part = f"video {storage.sha256_file(Path(source))}, adapter {adapters.look_up_version(run.location, 'ada').version}"
    assert part in " ".join(CliRunner().invoke(app, ["provenance", "b.mp4"]).output.split())


def test_a_video_of_an_expired_certificate_is_continued_and_stamped(run, tmp_path):
    source = write_video(run, "a.mp4", still(ADA[0]))
    expired = replace(provenance.read(Path(source).read_bytes()), state="invalid", is_only_expired=True)
    with timestamp_authority(tmp_path / "authority") as authority:
        options = ["--out", "b.mp4", "--continue-video", source, "--timestamp-url", authority.url]
        with mock.patch.object(provenance, "read", return_value=expired):
            result = CliRunner().invoke(app, ["generate", run.location, "ada", PROMPT, *options])
    assert result.exit_code == 0, result.output
    assert provenance.read(Path("b.mp4").read_bytes()).stamped_at


def test_a_rejected_versions_video_is_not_continued(run):
    source = write_video(run, "a.mp4", still(ADA[0]))
    rejected = {adapters.look_up_version(run.location, "ada").version: Decision("", 1, "rejected", by_owner=False)}
    rejecting = mock.patch("magicid.adapters._decisions.read", return_value=Decisions(latest=rejected))
    with rejecting, pytest.raises(MagicIDError, match="was rejected"):
        FirstFrameLoader(run.recipe(), run, "ada").from_video(source)


def test_the_label_of_an_endpoints_video_is_not_continued(run):
    scene = still(ADA[0])
    scene[:, -12:, -16:] = 128
    source = write_video(run, "a.mp4", with_label(scene))
    frame = FirstFrameLoader(run.recipe(), run, "ada").from_video(source).frame
    np.testing.assert_allclose(frame[-9:, -13:], 128, atol=16)


def test_other_people_and_bad_input_are_rejected_before_the_model_loads(run, monkeypatch):
    monkeypatch.setattr("magicid.videos._generation.maker.load_backbone", None)
    monkeypatch.setattr(joining, "MAX_JOINED_FRAMES", 25)
    Path("unsigned.mp4").write_bytes(encode_mp4(still(ADA[0]), 8))
    own = write_video(run, "own.mp4", still(ADA[0]))
    for problem, options in (
        ("give one of photo-0.png", {"photo": str(EXAMPLES / "bruno" / "01.png")}),
        ("does not pass face verification", {"photo": "photo-6.png"}),
        ("text only", {"photo": "photo-1.png", "overrides": {"backbone.path": "world:video"}}),
        ("both", {"photo": "photo-1.png", "continue_video": own}),
        ("not an unchanged video", {"continue_video": "unsigned.mp4"}),
        ("not an unchanged video", {"continue_video": write_video(run, "other.mp4", still(ADA[0]), "imported")}),
        ("does not pass face verification", {"continue_video": write_video(run, "bruno.mp4", still(BRUNO[1]))}),
        ("the limit is 25", {"continue_video": write_video(run, "long.mp4", still(ADA[0], 14))}),
        ("sampling.width = 48, not 64", {"continue_video": own, "overrides": {"sampling.width": 64}}),
    ):
        with pytest.raises(MagicIDError, match=problem):
            api.generate(run.location, "ada", PROMPT, "a.mp4", **options)
    with pytest.raises(MagicIDError, match="no photos of imported"):
        api.generate(run.location, "imported", PROMPT, "a.mp4", continue_video="other.mp4")


def test_the_chain_measurement_finds_seams_and_ignores_given_frames(run):
    frames = np.concatenate([still(ADA[0], 1), still(BRUNO[1], 4), still(ADA[0], 4)])
    rated = chain.rate_chain(frames, FirstFrameLoader(run.recipe(), run, "ada"), chain.ADAPTER)
    assert rated.verified == [False, False, True, True]
    assert rated.likeness[0] == rated.likeness[1]
    cut = difference(frames[0], frames[1])
    assert (rated.seam, rated.motion) == ([cut, 0, cut, 0], [0] * 4)


@pytest.mark.slow
def test_the_chain_command_compares_the_same_seeds_with_and_without_the_adapter(run, capsys, monkeypatch):
    monkeypatch.setattr(chain, "CLIPS", 2)
    store_identity(run.location, "ada", ADA[:1])
    chain.main([run.location, "--sheet", "sheet.png", "--device", "cpu"])
    _, with_adapter, without = np.split(read_image("sheet.png"), 3)
    assert np.array_equal(with_adapter, without)
    assert capsys.readouterr().out.count(" of 1 ") == 6


def test_a_photo_that_was_taken_down_is_neither_animated_nor_steered_toward(run):
    store_identity(run.location, "ada", ADA)
    person = replace(run.identity("ada"), references=[[0.0], [1.0], [2.0]])
    run.write(identity_uri("ada"), [person], Identity)
    take_down(run, "ada", storage.sha256_bytes(storage.read_bytes(run.path(person.photos[1]))))
    with pytest.raises(MagicIDError, match="no accepted photo"):
        api.generate(run.location, "ada", PROMPT, "a.mp4", photo="photo-1.png")
    with mock.patch("magicid.videos._generation.maker.Steerer") as steerer:
        steerer().clip.return_value = None
        api.generate(run.location, "ada", PROMPT, "a.mp4", overrides={"sampling.steering": 0.2})
    assert steerer().clip.call_args.args[0] == [[[0.0], [2.0]]]


def test_after_all_uploads_are_deleted_faces_are_verified_but_no_photo_is_animated(run):
    name = "enrolled-0123456789abcdef"
    uploads = ["a", "b", "c"]
    store_identity(run.location, name, ADA)
    run.write(identity_uri(name), [replace(run.identity(name), originals=uploads)], Identity)
    for sha256 in uploads:
        take_down(run, name, sha256)
    loader = FirstFrameLoader(run.recipe(), run, name)
    assert loader.likeness(still(ADA[0])) > loader.same_person
    with pytest.raises(MagicIDError, match="no accepted photo"):
        loader.from_photo("photo-0.png")
