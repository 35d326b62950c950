"""Tests the check that compares skin and hair colours in generated clips with those in a person's photos.

Real photos stand for both, and the face detector is real. Other light, bald heads and scarves are painted in. a1 and a2
show one person, b1 and b2 another, and c and d two more. c has darker skin than the first two people. A `warning` flags
the adapter, whereas a `hint` reports a difference that light may explain.
"""

from __future__ import annotations

import functools
from dataclasses import replace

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
            (left, forehead, right, _) = face.box
            (x, y) = face.landmarks[:2].mean(axis=0)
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


def in_lab(head, factors):
    lab = cv2.cvtColor(head[0].astype(np.float32) / 255, cv2.COLOR_RGB2Lab) * np.float32(factors)
    return np.rint(255 * cv2.cvtColor(lab, cv2.COLOR_Lab2RGB).clip(0, 1)).astype(np.uint8), head[1]


def only_face(head, changed):
    """Return `head` with the face of `changed`, so that the light stays the same."""
    image, landmarks = head
    y, x = np.indices(image.shape[:2]) - landmarks[:3].mean(axis=0)[::-1, None, None]
    is_face = np.hypot(x, y) < 1.2 * np.linalg.norm(landmarks[0] - landmarks[3])
    return np.where(is_face[..., None], changed[0], image), landmarks


def rows_of(photos, clips, masks=()):
    """Return the colour metrics of one-frame clips. Photos and clips are (image, landmarks) pairs."""
    known = head_colours.of_photos(*zip(*photos), masks)
    columns = [head_colours.columns(image[None], landmarks[None], known) for image, landmarks in clips]
    return [
        MetricRow("c", "ada", "hpo", "p", seed, 1, 1, 1, 1, 8, 1, 9, 9, None, **each)
        for seed, each in enumerate(columns)
    ]


def warnings(photos, clips):
    parts = compare(rows_of(photos, clips))
    assert [each.part for each in parts] == ["skin", "hair"]
    return {each.part: each.warning[0] for each in parts if each.warning}


def scenes(head):
    """Return twelve clips of a head, of which a minority is in dim or warm light."""
    return [head] * 7 + [lit(head, DIM)] * 3 + [lit(head, WARM)] * 2


@pytest.mark.parametrize("top", [None, "bald", BLUE])
@pytest.mark.parametrize("names", ["a1 a2", "a2 a1", "b1 b2", "b2 b1", "c c", "d d"])
def test_another_photo_and_a_few_dim_or_warm_scenes_raise_no_flag(head, names, top):
    known, shown = (head(name, top) for name in names.split())
    assert warnings([known], scenes(shown)) == {}


@pytest.mark.parametrize("top", [None, "bald", WHITE])
@pytest.mark.parametrize("names", ["a1 a2", "b1 b2"])
def test_a_clearly_lighter_or_darker_person_is_flagged(head, names, top):
    light = [head(name, top) for name in names.split()]
    dark = head("c", top)
    for photos, shown, direction in ((light, dark, "darker"), ([dark], light[1], "lighter")):
        rows = rows_of(photos, scenes(shown))
        in_same_light = [replace(row, light=row.photo_light) for row in rows]
        assert compare(in_same_light)[0].warning[0] == f"the skin is {direction} in the clips than in the photos"
        skin = compare(rows)[0]  # The darker person's photo also has a darker background, which can pass for light.
        assert direction in (skin.warning or skin.hint)[0]


@pytest.mark.parametrize(
    ("gain", "direction"),
    [(DIM, "darker"), (WARM, "yellower"), ((1, 0.92, 1.1), "redder"), ((0.75, 0.9, 1.2), "bluer")],
)
def test_tinted_skin_in_most_clips_is_flagged_unless_a_photo_or_the_scene_has_the_tint(head, gain, direction):
    plain = head("b2")
    in_light = lit(head("b2"), gain)
    tinted = only_face(plain, in_light)
    skin = compare(rows_of([plain], [tinted, tinted, plain]))[0]
    assert direction in skin.warning[0]
    assert skin.hint is None
    assert not any(each.warning or each.hint for each in compare(rows_of([plain, plain, tinted], [tinted] * 3)))

    rows = rows_of([plain], [in_light] * 3)
    assert not any(each.warning for each in compare(rows))
    difference, action = compare(rows)[0].hint
    assert direction in difference
    assert "train" not in action
    of_earlier_release = [replace(row, light=None, photo_light=None) for row in rows]
    assert direction in compare(of_earlier_release)[0].warning[0]


