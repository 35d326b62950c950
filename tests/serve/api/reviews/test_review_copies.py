"""A test clip is encoded once, and its stored copies are deleted with their version or person."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest

from magicid import adapters, storage
from magicid.adapters import provenance
from magicid.clips.label import with_label
from magicid.clips.mp4 import decode_mp4, encode_mp4, pan_photo
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.videos import _review_copies
from magicid.videos._review_copies import ReviewCopies, encode_copy
from serve.api.reviews import held_out_files
from tests.real_faces import photo
from tests.reviews import store_test_clips
from tests.serve.endpoint import BASE, store_identity
from tests.serve.enrolment_bench import Bench, ok


@pytest.fixture
def encode():
    with mock.patch.object(held_out_files, "encode_copy", wraps=encode_copy) as counted:
        yield counted


def store_clip(bench):
    """Give ada one test clip, and return its path."""
    store_identity(bench.run.location, "ada")
    store_test_clips(bench.run.location, bench.endpoint.ada, [{}])
    return ok(bench.a.get(f"/v1/models/{BASE}:ada/test-clips"))["data"][0]["url"]


@pytest.mark.parametrize("visible_label", [False, True])
def test_a_clip_is_encoded_once_for_simultaneous_views_and_after_a_retraining(tmp_path, encode, visible_label):
    bench = Bench(tmp_path, visible_label=visible_label)
    url = store_clip(bench)
    with ThreadPoolExecutor(3) as pool:
        responses = list(pool.map(bench.a.get, [url] * 3))
    sweep.remove_training_data(bench.run.location, "ada")
    responses.append(bench.a.get(url))
    assert [provenance.read(response.content).state for response in responses] == ["valid"] * 4
    assert encode.call_count == 1


@pytest.mark.parametrize("delete", [adapters.delete, sweep.delete], ids=["version", "person"])
@pytest.mark.parametrize("is_during_encoding", [False, True])
def test_a_deletion_reaches_the_copies(tmp_path, encode, delete, is_during_encoding):
    bench = Bench(tmp_path)
    url = store_clip(bench)

    def delete_ada(*arguments, **options):
        delete(bench.run.location, "ada")
        return mock.DEFAULT

    encode.side_effect = delete_ada if is_during_encoding else None
    bench.a.get(url)
    if not is_during_encoding:
        assert len(storage.list_relative(bench.run.path("review"))) == 1
        delete_ada()
    assert encode.call_count == 1
    assert [name for name in storage.list_relative(bench.run.location) if name.endswith(".mp4")] == []


def test_a_truncated_copy_is_rebuilt(tmp_path, encode):
    bench = Bench(tmp_path)
    url = store_clip(bench)
    frames, _ = decode_mp4(bench.a.get(url).content)
    (file,) = storage.list_files(bench.run.path("review"))
    whole = storage.read_bytes(file)
    index_end = whole.index(b"mdat") - 4
    lengths = [0, 20, index_end, index_end + 2, (index_end + len(whole)) // 2, len(whole) - 1]
    for length in lengths:
        storage.write_bytes(file, whole[:length])
        assert np.array_equal(decode_mp4(bench.a.get(url).content)[0], frames)
        assert storage.read_bytes(file) == whole
    assert encode.call_count == 1 + len(lengths)


def test_a_clip_is_shown_although_its_copy_cannot_be_stored(tmp_path):
    bench = Bench(tmp_path)
    with mock.patch.object(ReviewCopies, "store_video", side_effect=StorageError("the disk is full", "free it")):
        assert bench.a.get(store_clip(bench)).status_code == 200


def test_a_copy_has_the_same_label_as_a_video():
    frames = np.full((5, 192, 256, 3), (200, 60, 40), np.uint8)
    labelled, fps = decode_mp4(encode_copy(encode_mp4(frames, 16), labelled=True))
    assert fps == 16
    assert np.abs(labelled - with_label(frames).astype(float))[:, -18:-4, -26:-4].mean() < 5  # levels of 255


def test_a_grainy_copy_stays_within_its_size(monkeypatch):
    frames = pan_photo(photo("a1"), 25, 256, 256, seed=0) // 2
    stored = encode_mp4(frames + np.random.default_rng(0).integers(0, 30, frames.shape, np.uint8), 16)
    assert len(encode_copy(stored, labelled=False)) > 40_000
    monkeypatch.setattr(_review_copies, "MAX_CLIP_BYTES", 40_000)
    assert len(encode_copy(stored, labelled=False)) <= 40_000
