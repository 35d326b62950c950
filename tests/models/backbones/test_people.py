"""Tests clips of several people, each with their own adapter, on a tiny version of every video model.

Faces are detected at a few noise levels (`LOOKS`). A person's tokens then use only that person's adapter, and do not
attend to other people's tokens. `whose` gives each token's person, or 0 for the background. The fake `detector` finds
the same `faces` (two by default) in every frame and counts its calls in `looks`. `face(x, y)` is a 16 px box around a
point.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from diffusers.models.embeddings import apply_rotary_emb
from diffusers.models.transformers.transformer_hunyuan_video import HunyuanVideoRotaryPosEmbed
from torch import Tensor

from magicid import recipe as recipes
from magicid.errors import BackboneError, RewardError
from magicid.models.backbones import load_backbone, people
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.people import Origins, People, PeopleNotFound, TokenAssignment, separate_attention
from magicid.models.backbones.regions import Grid, boxes_of, follow, regions
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve
from tests.models.backbones.fake_faces import RECIPES, Detector, RecordingSteering, detector, face
from tests.models.backbones.random_loras import published_lora
from tests.tiny_models import DEVICE, ROUNDING, tiny_recipe

__all__ = ["detector"]

SIZE = {"sampling__height": 96, "sampling__width": 128}
SMALL = {"sampling__height": 32, "sampling__width": 96}  # for tests that decode clips, which takes most of their time
TWO = "a man talks and a woman talks"


def two_adapters(recipe: recipes.Recipe) -> list[dict[str, Tensor]]:
    states = [published_lora(recipe, seed=seed) for seed in (1, 2)]
    if recipe.name != "wan22-480p":
        return states
    return [  # both experts have a LoRA
        {**state, **{key.replace("transformer.", "transformer_2."): value for key, value in state.items()}}
        for state in states
    ]


class Case:
    """A model with two adapters, and a batch of three rows: two people, one person, and two people in other places."""

    def __init__(self, name: str, folder: Path) -> None:
        recipe = tiny_recipe(name, folder, **SIZE)
        self.backbone = load_backbone(recipe, device=DEVICE)
        transformer = self.backbone.transformer
        states = two_adapters(recipe)
        self.loras = [LoraWeights.from_published(state, recipe.lora.alpha, transformer) for state in states]
        self.mixed = MixedLora(transformer, ".*", text_layers=self.backbone.model.text_layers)
        self.grid = self.backbone.token_grid()
        whose = np.random.default_rng(0).integers(0, 3, (2, len(self.grid)))
        first, last = (TokenAssignment.of(row, 2, DEVICE) for row in whose)
        self.whose = whose
        self.apart = [first, None, last]
        random = torch.Generator().manual_seed(0)
        self.latents = torch.randn((3, *self.backbone.latent_shape()), generator=random).to(DEVICE)
        text = self.backbone.encode_prompts([TWO, "a man jumps", TWO])
        self.text = {key: value.to(DEVICE) for key, value in text.items()}

    def velocity(self, rows: list[int]) -> Tensor:
        both = [lora.scaled(0.5) for lora in self.loras]
        apart = [self.apart[row] for row in rows]
        self.mixed.set_rows(
            [self.loras[:1] if assignment is None else both for assignment in apart],
            [assignment and assignment.shares for assignment in apart],
        )
        text = {key: value[rows] for key, value in self.text.items()}
        sigma = torch.full((len(rows),), 0.95, device=DEVICE)
        with torch.no_grad(), separate_attention(self.backbone.transformer, apart):
            return self.backbone.predict_velocity(self.latents[rows], sigma, text, 6.0)


@pytest.fixture(params=RECIPES)
def case(request: pytest.FixtureRequest, folders: dict[str, Path]) -> Case:
    return Case(request.param, folders[request.param])


def masked(whose: np.ndarray) -> Any:
    """Return a reference attention function that uses a full token-by-token mask."""
    owner = torch.from_numpy(whose).to(DEVICE)

    def attend(rows: Any, query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, **rest: Any):
        both = torch.zeros(key.shape[1], dtype=torch.long, device=DEVICE)
        both[: len(owner)] = owner[: key.shape[1]]
        allowed = (both[:, None] == both) | (both[:, None] == 0) | (both == 0)
        if key.shape[1] != query.shape[1]:
            allowed = torch.ones(query.shape[1], key.shape[1], dtype=torch.bool, device=DEVICE)
        if attn_mask is not None:
            allowed = allowed & attn_mask
        q, k, v = (x.transpose(1, 2) for x in (query, key, value))
        return F.scaled_dot_product_attention(q, k, v, allowed).transpose(1, 2)

    return attend


@pytest.mark.gpu
def test_per_person_attention_matches_a_full_mask_and_does_not_affect_other_rows(case: Case) -> None:
    together = case.velocity([0, 1, 2])
    for row in range(3):
        torch.testing.assert_close(together[row], case.velocity([row])[0], atol=ROUNDING, rtol=0)
    with mock.patch.object(people, "_attend", lambda plain, *rest, **kwargs: masked(case.whose[1])(*rest, **kwargs)):
        torch.testing.assert_close(together[2], case.velocity([2])[0], atol=ROUNDING, rtol=0)
    case.apart[2] = case.apart[0]
    assert (together[2] - case.velocity([2])[0]).abs().max() > 1e-3


def test_a_text_that_is_longer_than_the_clip_attends_to_all_of_itself() -> None:
    def attend(query, key, value, attn_mask=None):
        return F.scaled_dot_product_attention(*(x.transpose(1, 2) for x in (query, key, value))).transpose(1, 2)

    two_people = [TokenAssignment.of(np.array([1, 1, 2, 2]), 2, "cpu")]
    text = torch.randn(1, 6, 2, 8, generator=torch.Generator().manual_seed(0))
    ordinary = attend(text, text, text)
    assert torch.equal(people._attend(attend, two_people, text, text, text, text_tokens=6), ordinary)
    # With two text tokens, the same six tokens are the video and its text, and the people are kept apart.
    assert not torch.allclose(people._attend(attend, two_people, text, text, text, text_tokens=2), ordinary)


def test_text_sees_each_part_of_a_wide_clip_as_the_first_one() -> None:
    grid = Grid(2, 2, 6, 4, 8)
    config = {"rope_axes_dim": (4, 4, 8), "rope_theta": 256.0}
    origins = Origins.of(grid, 3, config)
    rope = HunyuanVideoRotaryPosEmbed(1, 1, config["rope_axes_dim"], config["rope_theta"])
    placed = apply_rotary_emb(torch.ones(1, len(grid), 2, 16), rope(torch.zeros(1, 1, 2, 2, 6)), sequence_dim=1)
    seen = people._turned(placed, origins.turns[origins.part][:, None]).unflatten(1, (2, 2, 6))
    first = placed.unflatten(1, (2, 2, 6))[..., :3, :, :]
    torch.testing.assert_close(seen, torch.cat([first, first], 3))


@pytest.mark.slow
@pytest.mark.parametrize("name", RECIPES)
def test_clips_of_two_people_are_sampled(name: str, folders: dict[str, Path], detector: Detector) -> None:
    recipe = tiny_recipe(name, folders[name], **SMALL, sampling__steps=6, sampling__shift=3.0)
    backbone = load_backbone(recipe)
    states = two_adapters(recipe)
    detector.faces = np.array([face(80, 16), face(16, 16)])
    plain = backbone.sample([TWO], [1])
    backbone.load_adapter(states[0])
    alone = backbone.sample([TWO], [1])
    both = backbone.sample([TWO, TWO], [1, 2], people=states)
    assert both.shape == (2, *backbone.latent_shape())
    assert detector.looks == 2 * 3 * 5  # clips * detections * frames
    assert both.isfinite().all()
    for other in (plain, alone):
        assert (both[:1] - other).abs().max() > 1e-3
    torch.testing.assert_close(both[1:], backbone.sample([TWO], [2], people=states), atol=ROUNDING, rtol=0)
    swapped = backbone.sample([TWO], [1], people=states[::-1])
    assert (both[:1] - swapped).abs().max() > 1e-4  # The first adapter belongs to the left person.
    torch.testing.assert_close(backbone.sample([TWO], [1]), plain, atol=ROUNDING, rtol=0)  # No adapter stays loaded.


def test_a_missing_person_is_reported(folders: dict[str, Path], detector: Detector) -> None:
    recipe = tiny_recipe("wan-480p", folders["wan-480p"], **SMALL)
    backbone = load_backbone(recipe, device=DEVICE)
    states = two_adapters(recipe)
    detector.faces = detector.faces[:1]
    with pytest.raises(PeopleNotFound, match="should show 2 people, but shows 1 — name each"):
        backbone.sample([TWO], [1], people=states)
    detector.faces = detector.faces[:0]
    with pytest.raises(PeopleNotFound, match="shows none"):
        backbone.sample([TWO], [1], people=states)
    small = backbone.with_sampling(width=32, height=64)
    assert len(small.token_grid()) == 16  # The text also has 16 tokens, so attention could not distinguish them.
    with pytest.raises(BackboneError, match="16 tokens cannot show several people"):
        small.people(2)


def test_detections_are_scheduled_by_noise_level_rather_than_by_step() -> None:
    grid = Grid(2, 4, 8, 4, 16)
    for steps in (5, 12, 50):
        clip = People(2, grid, lambda picture: np.array([face(32, 24), face(96, 24)]), torch.device("cpu"))
        levels = [sigma for sigma in np.linspace(1, 0, steps + 1)[1:] if clip.is_due(sigma) and _look(clip, sigma)]
        assert levels[-1] <= people.LOOKS[-1]
        assert len(levels) <= len(people.LOOKS)


def _look(clip: People, sigma: float) -> bool:
    clip.locate(np.zeros((5, 64, 128, 3), np.uint8), sigma)
    return True


def test_people_keep_their_numbers_when_they_cross() -> None:
    # They cross in the fifth frame, at different heights.
    paths = [(10 + 10 * frame, 90 - 10 * frame) for frame in range(9)]
    detections = [np.array([face(b, 40), face(a, 20)]) for a, b in paths]
    detections[4] = detections[4][:1]  # one hides the other
    seen = follow(detections, 2)
    assert seen is not None
    assert seen[0].tolist() == [1, 1, 1, 1, -1, 1, 1, 1, 1]
    boxes = boxes_of(detections, seen)
    np.testing.assert_allclose(boxes[0, :, 0] + 8, [a for a, _ in paths])
    later = follow([detections[0][:0]] * 7 + detections[7:], 2, boxes)
    assert later is not None
    assert later[:, -1].tolist() == [1, 0]  # The earlier detection records who started on the left.
    assert follow([boxes[:1] for boxes in detections], 2) is None
    extra = [np.vstack([boxes, face(50, 5, score=0.5)]) for boxes in detections]
    np.testing.assert_array_equal(follow(extra[:3], 2), seen[:, :3])  # The faces with the highest scores are used.


def test_regions_are_heads_and_bodies() -> None:
    grid = Grid(2, 6, 12, 4, 8)
    boxes = np.array([[face(24, 16)[:4]] * 5, [face(72, 16)[:4]] * 5])
    first, second = regions(boxes, grid).reshape(2, 6, 12)
    np.testing.assert_array_equal(first, second)
    drawn = ["".join(" ab"[token] for token in row) for row in first]
    assert drawn == ["  aa    bb  ", " aaaa  bbbb ", *["aaaaaabbbbbb"] * 4]
    near = np.array([[face(40, 32, 24)[:4]] * 5, [face(56, 12, 12)[:4]] * 5])
    behind = regions(near, grid).reshape(2, 6, 12)[0]
    assert behind[1, 6] == 2  # The person behind keeps their head region,
    assert behind[4, 6] == 1  # but not the body region that the other person hides.


def test_loading_the_detector_opens_no_other_model() -> None:
    folder = resolve(recipes.load("face-world").rewards.identity)
    picture = np.zeros((48, 96, 3), np.uint8)
    from insightface import model_zoo

    opened: list[str] = []
    load = model_zoo.get_model
    with mock.patch.object(model_zoo, "get_model", lambda file, **rest: opened.append(file) or load(file, **rest)):
        boxes, landmarks = FaceDetector.from_pretrained(folder, detection_size=128).boxes(picture)
    assert boxes.shape == (0, 5)
    assert len(landmarks) == 0
    assert [Path(file).name for file in opened] == ["detector.onnx"]
    with pytest.raises(RewardError, match="holds no face detector"):
        FaceDetector.from_pretrained(folder / "nothing")


@pytest.mark.parametrize("name", RECIPES)
def test_a_clip_is_steered_during_sampling(folders: dict[str, Path], name: str) -> None:
    backbone = load_backbone(tiny_recipe(name, folders[name], sampling__steps=6), device=DEVICE)
    plain = backbone.sample(["a man jumps"] * 2, [1, 2])
    # These stand-ins for guidance toward a face record their calls, and add 0 and 0.5 to the latents.
    steerings = [RecordingSteering(), RecordingSteering(0.5)]
    steered = backbone.sample(["a man jumps"] * 2, [1, 2], steering=steerings)
    torch.testing.assert_close(steered[0], plain[0])
    assert (steered[1] - plain[1]).abs().max() > 0.1
    levels = [sigma for sigma, _ in steerings[0].seen]
    assert levels == sorted(levels, reverse=True)
    assert len(levels) >= 2
