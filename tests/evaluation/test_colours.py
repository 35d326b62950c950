"""The colour check on real photos, with the real face detector. Other light, bald heads and scarves are painted in."""

from __future__ import annotations

import functools

import cv2
import numpy as np
import pytest

from magicid import recipe
from magicid.evaluation import colour_check, head_colours
from magicid.evaluation.metrics import Metrics, Sample
from magicid.evaluation.metrics.faces import FaceMetrics
from magicid.rewards.identity import IdentityReward
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from tests.real_faces import identity_folder, photo

DIM, WARM = 0.45, (1, 0.97, 0.4)
BLUE, RED, WHITE = (40, 70, 170), (180, 30, 40), (240, 240, 240)
compare = functools.partial(colour_check.compare, recipe.load("wan-480p").evaluation)


@pytest.fixture(scope="module")
def faces(tmp_path_factory):
    folder = identity_folder(tmp_path_factory.mktemp("faces"))
    return IdentityReward.from_pretrained(folder, detection_size=320, threads=1)


@pytest.fixture(scope="module")
def head(faces):
    """A function that returns a photo and its landmarks. `top` covers the hair with a colour, or is "bald"."""

    @functools.cache
    def load(name, top=None):
        image = photo(name).copy()
        if top:
            face = faces.detect(image)[0]
            (left, forehead, right, _), (x, y) = face.box, face.landmarks[:2].mean(axis=0)
            brows = int((forehead + y) / 2)
            cover = np.zeros(image.shape[:2], np.uint8)
            cv2.ellipse(
                cover, (int(x), int(y)), (int(0.6 * (right - left)), int(1.6 * (y - forehead))), 0, 0, 360, 1, -1
            )
            cover[brows:] = 0
            skin = np.median(image[brows, int(left) : int(right)], axis=0)
            image[cover > 0] = skin if top == "bald" else top
        return image, faces.detect(image)[0].landmarks

    return load


def lit(head, gain):
    return (head[0] * np.array(gain)).clip(0, 255).astype(np.uint8), head[1]


def rows_of(photos, clips, masks=()):
    known = head_colours.of_photos(*zip(*photos), masks)
    colours = [head_colours.of_clip(image[None], landmarks[None], known) for image, landmarks in clips]
    return [
        MetricRow("c", "ada", "hpo", "p", seed, 1, 1, 1, 1, 8, 1, 9, 9, None, colours=each, photo_colours=known.colours)
        for seed, each in enumerate(colours)
    ]


def warnings(photos, clips, sft=()):
    parts = compare(rows_of(photos, clips), rows_of(photos, sft))
    assert [each.part for each in parts] == ["skin", "hair"]
    return {each.part: each.warning[0] for each in parts if each.warning}


def scenes(head):
    return [head] * 7 + [lit(head, DIM)] * 3 + [lit(head, WARM)] * 2


@pytest.mark.parametrize("top", [None, "bald", BLUE])
@pytest.mark.parametrize("names", ["a1 a2", "a2 a1", "b1 b2", "b2 b1", "c c", "d d"])
def test_another_photo_and_a_few_dim_or_warm_scenes_raise_no_flag(head, names, top):
    known, shown = (head(name, top) for name in names.split())
    assert warnings([known], scenes(shown), sft=[shown] * 12) == {}


@pytest.mark.parametrize("top", [None, "bald", WHITE])
@pytest.mark.parametrize("names", ["a1 a2", "b1 b2"])
def test_a_clearly_lighter_or_darker_person_is_flagged(head, names, top):
    light, dark = [head(name, top) for name in names.split()], head("c", top)
    assert warnings(light, scenes(dark))["skin"] == "the skin is darker in the clips than in the photos"
    assert warnings([dark], scenes(light[0]))["skin"] == "the skin is lighter in the clips than in the photos"


@pytest.mark.parametrize(("gain", "direction"), [(DIM, "darker"), (WARM, "yellower"), ((1, 0.9, 1.25), "redder")])
def test_a_tint_in_most_clips_is_flagged_unless_a_photo_has_it(head, gain, direction):
    plain, tinted = head("a2"), lit(head("a2"), gain)
    assert direction in warnings([plain], [tinted, tinted, plain])["skin"]
    assert warnings([plain, plain, tinted], [tinted] * 3) == {}


