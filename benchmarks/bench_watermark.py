"""Measures the watermark on 480p clips of people: which edits it survives, its false matches, and what it costs.

    python -m benchmarks.bench_watermark [CLIP ...] [--pictures FOLDER] [--watermarker PATH]

Each clip is cut to 61 frames of 832x480, or of 480x832 if it is upright, and is encoded for delivery with and without a
mark. Both files go through every edit. A marked copy is traced if its file gives its number and no other. Each stretch
of an unmarked copy counts as one reading. Without clips, a photo of the tests is panned, which only shows that the
script works. docs/provenance.md names the clips behind its table. Each takes about 45 CPU-seconds.
"""

from __future__ import annotations

import argparse
import hashlib
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import av
import cv2
import numpy as np
from PIL import Image

from magicid.clips._h264 import Frames, decode_some
from magicid.clips.mp4 import pan_photo
from magicid.rewards.identity import IdentityReward
from magicid.utils import markdown
from magicid.videos._watermarks import DIGITS, find_marks, load_watermarker, stretches
from magicid.videos.encoding import encode_for_delivery
from tests.clips.video_edits import COMMON_EDITS, FPS, FURTHER_EDITS, edited, load_clip
from tests.real_faces import identity_folder, photo

T = TypeVar("T")
FRAMES = 61
EDITS = COMMON_EDITS | FURTHER_EDITS


def load_clips(files: list[Path]) -> Iterator[tuple[str, Frames]]:
    """Yield the name and the frames of each clip."""
    if not files:
        yield "b1", pan_photo(photo("b1"), FRAMES, 480, 832, seed=0)
    for file in files:
        with av.open(str(file)) as container:
            stream = container.streams.video[0]
            size = (480, 832) if stream.height > stream.width else (832, 480)
        yield file.stem, load_clip(file, *size, FRAMES)


def with_cpu_seconds(call: Callable[..., T], *arguments: object) -> tuple[T, float]:
    started = time.process_time()
    return call(*arguments), time.process_time() - started


def likeness_change(faces: IdentityReward, reference: Frames, before: Frames, after: Frames) -> float:
    """Return the mean change of the frames' similarity to the face in a reference frame, or NaN without a face."""
    person = faces.detect(reference)
    changes = []
    for pair in zip(before, after, strict=True):
        found = [faces.detect(frame) for frame in pair]
        if person and all(found):
            plain, marked = (max(face.embedding @ person[0].embedding for face in each) for each in found)
            changes.append(marked - plain)
    return float(np.mean(changes)) if changes else np.nan


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clips", nargs="*", type=Path, help="Videos of at least four seconds.")
    parser.add_argument("--pictures", type=Path, help="A folder for a frame of each clip beside its marked version.")
    parser.add_argument("--watermarker", default="", help="Your own, as package.module:ATTRIBUTE.")
    options = parser.parse_args()
    cv2.setNumThreads(1)
    watermarker = load_watermarker(options.watermarker)
    watermarker.embed(pan_photo(photo("b1"), 1, 480, 832, seed=0), 0)  # A process sets up its marker only once.
    with tempfile.TemporaryDirectory() as folder:
        faces = IdentityReward.from_pretrained(identity_folder(Path(folder)))
    traced: Counter[str] = Counter()
    measures: defaultdict[str, list[float]] = defaultdict(list)
    unmarked_readings: list[int | None] = []
    wrong_numbers = 0

    for name, frames in load_clips(options.clips):
        digits = hashlib.sha256(name.encode()).hexdigest()[:DIGITS]
        marked, marking_s = with_cpu_seconds(watermarker.embed, frames, int(digits, 16))
        plain_mp4, encoding_s = with_cpu_seconds(encode_for_delivery, frames, FPS)
        marked_mp4 = encode_for_delivery(marked, FPS)
        before, after = (decode_some(mp4, lambda count: range(10, count, 10)) for mp4 in (plain_mp4, marked_mp4))
        measures["PSNR before encoding, dB"].append(cv2.PSNR(np.concatenate(frames), np.concatenate(marked)))
        measures["Change of face similarity"].append(likeness_change(faces, frames[0], before, after))
        measures["CPU-seconds for marking"].append(marking_s)
        measures["CPU-seconds for encoding"].append(encoding_s)
        measures["File size, against unmarked"].append(len(marked_mp4) / len(plain_mp4))
        if options.pictures:
            Image.fromarray(np.hstack([before[0], after[0]])).save(options.pictures / f"watermark-{name}.png")
        missed = []
        for edit, arguments in EDITS.items():
            marks = find_marks(edited(marked_mp4, *arguments), options.watermarker)
            traced[edit] += marks == [digits]
            missed += [] if marks == [digits] else [edit]
            wrong_numbers += len(set(marks) - {digits})
            unmarked_readings += map(watermarker.read, stretches(edited(plain_mp4, *arguments)))
        print(f"{name}: not traced after: {'; '.join(missed) or 'no edit'}", flush=True)

    clips = len(measures["CPU-seconds for marking"])
    print(markdown.table(["Edit", f"Traced of {clips}"], [[edit, str(traced[edit])] for edit in EDITS]))
    summaries = (np.nanmean, np.nanmin, np.nanmax)
    rows = [[name, *(f"{summary(values):.3f}" for summary in summaries)] for name, values in measures.items()]
    print(markdown.table(["Measure", "Mean", "Lowest", "Highest"], rows))
    false_matches = sum(number is not None for number in unmarked_readings)
    print(f"False matches: {false_matches} in {len(unmarked_readings)} unmarked readings.")
    print(f"Wrong numbers in marked copies: {wrong_numbers}.")


if __name__ == "__main__":
    main()
