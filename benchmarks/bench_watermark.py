"""Measures the watermark on 480p clips of people: which edits it survives, its false matches, and what it costs.

    python -m benchmarks.bench_watermark [CLIP ...] [--pictures FOLDER] [--watermarker PATH]

Each clip is cut to 61 frames of 832x480, or of 480x832 if it is upright, and is encoded for delivery with and without a
mark. Both files go through every edit. A marked copy is traced if its file gives its number and no other. Each area and
stretch of an unmarked copy counts as one reading. Without clips, a photo of the tests is panned, which only shows that
the script works. benchmarks/watermark.md names the clips of its table. Each takes about 45 CPU-seconds.
"""

from __future__ import annotations

import argparse
import hashlib
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import av
import cv2
import numpy as np
from PIL import Image

from magicid.clips._h264 import Frames, decode_some
from magicid.clips.mp4 import pan_photo
from magicid.rewards.identity import IdentityReward
from magicid.utils import markdown
from magicid.videos._watermarks import DIGITS, Mark, Watermarker, find_marks, load_watermarker, locate_marks
from magicid.videos.encoding import encode_for_delivery
from tests.clips.video_edits import COMMON_EDITS, FPS, FURTHER_EDITS, SCREEN_EDITS, edited, load_clip
from tests.real_faces import identity_folder, photo

FRAMES = 61
EDITS = COMMON_EDITS | SCREEN_EDITS | FURTHER_EDITS


def load_clips(files: list[Path]) -> Iterator[tuple[str, Frames]]:
    """Yield the name and the frames of each clip."""
    if not files:
        yield "b1", pan_photo(photo("b1"), FRAMES, 480, 832, seed=0)
    for file in files:
        with av.open(str(file)) as container:
            stream = container.streams.video[0]
            size = (480, 832) if stream.codec_context.height > stream.codec_context.width else (832, 480)
        yield file.stem, load_clip(file, *size, FRAMES)


def with_cpu_seconds[T](call: Callable[..., T], *arguments: object) -> tuple[T, float]:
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


def combined_copies(marked: Frames, plain: Frames, digits: str, path: str) -> dict[str, bool]:
    """Return whether the marks are right in copies that combine a clip with its upturned, otherwise marked version."""

    def marks_in(frames: Frames) -> list[Mark]:
        return locate_marks(edited(encode_for_delivery(frames, FPS), [], 28), path)

    foreign = np.ascontiguousarray(plain[:, ::-1])
    other_digits = digits[::-1]
    other = load_watermarker(path).embed(foreign, int(other_digits, 16))
    pair = marks_in(np.concatenate([marked, other], axis=1 if marked.shape[1] < marked.shape[2] else 2))
    excerpt = marks_in(np.concatenate([marked[: FPS // 2], foreign]))
    spans = [(mark.digits, mark.found_in, mark.somewhere_in) for mark in excerpt]
    return {
        "beside another marked video, both named": {mark.digits for mark in pair} == {digits, other_digits},
        "0.5 s before other footage, found in the first second only": spans == [(digits, ((0, 1),), ())],
    }


def weak_readings(watermarker: Watermarker, marked_mp4: bytes) -> Iterator[int]:
    """Yield the numbers that groups of three frames give after strong compression."""
    for crf in (33, 36, 39):
        frames = decode_some(edited(marked_mp4, [], crf), range)
        numbers = (watermarker.read(frames[start : start + 7 : 3]) for start in range(0, len(frames) - 6, 4))
        yield from (number for number in numbers if number is not None)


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
    counts: Counter[str] = Counter()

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
            marks, reading_s = with_cpu_seconds(find_marks, edited(marked_mp4, *arguments), options.watermarker)
            measures["CPU-seconds for reading a copy"].append(reading_s)
            traced[edit] += marks == [digits]
            missed += [] if marks == [digits] else [edit]
            counts["Wrong numbers in marked copies"] += len(set(marks) - {digits})
            with mock.patch.object(watermarker, "read", wraps=watermarker.read) as read:
                counts["False matches"] += len(find_marks(edited(plain_mp4, *arguments), options.watermarker))
            counts["Unmarked readings"] += read.call_count
        for edit, is_right in combined_copies(marked, frames, digits, options.watermarker).items():
            traced[edit] += is_right
        for number in weak_readings(watermarker, marked_mp4):
            counts["Numbers from three frames at CRF 33 to 39"] += 1
            counts["Wrong ones among them"] += number != int(digits, 16)
        print(f"{name}: not traced after: {'; '.join(missed) or 'no edit'}", flush=True)

    clips = len(measures["CPU-seconds for marking"])
    print(markdown.table(["Edit", f"Traced of {clips}"], [[edit, str(count)] for edit, count in traced.items()]))
    summaries = (np.nanmean, np.nanmin, np.nanmax)
    rows = [[name, *(f"{summary(values):.3f}" for summary in summaries)] for name, values in measures.items()]
    print(markdown.table(["Measure", "Mean", "Lowest", "Highest"], rows))
    print(markdown.table(["Count", "Total"], [[name, str(count)] for name, count in counts.items()]))


if __name__ == "__main__":
    main()
