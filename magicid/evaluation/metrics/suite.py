"""Runs all of a recipe's evaluation metrics on the same decoded frames."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from magicid._faults import Fault, fault_of
from magicid.errors import RewardError
from magicid.evaluation import head_colours
from magicid.evaluation.metrics.actions import ActionMetrics
from magicid.evaluation.metrics.clip import ClassifierEmbedder, ClipEmbedder, EmbeddingMetrics
from magicid.evaluation.metrics.faces import FaceMetrics
from magicid.evaluation.metrics.flicker import FlickerMetrics
from magicid.evaluation.metrics.motion import MotionMetrics, raft_flow
from magicid.evaluation.metrics.pose import LandmarkPose, PoseMetrics
from magicid.evaluation.metrics.sample import Columns, Metric, Sample
from magicid.evaluation.metrics.traits import TraitMetrics
from magicid.evaluation.metrics.vbench import VBenchMetrics
from magicid.evaluation.metrics.video import ClassifierVideoEmbedder, I3DEmbedder, VideoMetrics
from magicid.evaluation.names import MEASURES
from magicid.models import out_of_memory
from magicid.rewards.frames import checked_frames
from magicid.schema import PERSON_DEFINITION

if TYPE_CHECKING:
    from magicid.recipe import Evaluation, Recipe
    from magicid.rewards.identity import IdentityReward

DIS = "dis"
LANDMARKS = "landmarks"
COLUMNS = (*MEASURES, "video_features")
"""The columns that `Metrics.measure` returns, in table order. A column is null if its network is not configured."""


class Metrics:
    """A collection of metrics that are computed together. Create it with `from_recipe`.

    Args:
        parts: The individual metrics, in any order.
        faces: The evaluation's face recogniser, used to embed reference photos, or None if there is none.
        recipe: If given, a GPU out-of-memory error names the recipe setting to lower.
    """

    def __init__(
        self, parts: Sequence[Metric], faces: IdentityReward | None = None, recipe: Recipe | None = None
    ) -> None:
        self.parts = tuple(parts)
        self.faces = faces
        self._recipe = recipe

    @classmethod
    def from_recipe(cls, recipe: Recipe, device: str = "cpu", threads: int = 1) -> Metrics:
        """Load the metric networks that the recipe's `evaluation` section names.

        If a key in that section is empty, the metrics that need its network are null.

        Args:
            device: The torch device for the networks.
            threads: Number of clips to process concurrently in face detection and optical flow.

        Raises:
            BackboneError: A model folder does not exist.
            RewardError: A metric uses the same network as a reward, or a folder cannot be loaded.
        """
        from magicid.models.locations import resolve

        settings = recipe.evaluation
        for key, location, reward in (
            ("identity", settings.identity, recipe.rewards.identity),
            ("motion", settings.motion, recipe.rewards.motion),
        ):
            if location == reward:
                raise RewardError(
                    f"evaluation.{key} is the reward's own network ({location})",
                    "use a different model, because training optimises against the reward's network",
                )
        parts: list[Metric] = [FlickerMetrics()]
        faces = _load_recogniser(recipe, device) if settings.identity else None
        if faces is not None:
            parts.append(FaceMetrics(faces, threads, recipe.rewards.definition))
        if settings.motion == DIS:
            parts.append(MotionMetrics(threads=threads))
        elif settings.motion:
            parts.append(MotionMetrics(raft_flow(resolve(settings.motion), device), 1))
        if settings.vbench:
            parts.append(VBenchMetrics.from_pretrained(settings.vbench, device))
        if settings.pose == LANDMARKS and faces is not None:
            parts.append(PoseMetrics(LandmarkPose(faces, recipe.rewards.definition)))
        elif settings.pose and settings.pose != LANDMARKS:
            from magicid.world.pose import HeadPose

            parts.append(PoseMetrics(_load_world_network("pose regressor", HeadPose, settings.pose, device)))
        if settings.traits:
            from magicid.world.traits import TraitReader

            parts.append(TraitMetrics(_load_world_network("trait reader", TraitReader, settings.traits, device)))
        return cls([*parts, *_load_embedding_metrics(settings, device)], faces, recipe)

    def only_motion(self) -> Metrics:
        """Return the motion metrics alone, for clips that are compared with no person."""
        return Metrics([part for part in self.parts if isinstance(part, MotionMetrics)], recipe=self._recipe)

    @property
    def looks_at_photos(self) -> bool:
        """Whether any configured metric needs the reference photos themselves, and not only their face embeddings."""
        return any(isinstance(part, EmbeddingMetrics | TraitMetrics) for part in self.parts)

    def photo_colours(
        self, photos: Sequence[NDArray[np.uint8]], masks: Sequence[NDArray[np.uint8] | None] = ()
    ) -> head_colours.PhotoColours | None:
        """Measure the largest head in each photo as `head_colours.of_photos` does, or return None without face models.

        Raises:
            RewardError: A photo is not uint8 RGB (H, W, 3), or a face model fails.
        """
        if self.faces is None:
            return None
        return head_colours.of_photos(photos, [self.faces.largest(photo[None])[1][0] for photo in photos], masks)

    def measure(
        self,
        frames: NDArray[np.uint8],
        fps: float,
        prompt: str,
        references: NDArray[Any] | None = None,
        photos: Sequence[NDArray[np.uint8]] = (),
    ) -> Columns:
        """Measure one clip and return its metric values by name. The arguments are described in `Sample`."""
        return self.measure_many([Sample(frames, fps, prompt, references, photos)])[0]

    def measure_many(self, samples: Sequence[Sample]) -> list[Columns]:
        """Measure several clips, passing them to the networks in batches.

        Returns:
            One dict per clip, with a value for every metric and with `fps`, `frames`, `height`, `width`, `definition`
                and `error`. `error` explains why a configured metric is null, or is None if nothing failed. A failure
                on one clip does not affect the other clips.

        Raises:
            RewardError: A clip's frames are not uint8 RGB (F, H, W, 3).
            GpuMemoryError: The GPU does not have enough memory for a single clip.
        """
        definition = self._recipe.rewards.definition if self._recipe else PERSON_DEFINITION
        rows: list[Columns] = []
        for sample in samples:
            count, height, width = checked_frames(sample.frames).shape[:3]
            sizes = {"fps": round(sample.fps), "frames": count, "height": height, "width": width}
            rows.append({**dict.fromkeys(COLUMNS), **sizes, "definition": definition})
        reasons: list[list[str]] = [[] for _ in samples]
        for part in self.parts:
            for row, errors, values in zip(rows, reasons, self._measure_isolating_failures(part, samples)):
                if problem := values.pop("error", None):
                    errors.append(problem)
                row.update(values)
        return [{**row, "error": "; ".join(errors) or None} for row, errors in zip(rows, reasons)]

    def _measure_isolating_failures(self, part: Metric, samples: Sequence[Sample]) -> list[Columns]:
        """Compute the metric `part` for each clip.

        If the batch raises an error, each clip is measured separately, so that only the faulty clips lose their values.
        """
        try:
            with out_of_memory.explain_out_of_memory("evaluation", self._recipe) if self._recipe else nullcontext():
                return [dict(values) for values in part.measure(samples)]
        except Exception as error:
            if len(samples) > 1:
                return [self._measure_isolating_failures(part, [sample])[0] for sample in samples]
            if fault_of(error) is not Fault.ITEM:
                raise
            return [{"error": f"{part.columns[0]}: {error}"}]


def _load_recogniser(recipe: Recipe, device: str) -> IdentityReward:
    from magicid.models.locations import resolve
    from magicid.rewards.identity import IdentityReward

    return IdentityReward.from_pretrained(
        resolve(recipe.evaluation.identity),
        detection_size=recipe.evaluation.detection_size or recipe.rewards.detection_size,
        detection_threshold=recipe.identities.detection_threshold,
        device=device,
    )


def _load_embedding_metrics(settings: Evaluation, device: str) -> list[Metric]:
    """Load the metrics that need an action classifier, frame embeddings (CLIP) or video embeddings (I3D).

    If the recipe names no CLIP or I3D model but names the classifier of the synthetic face world, that classifier
    provides the missing embeddings.
    """
    from magicid.models.locations import resolve

    parts: list[Metric] = []
    classifier = None
    if settings.classifier:
        from magicid.world.classifier import ActionPlaceClassifier

        classifier = _load_world_network("classifier", ActionPlaceClassifier, settings.classifier, device)
        parts.append(ActionMetrics(classifier))
    if settings.clip:
        parts.append(EmbeddingMetrics(ClipEmbedder.from_pretrained(resolve(settings.clip), device)))
    elif classifier is not None:
        parts.append(EmbeddingMetrics(ClassifierEmbedder(classifier)))
    if settings.video:
        parts.append(VideoMetrics(I3DEmbedder.from_pretrained(resolve(settings.video), device)))
    elif classifier is not None:
        parts.append(VideoMetrics(ClassifierVideoEmbedder(classifier)))
    return parts


def _load_world_network(description: str, network: Any, location: str, device: str) -> Any:
    """Load an evaluation network of the synthetic face world from the model folder `location`.

    Args:
        description: The network's name, for the error message.
        network: The network's class, which must have a `from_pretrained` method.

    Raises:
        RewardError: The folder cannot be loaded.
    """
    from magicid.models.locations import resolve

    folder = resolve(location)
    try:
        return network.from_pretrained(folder, device)
    except Exception as error:
        raise RewardError(
            f"cannot load the {description} {folder}: {error}", "correct the path, or rebuild it with `make world`"
        ) from error
