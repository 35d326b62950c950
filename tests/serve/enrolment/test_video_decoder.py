"""The decoder of uploaded videos: the files that it reads, its advice, and the limits of its process.

`extract` chooses frames of a selfie video as training photos. It returns these `stills` as JPEGs by their time in
milliseconds, and a `code` for a rejection or advice. `selfie(n)` gives six 96x96 frames of cartoon person n, and
`encode` writes one frame per second by default.
"""

from __future__ import annotations

import asyncio
import io
import signal
import struct
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

import av
import cv2
import numpy as np
import psutil
import pytest
from PIL import Image, ImageOps

from magicid import recipe
from magicid.models.locations import resolve
from magicid.people.video_stills import _video_files
from magicid.world.renderer import sample_people
from serve.enrolment import video_decoder, video_process
from serve.enrolment.photo_check import PhotoCheckUnavailable, load_face_models
from tests import real_faces
from tests.cached_face_models import cached_face_models  # noqa: F401  # Importing it applies the fixture.
from tests.selfie_videos import encode, render_selfie, selfie
from tests.serve.video_extraction import RECIPE, extract

ENCRYPTED = {"encryption_scheme": "cenc-aes-ctr", "encryption_key": "0" * 32, "encryption_kid": "1" * 32}
WALL = np.full((2, 32, 32, 3), 150, np.uint8)


async def extract_in_subprocess(data, settings=RECIPE):
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(data)
        return await video_process.extract_stills(file, settings)


def side_by_side(alone):
    """Return six frames of two people, of whom one leaves the picture for the last frames."""
    frames = np.concatenate([selfie(0), selfie(1)], axis=2)
    frames[6 - alone :, :, :96] = 150
    return frames


def iphone_video():
    """Return a sideways 10-bit HLG video in HEVC, with a variable frame rate and its index at the end."""

    def prepare(stream):
        stream.codec_context.pix_fmt = "yuv420p10le"
        stream.set_display_rotation(-90)

    light = 0.265 * (selfie() / 255) ** (2.2 / 1.2)
    signal = np.where(light < 1 / 12, np.sqrt(3 * light), 0.1788 * np.log((12 * light - 0.2847).clip(0.1)) + 0.5599)
    frames = np.rot90((255 * signal).astype(np.uint8), 1, (1, 2))
    data = encode(frames, "mov", "libx265", seconds=[0, 1.9, 2, 3.5, 4, 5.9], prepare=prepare, color_trc="arib-std-b67")
    assert data.index(b"mdat") < data.index(b"moov")
    return data


def browser_video(codec="libvpx", **options):
    data = encode(selfie(), "webm", codec, muxer={"live": "1"}, **options)
    with av.open(io.BytesIO(data)) as container:
        assert container.duration is None
    return data


def encode_av1():
    """Encode in another thread. As root, SVT-AV1 gives its caller real-time priority, which starves other tests."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(encode, selfie(), "mp4", "libsvtav1", preset="12", crf="10").result()


def sound_only():
    file = io.BytesIO()
    with av.open(io.BytesIO(encode(WALL))) as source, av.open(file, "w", "mp4") as output:
        stream = output.add_stream_from_template(source.streams.audio[0])
        for packet in filter(lambda packet: packet.size, source.demux(audio=0)):
            packet.stream = stream
            output.mux(packet)
    return file.getvalue()


def with_clean_aperture():
    """Return a MOV file whose `clap` box hides 24 pixels at the left, 8 at the right and 16 above and below."""
    data = bytearray(encode(np.pad(selfie(), ((0, 0), (16, 16), (24, 8), (0, 0)), "edge"), "mov"))
    clap = struct.pack(">I4s8I", 40, b"clap", 96, 1, 192, 2, 8, 1, 0, 1)
    position = data.rindex(b"moov")  # The index is last, so it can grow.
    for box in (b"moov", b"trak", b"mdia", b"minf", b"stbl", b"stsd", b"avc1"):
        position = data.index(box, position)
        struct.pack_into(">I", data, position - 4, struct.unpack_from(">I", data, position - 4)[0] + len(clap))
    position = data.index(b"avcC", position) - 4
    return bytes(data[:position] + clap + data[position:])


def with_pixel_crop():
    """Return a WebM file that hides 32 pixels at the left. The crop takes the bytes of the frames' default duration."""
    data = encode(np.pad(selfie(), ((0, 0), (0, 0), (32, 0), (0, 0)), "edge"), "webm", "libvpx")
    duration_and_video = bytes.fromhex("23e383 84 01fca055  e0 86")
    assert data.count(duration_and_video) == 1
    return data.replace(duration_and_video, bytes.fromhex("e0 8e  54cc 81 20  54bb 81 00"))