@pytest.mark.parametrize(
    ("name", "known", "shown", "direction"),
    [
        ("a2", "bald", None, "darker"),
        ("d", None, "bald", "lighter"),
        ("b2", RED, None, "less red"),
        ("c", BLUE, RED, "redder"),
    ],
)
def test_a_changed_top_of_the_head_flags_only_the_hair(head, name, known, shown, direction):
    found = warnings([head(name, known)], scenes(head(name, shown)))
    assert list(found) == ["hair"]
    assert direction in found["hair"]


@pytest.mark.parametrize(("name", "gain", "direction"), [("b2", 0.87, "darker"), ("c", 1.25, "lighter")])
def test_a_smaller_difference_counts_if_hpo_caused_it(head, name, gain, direction):
    right, off = [head(name)] * 4, [lit(head(name), gain)] * 4
    assert warnings(right, off, sft=right) == {"skin": f"HPO made the skin {direction}, away from the photos"}
    assert warnings(right, off) == warnings(right, off, sft=off) == warnings(right, right, sft=off) == {}


def test_a_recipe_with_steady_light_flags_a_smaller_difference(head):
    rows = rows_of([head("a2")], [head("a1")] * 3)
    assert "darker" in colour_check.compare(recipe.load("demo").evaluation, rows)[0].warning[0]


def test_a_full_beard_is_not_taken_for_skin(head):
    image, landmarks = head("b2")
    bearded, (eyes, mouth) = image.copy(), landmarks[[0, 3], 1]
    beard = bearded[int(eyes + 0.4 * (mouth - eyes)) :]
    beard[:] = np.random.default_rng(0).integers(0, 110, (*beard.shape[:2], 1))
    assert warnings([(bearded, landmarks)], scenes(head("b1"))) == {}


def test_a_black_and_white_photo_has_no_hue_to_compare(head):
    image, landmarks = head("a2")
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)[..., None].repeat(3, axis=2)
    assert warnings([(grey, landmarks)], scenes(head("a2"))) == {}


def test_only_visible_parts_of_the_person_are_compared(head):
    image, landmarks = whole = head("a2")
    brows = int(landmarks[:2, 1].min()) - 10
    mask = np.full(image.shape[:2], 255, np.uint8)
    mask[:brows] = 0
    cropped, faceless = (image[brows:], landmarks - (0, brows)), (image, landmarks * np.nan)
    for rows in (rows_of([whole], [whole] * 3, [mask]), rows_of([whole, faceless], [cropped] * 3)):
        assert [each.part for each in compare(rows)] == ["skin"]
    assert compare(rows_of([whole], [whole, whole, faceless])) == []
    assert compare(rows_of([faceless], [whole] * 3)) == []


@pytest.mark.parametrize(("definition", "measured"), [("person", "c"), ("frame", "a2")])
def test_the_metrics_measure_the_head_whose_face_they_verify(faces, definition, measured):
    frame = np.zeros((400, 800, 3), np.uint8)
    for name, left, side in (("a2", 0, 400), ("c", 400, 260)):
        scale = side / max(photo(name).shape)
        image = cv2.resize(photo(name), None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
        frame[: len(image), left : left + image.shape[1]] = image
    metrics = Metrics([FaceMetrics(faces, definition=definition)], faces)
    known = metrics.photo_colours([photo(measured)])
    (row,) = metrics.measure_many([Sample(frame[None], 8, "", faces.embed(photo("c")[None]), photo_colours=known)])
    assert row["colours"]["skin"] == pytest.approx(row["photo_colours"]["skin"][0], abs=5)


def test_a_run_stores_the_colours(head, tmp_path):
    run, rows = Run(str(tmp_path)), rows_of([head("a1"), head("a2")], [head("c")])
    run.append("evaluation/ada", rows, MetricRow)
    assert run.read_parts("evaluation/ada", MetricRow) == rows
