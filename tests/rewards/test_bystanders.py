"""Clips made of real photographs, with bystanders and exits, scored by real face models.

Rewards, training, evaluation and serving must use the right person's face. The definition "person" finds it by its
similarity to their photos (likeness), and the paper's definition "frame" takes the largest face. The photos a1 and a2
show the person, b1 and b2 a second one, and c a third. 0.363 is the SFace recogniser's threshold for the same person.
"""

import functools
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from magicid import recipe
from magicid.clips.steering import Steering
from magicid.evaluation.head_colours import PhotoColours
from magicid.evaluation.metrics import Sample
from magicid.evaluation.metrics.faces import FaceMetrics
from magicid.evaluation.metrics.pose import LandmarkPose
from magicid.method.rounds import training_data
from magicid.method.selection import with_faces, with_identity_reward
from magicid.models.face_detector import FaceDetector
from magicid.rewards.duplicates import duplicate_faces
from magicid.rewards.identity import IdentityReward, references_of
from magicid.rewards.likeness import person_of
from magicid.rewards.recogniser import Recogniser
from magicid.rewards.scoring import with_embeddings
from magicid.schema import TRAINED_CLIP, Identity, ScoredClip
from magicid.videos._generation.likeness import Judge
from tests.real_faces import identity_folder, photo

FPS = 2
PLACE = 260  # The width of each of a frame's three places, in pixels.
# A frame is named by the photos in its places. The person is a2, and b1 and c are larger.
FACE_WIDTHS = {"a1": 100, "a2": 90, "b1": 105, "c": 120}
ALONE = "a2 - -"
TOGETHER = "a2 b1 -"
STRANGER = "- b1 -"
EMPTY = "- - -"


class Studio:
    """Builds clips and scores them. The models process each distinct frame only once."""

    def __init__(self, folder):
        self.folder = folder
        self.model = IdentityReward.from_pretrained(folder, threads=1)
        self.references = references_of([photo("a1")], self.model)
        self.frame = functools.cache(self._frame)
        self._found = {}

    def _frame(self, names):
        frame = np.full((360, 3 * PLACE, 3), 110, np.uint8)
        for place, name in enumerate(names.split()):
            if name != "-":
                x1, y1, x2, y2 = self.detect(photo(name))[0].box
                centre = np.array([x1 + x2, y1 + y2]) / 2
                box = np.concatenate([centre - (x2 - x1), centre + (x2 - x1)])
                crop = Image.fromarray(photo(name)).crop(tuple(box.tolist()))
                side = 2 * FACE_WIDTHS[name]
                frame[60 : 60 + side, place * PLACE : place * PLACE + side] = crop.resize((side, side))
        return frame

    def frames(self, *names):
        return np.stack([self.frame(name) for name in names])

    def detect(self, image):
        key = image.tobytes()
        if key not in self._found:
            self._found[key] = self.model.detect(image)
        return self._found[key]

    def detect_all(self, frames, limit):
        return [self.detect(frame)[:limit] for frame in frames]

    def clip(self, name, names, motion=1.0, **columns):
        clip = ScoredClip(
            name,
            TRAINED_CLIP,
            "ada",
            "sft",
            "p",
            "a person at a market",
            0,
            latents_uri=name,
            text_uri="text",
            still_uri=f"{name}.still",
            motion_reward=motion,
            semantics_reward=5 + motion,
            **columns,
        )
        return with_identity_reward([with_embeddings(clip, self.frames(*names), self, FPS)], self.references)[0]


@pytest.fixture(scope="module")
def studio(tmp_path_factory):
    return Studio(identity_folder(tmp_path_factory.mktemp("faces")))