PLAYABLE = {
    "clean-aperture": with_clean_aperture,
    "pixel-crop": with_pixel_crop,
    "iphone": iphone_video,
    "browser-vp8": browser_video,
    "browser-vp9": lambda: browser_video("libvpx-vp9"),
    "av1": encode_av1,
    "fragmented": lambda: encode(selfie(), muxer={"movflags": "frag_keyframe+empty_moov"}),
    "metadata-not-in-utf8": lambda: encode(selfie()).replace(b"VideoHandler", b"Vid\xe9oHandler"),
    "black-bars": lambda: encode(np.pad(selfie(), ((0, 0), (0, 0), (32, 32), (0, 0)))),
}


@pytest.mark.parametrize("kind", PLAYABLE)
def test_phone_files_give_upright_stills_in_their_true_colours(kind):
    stills = extract(PLAYABLE[kind]()).stills
    assert len(stills) >= 3
    for time_ms, jpeg in stills.items():
        assert np.abs(np.asarray(Image.open(io.BytesIO(jpeg)), float) - selfie()[time_ms // 1000]).mean() < 8


@pytest.mark.parametrize(
    ("code", "make"),
    [
        ("empty_file", bytes),
        ("unsupported_format", lambda: (real_faces.PHOTOS / "a1.jpg").read_bytes()),
        ("unsupported_format", lambda: encode(WALL, "mpegts")),
        ("unsupported_format", lambda: encode(WALL, "mov", "mpeg4")),
        ("unsupported_format", lambda: encode(WALL).replace(b"avc1", b"zzz1").replace(b"avcC", b"zzzC")),
        ("unsupported_format", sound_only),
        ("unsupported_format", lambda: encode(WALL, muxer=ENCRYPTED)),
        ("corrupt_file", lambda: encode(selfie())[:5000]),
        ("too_many_pixels", lambda: encode(np.zeros((1, 16, 4112, 3), np.uint8))),
        pytest.param("too_many_pixels", lambda: encode(np.zeros((1, 4320, 7680, 3), np.uint8)), marks=pytest.mark.slow),
        ("video_too_long", lambda: encode(WALL, seconds=[0, 121])),
        ("video_too_long", lambda: browser_video(seconds=[0, 121])),
    ],
)
def test_a_file_outside_the_limits_is_rejected_before_it_is_sampled(code, make, monkeypatch):
    monkeypatch.delattr(_video_files, "sample_source")
    assert extract(make()) == video_process.Extraction(code=code)


def test_a_playlist_does_not_open_the_video_that_it_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "other.mp4").write_bytes(encode(selfie()))
    assert extract(b"ffconcat version 1.0\nfile other.mp4\n").code == "unsupported_format"


@pytest.mark.parametrize(
    ("code", "has_stills", "film"),
    [
        ("no_face", False, lambda: WALL),
        ("too_dark", False, lambda: WALL // 5),
        ("several_faces", False, lambda: np.concatenate([selfie(0), selfie(1)], axis=2)[:2]),
        ("several_faces", False, lambda: side_by_side(alone=2)),
        ("several_faces", False, lambda: side_by_side(alone=0) // 4),  # More light would not help.
        ("mixed_people", False, lambda: [*selfie(0), *selfie(1)[:3]]),
        ("too_few_stills", True, lambda: selfie()[[0, 0, 0]]),
    ],
)
def test_the_advice_names_what_to_change(code, has_stills, film):
    result = extract(encode(film()))
    assert (result.code, bool(result.stills)) == (code, has_stills)


@pytest.mark.parametrize(
    ("turn", "part", "is_told"), [(0.9, np.s_[:], False), (0.9, np.s_[:7], True), (0, np.s_[:], True)]
)
def test_only_a_person_who_does_not_turn_both_ways_is_told_to(turn, part, is_told):
    result = extract(encode(render_selfie(sample_people(2, seed=6)[0], 12, turn=turn)[part]))
    assert ("head_not_turned" in [result.code, *result.further_advice]) == is_told


def test_a_person_who_is_mostly_alone_is_enrolled():
    assert min(extract(encode(side_by_side(alone=4))).stills) >= 2000


@pytest.mark.parametrize(("side", "is_told"), [(128, False), (144, True)])
def test_a_recording_with_less_than_half_of_the_recipes_pixels_gets_advice(side, is_told):
    settings = RECIPE.with_overrides({"sampling.height": side, "sampling.width": side})
    result = video_decoder.extract(io.BytesIO(encode(selfie())), settings, str(resolve(RECIPE.rewards.identity)))
    assert result.stills
    assert (result.code == "low_resolution") == is_told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "degrees"), [("a1", (-6, -2, 2, 6, 86, 88, 90)), ("c", (-4, 0, 4, -84, -87, -90, -93))]
)
def test_a_phone_that_is_turned_midway_gives_upright_stills_of_one_person(tmp_path, name, degrees):
    models = str(real_faces.identity_folder(tmp_path))
    photo = ImageOps.fit(Image.fromarray(real_faces.photo(name)), (480, 480))
    video = encode([np.asarray(photo.rotate(angle)) for angle in degrees])
    stills = video_decoder.extract(
        io.BytesIO(video), recipe.load("wan-480p", {"rewards.identity": models}), models
    ).stills
    assert min(stills) < 3000 < max(stills)
    for jpeg in stills.values():
        differences = [
            np.abs(np.rot90(np.asarray(Image.open(io.BytesIO(jpeg)), float), n) - photo).mean() for n in range(4)
        ]
        assert np.argmin(differences) == 0


def test_lookalikes_who_would_pass_as_photos_are_not_mixed():
    people = sample_people(30, seed=3)
    first, second = (render_selfie(people[number], 4) for number in (25, 26))
    faces = load_face_models(RECIPE, str(resolve(RECIPE.rewards.identity)))
    similarity = faces.detect(first[0])[0].embedding @ faces.detect(second[0])[0].embedding
    assert similarity > RECIPE.identities.outlier_similarity
    assert extract(encode([*first, *second])).code == "mixed_people"


def test_a_passer_by_gives_no_still():
    stills = extract(encode([selfie(1)[0], *selfie(0)])).stills
    assert min(stills) >= 1000


@pytest.mark.slow
def test_a_video_of_real_photos_gives_stills_with_the_real_detector(tmp_path):
    settings = recipe.load("wan-480p", {"rewards.identity": str(real_faces.identity_folder(tmp_path))})
    shots = [("a1", -8), ("a1", 8), ("a2", -8), ("a2", 8), ("b1", 0)]
    frames = []
    for name, degrees in shots:
        photo = real_faces.photo(name)
        centre = np.array(photo.shape[1::-1]) / 2
        matrix = cv2.getRotationMatrix2D(centre, degrees, 640 / max(photo.shape))
        matrix[:, 2] += 320 - centre
        frames.append(cv2.warpAffine(photo, matrix, (640, 640), borderMode=cv2.BORDER_REPLICATE))
    stills = asyncio.run(extract_in_subprocess(encode(frames), settings)).stills
    assert len(stills) >= 2
    assert max(stills) < 4000


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("CPU_LIMIT_S", 0), ("MEMORY_LIMIT_BYTES", 300 << 20)])
def test_a_limit_ends_the_decoder_and_rejects_the_video(limit, value, monkeypatch):
    monkeypatch.setattr(video_process, limit, value)
    frames = [np.zeros((1920, 1920, 3), np.uint8)] * 30 if "MEMORY" in limit else selfie()
    assert asyncio.run(extract_in_subprocess(encode(frames))).code == "video_too_complex"


