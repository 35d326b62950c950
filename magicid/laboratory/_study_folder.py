"""Names the files that a study's plan produces, and finds out which results already exist.

A study is an experiment whose `Plan` lists variants of preference training (HPO). Metrics are stored by method, setting
(a label of the changed recipe keys) and training step. A variant's verdicts say whose adapters are ready for use.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import safetensors.torch

from magicid.evaluation._problems import State
from magicid.laboratory import _verdicts
from magicid.laboratory.methods import Plan, Variant
from magicid.laboratory.people import StudySubject
from magicid.laboratory.rows import Rows
from magicid.laboratory.training import Start
from magicid.recipe import Recipe
from magicid.training.lora import LoraState

STEERED = "_steered"  # The method name suffix for clips generated with steering.


@dataclass
class StudyFolder:
    """The output folder of a study, for one training seed.

    Attributes:
        rows: The folder's files of per-clip metrics.
        measures_as_a_job: It is false for a folder from version 0.5.0 or earlier, which has no verdicts.
    """

    plan: Plan
    recipe: Recipe
    rows: Rows
    measures_as_a_job: bool = True

    def settings(self, variant: Variant) -> Recipe:
        """Return the recipe with a variant's overrides."""
        return self.recipe.with_overrides(dict(variant.overrides))

    def start(self, variant: Variant) -> Start:
        """Return the settings of the SFT from which a variant starts."""
        return Start.of(self.settings(variant))

    def starts(self, variants: Sequence[Variant]) -> list[Start]:
        """Return the distinct settings of the SFTs from which the variants start."""
        return sorted({self.start(variant) for variant in variants})

    def methods(self, variant: Variant) -> list[str]:
        """Return the method names under which the variant is evaluated."""
        return [variant.method, *([f"{variant.method}{STEERED}"] if self.plan.steered else [])]

    def hpo_steps(self, variant: Variant) -> tuple[int, ...]:
        """Return the steps of its last HPO round after which the variant is evaluated."""
        return variant.steps or self.plan.hpo_steps

    def total_steps(self, variant: Variant) -> list[int]:
        """Return the steps, counted from the start of SFT, under which the variant's results are listed.

        The people of a validated variant train for different numbers of steps, so it is listed under the upper limit.
        """
        settings = self.settings(variant)
        at = self.hpo_steps(variant)
        if variant.validated:
            return [settings.sft.steps + settings.hpo.rounds * settings.hpo.steps]
        return [settings.sft.steps + (variant.rounds - 1) * max(at) + step for step in at]

    def lengths(self, method: str, setting: str, step: int) -> list[int | None]:
        """Return the clip lengths, in frames, at which a method is evaluated after `step`.

        The list always starts with None, which stands for the recipe's length. The lengths in `plan.lengths` are added
        only if `setting` is empty and `step` is the one that `_length_test_step` chooses for the method.
        """
        return [None, *(self.plan.lengths if not setting and step == self._length_test_step(method) else ())]

    def _length_test_step(self, method: str) -> int | None:
        """Return the step at which a method is also evaluated at other clip lengths, or None if it never is."""
        if method == "dreambooth":
            return max(self.plan.frames_steps, default=None)
        if method.startswith("sft"):
            return max(self.plan.sft_steps, default=None)
        return self.recipe.sft.steps + max(self.plan.hpo_steps, default=0) if method == "hpo" else None

    def file_suffix(self, frames: int | None) -> str:
        """Return the end of a file's name, which gives the training seed and any other clip length."""
        return f"{frames}frames-{self.rows.suffix}" if frames else self.rows.suffix

    def files(self, method: str, setting: str, step: int) -> list[Path]:
        """Return the paths of the result files for a method, setting and step, one per evaluated clip length."""
        lengths = self.lengths(method, setting, step)
        return [self.rows.file(method, setting, step, self.file_suffix(frames)) for frames in lengths]

    def last_file(self, variant: Variant) -> Path:
        """Return the path of the metrics after a variant's last step."""
        return self.rows.file(variant.method, variant.setting, max(self.total_steps(variant)))

    def verdict_file(self, variant: Variant) -> Path:
        """Return the path of a variant's verdicts."""
        return self.last_file(variant).with_suffix(_verdicts.SUFFIX)

    def is_measured(self, variant: Variant) -> bool:
        """Return whether the folder has all of a variant's results."""
        if self.total_steps(variant) and self.measures_as_a_job:
            if not (verdicts := self.verdict_file(variant)).exists():
                return False
            if set(_verdicts.Verdicts.read(verdicts).states) == {State.FAILED}:  # There are no clips.
                return True
        return all(
            file.exists()
            for method in self.methods(variant)
            for step in self.total_steps(variant)
            for file in self.files(method, variant.setting, step)
        )

    def save_adapters(
        self, method: str, setting: str, step: int, subjects: Sequence[StudySubject], adapters: Sequence[LoraState]
    ) -> None:
        """Write one file per person, which the modules `together` and `colours` can read."""
        for person, adapter in zip(subjects, adapters):
            file = self.rows.file(method, setting, step, f"{self.rows.suffix}-{person.name}")
            safetensors.torch.save_file(adapter, file.with_suffix(".safetensors"))


def sft_setting(**changes: float) -> str:
    """Return the label under which the results list an SFT with these keys of the section `sft`."""
    return ", ".join(f"sft.{key}={value:g}" for key, value in changes.items() if value)