def places(landmarks):
    """Return the place in which each frame's face is, or None."""
    return [None if face is None or np.isnan(face).any() else int(np.ravel(face)[0] // PLACE) for face in landmarks]


def test_the_reward_and_the_loss_ignore_a_larger_stranger(studio):
    alone = studio.clip("alone", [ALONE] * 6)
    together = studio.clip("together", [TOGETHER, TOGETHER, STRANGER, STRANGER, TOGETHER, TOGETHER])
    assert together.identity_reward == pytest.approx(alone.identity_reward, abs=0.03)
    assert alone.identity_reward > 0.5
    assert places(with_faces([together])[0].landmarks) == [0, 0, None, None, 0, 0]


def test_the_papers_definition_takes_the_largest_face(studio):
    together = studio.clip("together", [TOGETHER] * 2, definition="frame")
    assert together.identity_reward < 0.2
    assert together.other_embeddings is None
    assert places(with_faces([together])[0].landmarks) == [1, 1]


def test_a_shared_clip_is_matched_for_each_person(studio):
    for_ada = studio.clip("shared", [TOGETHER] * 2)
    (for_other,) = with_identity_reward([for_ada], [studio.detect(photo("b2"))[0].embedding])
    assert (places(for_ada.person_landmarks), places(for_other.person_landmarks)) == ([0, 0], [1, 1])


def test_a_poor_likeness_is_trained_on_if_it_is_the_only_face(studio):
    assert places(with_faces([studio.clip("weak", [STRANGER] * 3)])[0].landmarks) == [1, 1, 1]


def test_only_clips_that_keep_the_person_win(studio):
    clips = [
        studio.clip("stays", [ALONE] * 8, motion=2),
        studio.clip("turns away", [TOGETHER] * 3 + [STRANGER] * 2 + [TOGETHER] * 3, motion=2),
        studio.clip("looks unlike", [STRANGER] * 8, motion=0),
        studio.clip("leaves", [ALONE] * 4 + [EMPTY] * 4, motion=4),
        studio.clip("leaves a stranger", [TOGETHER] * 4 + [STRANGER] * 4, motion=4),
        studio.clip("is replaced", [ALONE] * 4 + ["b1 - -"] * 4, motion=4),
    ]
    assert all(clip.identity_reward < 0.7 * clips[0].identity_reward for clip in clips[3:])
    person = Identity("ada", "", [], references=studio.references.tolist())
    data = training_data(recipe.load("wan22-5b"), person, clips)
    assert {(pair.winner_id, pair.loser_id) for pair in data.selection.pairs} == {
        (winner, loser) for winner in ("stays", "turns away") for loser in ("looks unlike", f"{winner}-still")
    }
    replaced = next(clip for clip in data.faces if clip.clip_id == "is replaced")
    assert places(replaced.landmarks) == [0] * 4 + [None] * 4


def test_the_stored_face_boxes_start_with_the_persons(studio):
    frames = studio.frames(TOGETHER, TOGETHER, STRANGER, EMPTY)
    sample = Sample(frames, FPS, references=studio.references, photo_colours=PhotoColours({}, {}))
    (person, stranger), _, after_leaving, nobody = FaceMetrics(studio).measure([sample])[0]["face_boxes"]
    assert 0 < person[0] < person[2] < 1 / 3 < stranger[0] < stranger[2] < 1
    assert (after_leaving, nobody) == ([[], pytest.approx(stranger, abs=0.01)], [[]])


def test_evaluation_and_the_endpoint_verify_the_person_only_if_they_stay(studio):
    def rated(frames, model, definition):
        sample = Sample(frames, FPS, references=studio.references)
        (columns,) = FaceMetrics(model, definition=definition).measure([sample])
        judge = Judge(model, 0.363, "", definition, FPS)
        judge._photos = lambda target: studio.references
        job = SimpleNamespace(adapters=[SimpleNamespace(target=None)], request=SimpleNamespace(people=0, source=None))
        (likeness,) = judge.rate(job, frames)
        assert likeness.likeness == round(columns["face_sim"], 3)
        assert likeness.verified == (columns["face_sim"] >= 0.363)
        return columns["face_sim"] >= 0.363, columns["face_detect_rate"]

    assert rated(studio.frames(TOGETHER), studio.model, "person") == (True, 1)
    assert rated(studio.frames(TOGETHER), studio.model, "frame") == (False, 1)
    assert rated(studio.frames(TOGETHER, STRANGER, STRANGER, STRANGER), studio, "person") == (False, 0.25)


@pytest.mark.parametrize(("definition", "strangers"), [("person", ()), ("person", (1,)), ("frame", (1,))])
def test_the_endpoint_reports_a_face_that_appears_twice_at_the_same_time(studio, definition, strangers):
    judge = Judge(studio, 0.363, "", definition, FPS)
    judge._photos = lambda target: studio.references
    request = SimpleNamespace(people=len(strangers), strangers=strangers, source=None)
    job = SimpleNamespace(adapters=[SimpleNamespace(target=None)], request=request)
    for names, is_duplicate in (
        (["a2 b1 c"], False),
        (["a2 a1 c"], True),
        (["a2 b1 b1"], False),
        ([ALONE, "- a2 -"], False),
        ([TOGETHER] * 15 + ["a2 a2 -"], False),
        ([TOGETHER] * 14 + ["a2 a2 -"] * 2, True),
    ):
        (rating,) = judge.rate(job, studio.frames(*names))
        assert (rating.verified, rating.duplicate_face) == (True, is_duplicate), names


def test_two_named_people_who_look_alike_are_not_copies(studio):
    twins = [studio.detect(photo(name))[0].embedding[None] for name in ("a1", "a2")]
    assert duplicate_faces([studio.detect(studio.frame("a2 a1 c"))], twins, 0.363) == [False, False]
    assert duplicate_faces([studio.detect(studio.frame("a2 a2 -"))], twins, 0.363) == [False, True]


def test_two_people_are_evaluated_beside_a_bystander(studio):
    further = [studio.detect(photo("b2"))[0].embedding[None]]
    pair = Sample(studio.frames(TOGETHER), FPS, references=studio.references, further=further)
    without, beside = FaceMetrics(studio).measure([pair, replace(pair, frames=studio.frames("a2 b1 c"))])
    assert beside["face_sim"] == pytest.approx(without["face_sim"], abs=0.03)
    assert beside["face_sim"] > 0.363


def test_the_head_pose_is_the_persons(studio):
    poses = LandmarkPose(studio).clip_poses(studio.frames(TOGETHER, STRANGER), studio.references)
    assert poses[0, 0] * np.exp(poses[0, 5]) < PLACE
    assert np.isnan(poses[1]).all()


def test_steering_leaves_bystanders_alone(studio):
    """Steering guides a face toward a person during sampling. `strangers` are the positions of unnamed people."""
    recogniser = Recogniser(studio.model.recogniser)
    find = FaceDetector.from_pretrained(studio.folder).boxes

    def steered(names, people, definition="person", strangers=()):
        autoencoder = SimpleNamespace(decode=lambda clean: [studio.frames(*names)], device="cpu")
        likeness = SimpleNamespace(autoencoder=autoencoder, recogniser=recogniser)
        known = torch.stack([person_of([studio.detect(photo(name))[0].embedding]) for name in people])
        return [places(track) for track in Steering(likeness, find, known, 0.1, 0, definition, strangers)._faces(None)]

    assert steered([TOGETHER, STRANGER], ["a1"]) == [[0, None]]
    assert steered([ALONE, STRANGER], ["a1"]) == [[0, None]]
    assert steered([TOGETHER], ["a1"], "frame") == [[1]]
    assert steered(["c a2 b1"], ["a1", "b2"]) == [[1], [2]]
    assert steered([TOGETHER], ["a1"], strangers=[0]) == [[1]], "the place decides, even if the stranger matches better"
    assert steered(["c a2 b1"], ["a1", "b2"], strangers=[1]) == [[0], [2]]
    assert steered([STRANGER], ["a1"], strangers=[1]) == [[None]]