def test_the_memory_limit_also_holds_on_another_system():
    program = """
import sys, time
from serve.enrolment import video_decoder
sys.platform = "darwin"
video_decoder._limit_resources(video_decoder.Task(0, None, "", 60, 60, memory_limit_bytes=500 << 20))
print("within the limit", flush=True)
held = b"x" * (500 << 20)
time.sleep(30)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.stdout, result.returncode) == ("within the limit\n", -signal.SIGKILL)


def test_a_decoder_that_runs_out_of_time_is_ended_without_blaming_the_video(monkeypatch):
    monkeypatch.setattr(video_process, "TIME_LIMIT_S", 0)
    with pytest.raises(PhotoCheckUnavailable):
        asyncio.run(extract_in_subprocess(encode(selfie())))


def test_missing_face_models_are_not_the_videos_fault(tmp_path):
    with pytest.raises(PhotoCheckUnavailable):
        asyncio.run(extract_in_subprocess(b"", RECIPE.with_overrides({"rewards.identity": str(tmp_path / "none")})))


@pytest.mark.slow
def test_the_decoder_ends_with_its_api_process():
    endless_decoder = """
import time
from serve.enrolment import video_decoder
video_decoder.extract = lambda *_: print("decoding", flush=True) or time.sleep(60)
video_decoder.main()
"""
    api_program = f"""
import pickle, subprocess, sys
from serve.enrolment.video_process import Task
subprocess.run([sys.executable, "-c", {endless_decoder!r}], input=pickle.dumps(Task(0, None, "", 60, 60, 3 << 30)))
"""
    with subprocess.Popen([sys.executable, "-c", api_program], stdout=subprocess.PIPE) as api:
        assert api.stdout.readline() == b"decoding\n"
        api.kill()
        assert api.communicate(timeout=20)[0] == b""  # The pipe closes only when the decoder has ended too.


def test_the_decoder_inherits_no_secret_and_ends_with_its_request(monkeypatch):
    monkeypatch.setenv("MAGICID_WEBHOOK_SECRET", "made up")

    async def start_and_cancel():
        before = set(psutil.Process().children())
        request = asyncio.create_task(extract_in_subprocess(encode(selfie())))
        while not (started := [each for each in set(psutil.Process().children()) - before if each.environ()]):
            assert not request.done()
            await asyncio.sleep(0.005)
        assert "MAGICID_WEBHOOK_SECRET" not in started[0].environ()
        started[0].suspend()  # It cannot finish by itself now.
        request.cancel()
        return started[0]

    assert not asyncio.run(start_and_cancel()).is_running()
