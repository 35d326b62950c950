"""Tests `check_identity`, which validates a person's photos and stores the usable ones with their face embeddings.

`photo((angle, size), ...)` builds an image in which the fake `PictureReader` finds one face per pair, with that size in
pixels and the embedding (cos, sin). Close angles thus show one person. `check` saves the photos as `in/<index>.png` and
checks them as ada's. `RECIPE` requires three photos with faces of at least 20 pixels.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from magicid import recipe as recipes
from magicid.errors import IdentityError, StorageError
from magicid.models.locations import resolve
from magicid.people.identities import ManifestRow, check_identity, read_manifest
from magicid.people.images import photo_choice
from magicid.people.images.photos import decode_photo
from magicid.storage import file_size
from tests.people.photo_check import EXAMPLES, RECIPE, Face, PictureReader, check, photo


def test_good_photos_become_references_and_normalised_copies(tmp_path: Path) -> None:
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    person = check(tmp_path, photos, class_word="woman", consent="form-1", priority=3, overrides={"hpo.beta": "9"})
    assert person.photos == [f"identities/ada/photo-{n}.png" for n in (1, 2, 3)]
    for uri, data in zip(person.photos, photos):
        copy = (tmp_path / "run" / uri).read_bytes()
        limits = RECIPE.identities
        assert np.array_equal(decode_photo(copy, "copy", limits), decode_photo(data, "in", limits))
    angles = np.deg2rad([0, 10, 20])
    np.testing.assert_allclose(person.references, np.stack([np.cos(angles), np.sin(angles)], -1), atol=1e-6)
    assert person.metric_references == person.references
    assert (person.identity_id, person.owner, person.class_word, person.consent) == ("ada", "owner", "woman", "form-1")
    assert (person.priority, person.overrides, person.warnings) == (3, {"hpo.beta": "9"}, [])


def test_captions_stay_with_their_photos(tmp_path: Path) -> None:
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10)] + [photo(seed=7), photo((20, 25), seed=20)]
    captions = ["a {class_word} in the snow", "", "nobody is there", "a woman on the beach"]
    person = check(tmp_path, photos, class_word="man", captions=captions)
    assert person.captions == ["a {class_word} in the snow", "", "a woman on the beach"]
    no_face, no_name = person.warnings
    assert "in/2.png shows no face" in no_face
    assert 'the caption of in/3.png does not say "man"' in no_name


@pytest.mark.parametrize(("correct", "stored"), [(True, "a {class_word} at home"), (False, "a [person] at home")])
def test_captions_are_corrected_only_if_the_recipe_says_so(tmp_path: Path, correct: bool, stored: str) -> None:
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    settings = RECIPE.with_overrides({"identities.correct_captions": correct})
    person = check(tmp_path, photos, settings, captions=["a [person] at home"] * 3)
    assert person.captions == [stored] * 3
    assert person.warnings[0].startswith("the caption of in/0.png (also in/1.png, in/2.png) has a template's brackets")


def test_a_truncated_caption_causes_a_warning_that_omits_its_text(tmp_path: Path) -> None:
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    captions = ["a {class_word} " + "in the snow" + " in the snow" * 4, "a {class_word}" + " in the snow" * 6, ""]
    person = check(tmp_path, photos, captions=captions)
    assert len(person.photos) == 3
    (warning,) = person.warnings
    assert warning.endswith("in/1.png has 20 tokens, of which the video model reads the first 19")
    elsewhere = RECIPE.with_overrides({"backbone.path": str(tmp_path / "not there")})
    (tmp_path / "again").mkdir()
    assert check(tmp_path / "again", photos, elsewhere, captions=captions).warnings == []


@pytest.mark.parametrize(("face", "head"), [(25, "the head is whole"), (100, "including part of the head")])
def test_a_cropped_photo_causes_a_warning(tmp_path: Path, face: int, head: str) -> None:
    photos = [photo((angle, face), seed=angle, height=120) for angle in (0, 10, 20)]
    person = check(tmp_path, photos)
    assert person.warnings == [
        f"in/{n}.png (40x120) does not fit a clip: 67% of it is cropped, {head}" for n in range(3)
    ]


def test_each_bad_photo_is_skipped_with_a_warning(tmp_path: Path) -> None:
    good = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    bad = [
        b"",
        b"a text",
        good[0][:200],
        photo(seed=7),
        photo((0, 25), (90, 25), seed=8),
        photo((0, 12), seed=9),
        good[1],
    ]
    person = check(tmp_path, good + bad)
    assert len(person.photos) == len(person.references) == 3
    expected = [
        "in/3.png is empty",
        "in/4.png is text, not an image",
        "in/5.png is truncated or corrupt",
        "in/6.png shows no face",
        "in/7.png shows 2 faces",
        "in/8.png shows a face of 12 px, 20 are needed",
        "in/9.png is the same picture as in/1.png",
    ]
    assert len(person.warnings) == len(expected)
    for warning, start in zip(person.warnings, expected):
        assert warning.startswith(start)


class FailingReader(PictureReader):
    """Raises an error for photos whose first face has the given angle."""

    def __init__(self, angle: int) -> None:
        self.angle = angle

    def detect(self, image_HWC: np.ndarray) -> list[Face]:
        if image_HWC[0, 0, 0] == self.angle:
            raise RuntimeError("bad kernel")
        return super().detect(image_HWC)


def test_a_recogniser_failure_skips_only_that_photo(tmp_path: Path) -> None:
    locations = []
    for angle in (0, 10, 20, 30):
        (tmp_path / f"{angle}.png").write_bytes(photo((angle, 25), seed=angle))
        locations.append(str(tmp_path / f"{angle}.png"))
    row = ManifestRow("ada", locations)
    person = check_identity(row, RECIPE, FailingReader(10), FailingReader(30), str(tmp_path / "run"))
    assert len(person.photos) == len(person.references) == 3
    assert len(person.metric_references) == 2
    folder = tmp_path.name
    assert person.warnings == [
        f"{folder}/10.png cannot be checked: RuntimeError: bad kernel",
        f"{folder}/30.png cannot be read by the evaluation's recogniser: RuntimeError: bad kernel",
    ]


def test_a_small_face_in_the_background_does_not_count(tmp_path: Path) -> None:
    person = check(tmp_path, [photo((angle, 25), (200, 10), seed=angle) for angle in (0, 10, 20)])
    assert person.warnings == []


def test_an_outlier_is_skipped(tmp_path: Path) -> None:
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 120, 20)]
    person = check(tmp_path, photos)
    assert len(person.photos) == 3
    mean = np.cos(np.deg2rad([120, 110, 100])).mean()
    assert person.warnings == [f"in/2.png does not look like the same person as the others (similarity {mean:.2f})"]
    np.testing.assert_allclose(np.array(person.references)[:, 0], np.cos(np.deg2rad([0, 10, 20])), atol=1e-6)


def test_the_error_for_too_few_photos_lists_every_reason(tmp_path: Path) -> None:
    with pytest.raises(IdentityError) as caught:
        check(tmp_path, [photo((0, 25)), b"", photo(seed=1)])
    problem = caught.value.problem
    assert "ada has 1 usable photos, 3 are needed" in problem
    assert "in/1.png is empty" in problem
    assert "in/2.png shows no face" in problem
    assert not (tmp_path / "run").exists()


def test_a_missing_photo_is_named(tmp_path: Path) -> None:
    row = ManifestRow("ada", [str(tmp_path / "absent.png"), "nosuchscheme://x/1.png"])
    with pytest.raises(IdentityError, match=r"absent\.png.*nosuchscheme"):
        check_identity(row, RECIPE, PictureReader(), None, str(tmp_path))


def test_errors_do_not_leak_the_secrets_of_a_signed_url(tmp_path: Path) -> None:
    row = ManifestRow("ada", ["nosuch://key:pass@h.example/1.png?X-Amz-Signature=5ec2e7/2"])
    with pytest.raises(IdentityError, match=r"nosuch://h\.example/1\.png") as raised:
        check_identity(row, RECIPE, PictureReader(), None, str(tmp_path))
    assert "5ec2e7" not in str(raised.value)
    assert "pass" not in str(raised.value)


def test_a_storage_outage_raises_instead_of_skipping_the_photo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unavailable(location: str) -> int:
        raise StorageError(f"cannot read {location}", "wait") from ConnectionResetError()

    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    monkeypatch.setattr(
        photo_choice, "file_size", lambda name: (unavailable if name.endswith("3.png") else file_size)(name)
    )
    with pytest.raises(StorageError):
        check(tmp_path, [*photos, photo((30, 25), seed=30)])
    assert not (tmp_path / "run").exists()


def test_photos_beyond_max_photos_are_skipped(tmp_path: Path) -> None:
    settings = RECIPE.with_overrides({"identities.max_photos": 3})
    person = check(tmp_path, [photo((angle, 25), seed=angle) for angle in range(5)], settings)
    assert len(person.photos) == 3
    assert [w.split(" is skipped")[0] for w in person.warnings] == ["in/3.png", "in/4.png"]


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [({"hpo.bta": "5"}, "hpo.bta"), ({"hpo.beta": "-1"}, "hpo.beta"), ({"backbone.path": "x"}, "cannot override")],
)
def test_an_invalid_override_names_the_identity_and_the_key(
    tmp_path: Path, overrides: dict[str, str], problem: str
) -> None:
    with pytest.raises(IdentityError, match=f"ada: .*{problem}"):
        check(tmp_path, [photo((0, 25))], overrides=overrides)


def test_an_override_that_needs_a_reward_model_the_run_lacks_is_refused(tmp_path: Path) -> None:
    settings = RECIPE.with_overrides({"selection.rewards": "id+dy"})
    with pytest.raises(IdentityError, match="need the reward semantics, which the run does not have"):
        check(tmp_path, [photo((0, 25))], recipe=settings, overrides={"selection.rewards": "all"})


def test_a_huge_file_is_refused_before_it_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(_: str) -> bytes:
        raise AssertionError("the file was read")

    monkeypatch.setattr("magicid.people.images.photo_choice.read_bytes", read)
    path = tmp_path / "huge.png"
    with path.open("wb") as file:
        file.truncate(300_000_000)  # a sparse file
    with pytest.raises(IdentityError, match=r"huge\.png has 300\.0 MB, more than 200"):
        check_identity(ManifestRow("ada", [str(path)]), RECIPE, PictureReader(), None, str(tmp_path))


def test_the_example_people_pass_the_face_worlds_own_recogniser(tmp_path: Path) -> None:
    from magicid.rewards.identity import IdentityReward

    settings = recipes.load("face-world")
    faces, metric_faces = (
        IdentityReward.from_pretrained(resolve(folder), detection_size=settings.rewards.detection_size)
        for folder in (settings.rewards.identity, settings.evaluation.identity)
    )
    rows, rejected = read_manifest(str(EXAMPLES))
    assert rejected == []
    people = [check_identity(row, settings, faces, metric_faces, str(tmp_path)) for row in rows]
    assert [len(person.photos) for person in people] == [len(row.photos) for row in rows]
    assert all(person.warnings == [] for person in people)
    assert all(len(person.metric_references) == len(person.photos) for person in people)

    stranger = ManifestRow("mixed", [*rows[0].photos, rows[1].photos[0]])
    mixed = check_identity(stranger, settings, faces, None, str(tmp_path))
    assert len(mixed.photos) == len(rows[0].photos)
    assert rows[1].photos[0].rsplit("/", 1)[-1] in mixed.warnings[0]


# ---- consent -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("consent", [None, "", "  "])
def test_a_person_without_a_consent_reference_is_refused_before_a_photo_is_read(
    tmp_path: Path, consent: str | None
) -> None:
    settings = RECIPE.with_overrides({"identities.require_consent": True})
    row = ManifestRow("ada", [str(tmp_path / "absent.png")], consent=consent)
    with pytest.raises(IdentityError, match=r"^ada has no consent reference — name the person's consent") as caught:
        check_identity(row, settings, PictureReader(), None, str(tmp_path / "run"))
    assert "absent" not in str(caught.value)
    assert not (tmp_path / "run").exists()


def test_a_consent_reference_passes_and_overrides_cannot_disable_the_requirement(tmp_path: Path) -> None:
    settings = RECIPE.with_overrides({"identities.require_consent": True})
    photos = [photo((angle, 25), seed=angle) for angle in (0, 10, 20)]
    assert check(tmp_path, photos, settings, consent="form-17").consent == "form-17"
    row = ManifestRow("eve", [], overrides={"identities.require_consent": "false"})
    with pytest.raises(IdentityError, match="cannot override"):
        check_identity(row, settings, PictureReader(), None, str(tmp_path / "run"))


@pytest.mark.parametrize("name", recipes.shipped())
def test_only_the_face_worlds_recipes_require_no_consent(name: str) -> None:
    assert recipes.load(name).identities.require_consent is (name not in ("demo", "face-world"))
