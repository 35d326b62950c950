"""Tests that a rebuilt report omits a photo whose deletion was requested (a take-down), and the clip made from it.

`fill` writes a fake finished run, in which ada has four photos. A `STATIC_CLIP` repeats a photo, and its video lies
beside its latents, here as `own.mp4`.
"""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

from magicid import storage
from magicid.evaluation.report import build_report
from magicid.evaluation.report.media import Media
from magicid.schema import STATIC_CLIP, Pair
from tests.evaluation.report.fake_run import fill
from tests.operations.photo_take_down import take_down


def test_neither_a_taken_down_photo_nor_its_clip_is_embedded(tmp_path):
    run = fill(str(tmp_path))
    first, *others = run.identity("ada").photos
    pair = replace(run.read("pairs/ada.parquet", Pair)[0], loser_kind=STATIC_CLIP, loser_latents_uri="own.safetensors")
    run.write("pairs/ada.parquet", [pair], Pair)
    take_down(run, "ada", storage.sha256_bytes(storage.read_bytes(run.path(first))))
    embed = mock.Mock(return_value="data:")
    with mock.patch.multiple(Media, photo=embed, still=embed):
        assert "not shown, because a photo was taken down" in build_report(run)
    assert {call.args[0] for call in embed.call_args_list} & {first, "own.mp4", *others} == set(others)