@pytest.mark.parametrize("name", ["a1", "a2", "b1", "b2", "c", "d"])
def test_one_stop_less_exposure_raises_no_flag(head, name):
    parts = compare(rows_of([head(name)], [lit(head(name), 0.73)] * 3))
    assert not any(each.warning for each in parts)


@pytest.mark.parametrize("name", ["a1", "a2", "b1", "b2", "c", "d"])
@pytest.mark.parametrize(("factor", "direction"), [(0, "greyer"), (2.5, "more saturated")])
def test_grey_or_oversaturated_skin_is_flagged(head, name, factor, direction):
    plain = head(name)
    changed = in_lab(head(name), (1, factor, factor))
    for shown in (changed, only_face(plain, changed)):
        skin = compare(rows_of([plain], [shown] * 3), base_rows=rows_of([plain], [plain] * 3))[0]
        assert direction in skin.warning[0]


def test_the_background_is_read_as_neither_skin_nor_hair(head):
    image, landmarks = whole = head("a2")
    cut = image.copy()  # The head ends above the eyes and beside the nose, as if it were raised and turned.
    cut[: int(landmarks[:2, 1].min())] = cut[:, int(landmarks[1, 0]) :] = BLUE
    (skin,) = compare(rows_of([whole], [(cut, landmarks)] * 3))
    assert skin.clips == pytest.approx(skin.photos, abs=8)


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


def test_a_recipe_with_steady_light_flags_a_smaller_difference(head):
    rows = rows_of([head("a2")], [only_face(head("a2"), lit(head("a2"), 0.85))] * 3)
    assert compare(rows)[0].warning is None
    assert "darker" in colour_check.compare(recipe.load("demo").evaluation, rows)[0].warning[0]


def test_a_full_beard_is_not_taken_for_skin(head):
    image, landmarks = head("b2")
    bearded = image.copy()
    (eyes, mouth) = landmarks[[0, 3], 1]
    beard = bearded[int(eyes + 0.4 * (mouth - eyes)) :]
    beard[:] = np.random.default_rng(0).integers(0, 110, (*beard.shape[:2], 1))
    assert warnings([(bearded, landmarks)], scenes(head("b1"))) == {}


def test_a_beard_that_blurs_over_the_nose_does_not_darken_the_skin():
    landmarks = np.array([[40.0, 50], [60, 50], [50, 60], [42, 70], [58, 70]])
    sharp = np.full((100, 100, 3), (215, 150, 105), np.uint8)
    sharp[60:] = (50, 25, 20)
    blurred = sharp.copy()
    blurred[40:60] = (150, 105, 80)
    skin = compare(rows_of([(sharp, landmarks)], [(blurred, landmarks)] * 3))[0]
    assert skin.clips == pytest.approx(skin.photos)


def test_a_black_and_white_photo_has_no_hue_to_compare(head):
    image, landmarks = head("a2")
    grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)[..., None].repeat(3, axis=2)
    assert warnings([(grey, landmarks)], scenes(head("a2"))) == {}


def test_only_visible_parts_of_the_person_are_compared(head):
    image, landmarks = whole = head("a2")
    brows = int(landmarks[:2, 1].min()) - 10
    mask = np.full(image.shape[:2], 255, np.uint8)
    mask[:brows] = 0
    cropped = (image[brows:], landmarks - (0, brows))
    faceless = (image, landmarks * np.nan)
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
    run = Run(str(tmp_path))
    rows = rows_of([head("a1"), head("a2")], [head("c")])
    run.append("evaluation/ada", rows, MetricRow)
    assert run.read_parts("evaluation/ada", MetricRow) == rows
