"""Evaluates a study's clips in worker processes and stores their metrics in Parquet files, one row per clip.

Clips with the same method, setting, training step and file name suffix form a group, which is stored in one file.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation import results
from magicid.evaluation._samples import SampleFactory
from magicid.evaluation.metrics import Sample
from magicid.laboratory.measuring import Measuring
from magicid.laboratory.people import StudySubject
from magicid.schema import MetricRow


@dataclasses.dataclass(frozen=True)
class EvaluationClip:
    """A clip to evaluate, with its person, training seed, prompt, sampling seed and uint8 frames (F, H, W, 3)."""

    person: StudySubject
    train_seed: int
    prompt: str
    seed: int
    frames: NDArray[np.uint8]


class Rows:
    """Manages a folder of Parquet files with one row of metrics per clip. An existing file is never recomputed.

    Args:
        references: Maps each person's name to the function that builds a job's sample of their clip. With the unit
            face embeddings (N, D) of their photos instead, clips are measured as in the folders of version 0.5.0:
            unencoded, without colours, and with `traits` against the renderer's parameters.
        suffix: A file name suffix that identifies the training seed.
    """

    def __init__(
        self,
        folder: Path,
        measuring: Measuring,
        references: Mapping[str, SampleFactory | NDArray[np.float32]],
        *,
        fps: float,
        base_sha256: str,
        suffix: str,
    ) -> None:
        self.folder = folder
        self.suffix = suffix
        self._measuring = measuring
        self._references = references
        self._fps = fps
        self.base_sha256 = base_sha256
        self._pending: list[tuple[Path, list[MetricRow], list[Any]]] = []

    def file(self, method: str, setting: str, step: int, key: str = "") -> Path:
        """Return the path of the Parquet file that holds the metrics for a method, setting and training step.

        If `key` is given, it replaces the default file name suffix, which identifies the training seed.
        """
        parts = (method, setting.replace(", ", "+").replace("=", "-"), f"{step:04d}", key or self.suffix)
        return self.folder / f"{'-'.join(part for part in parts if part)}.parquet"

    def measure(self, method: str, setting: str, step: int, clips: Sequence[EvaluationClip], key: str = "") -> None:
        """Submit clips for evaluation in the background, unless their results file already exists.

        Call `collect` later to write the results.
        """
        file = self.file(method, setting, step, key)
        if file.exists():
            return
        samples = [self._sample(clip) for clip in clips]
        rows = [
            MetricRow(
                clip_id="/".join(
                    map(str, (method, setting, step, clip.person.name, clip.train_seed, clip.seed, len(clip.frames)))
                ),
                identity_id=clip.person.name,
                method=method,
                prompt=clip.prompt,
                seed=clip.seed,
                face_sim=None,
                face_detect_rate=None,
                dynamic_magnitude=None,
                prompt_score=None,
                fps=0,
                frames=0,
                height=0,
                width=0,
                video_uri=None,
                train_seed=clip.train_seed,
                step=step,
                setting=setting,
                base_sha256=self.base_sha256,
            )
            for clip in clips
        ]
        self._pending.append((file, rows, self._measuring.metrics(samples)))

    def _sample(self, clip: EvaluationClip) -> Sample:
        person = clip.person
        reference = self._references[clip.person.name]
        if callable(reference):
            return reference(clip.frames, round(self._fps), clip.prompt)
        return Sample(clip.frames, self._fps, clip.prompt, reference, list(person.photos), look=person.look)

    def collect(self, wait: bool = False) -> None:
        """Write the results of all finished evaluations to their files.

        If `wait` is true, also wait for the unfinished evaluations and write their results.
        """
        unfinished = []
        for file, rows, futures in self._pending:
            if not wait and not all(future.done() for future in futures):
                unfinished.append((file, rows, futures))
                continue
            columns = [metrics for future in futures for metrics in future.result()]
            results.write(str(file), [dataclasses.replace(row, **values) for row, values in zip(rows, columns)])
        self._pending = unfinished

    def read(self) -> list[MetricRow]:
        """Wait for all pending evaluations, then return the metrics of every clip recorded in the folder."""
        self.collect(wait=True)
        return results.read([str(self.folder)])
