"""Checks a cartoon person's hair, skin, beard and glasses, which face verification can miss.

The metric applies only to the face world, the synthetic dataset for CPU runs. A look is the vector of parameters from
which its renderer draws a person.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from magicid.evaluation.metrics.sample import Columns, Sample

if TYPE_CHECKING:
    from magicid.world.traits import TraitReader


class TraitMetrics:
    """Computes the column `traits`, which is 1 if a clip shows all of the person's visible traits, and 0 otherwise.

    The expected traits come from `Sample.look`, or else from the photos. The column is null without either, and for a
    clip of several people, because the network reads the whole frame. `trait_colours` is the same check of only the
    skin's and the hair's colour. `true_traits` and `true_trait_colours` repeat both against `Sample.true_look`.
    """

    columns = ("traits", "trait_colours")

    def __init__(self, reader: TraitReader) -> None:
        self.reader = reader

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        return [self._columns(sample) for sample in samples]

    def _columns(self, sample: Sample) -> Columns:
        from magicid.world.traits import true_traits, wrong_traits

        if sample.further or (sample.look is None and not len(sample.photos)):
            return {}
        expected = {"": self.reader.read(sample.photos) if sample.look is None else true_traits(sample.look)[0]}
        if sample.true_look is not None:
            expected["true_"] = true_traits(sample.true_look)[0]
        shown = self.reader.read(sample.frames)
        columns: Columns = {}
        for prefix, traits in expected.items():
            wrong = wrong_traits(shown, traits)
            columns[f"{prefix}traits"] = float(not wrong)
            columns[f"{prefix}trait_colours"] = float({"skin", "hair colour"}.isdisjoint(wrong))
        return columns
