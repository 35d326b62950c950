"""A replica chooses the people toward whose faces a video is steered, and reports whether the steering was applied.

Steering guides sampling by a face recogniser's gradient, toward the embeddings of a person's photos (`PHOTOS`). "ink"
and "imported" are adapters without photos. Several people who are not side by side form a blend, which is not steered.
`bench` has a real worker, whose `create_job` takes 0 for the base model, 1 for "person-0" and 2 for "person-1".
"""

from dataclasses import replace

import numpy as np
import pytest

from magicid import recipe, storage
from magicid.clips.mp4 import decode_mp4
from magicid.errors import StorageError
from magicid.laboratory.people import people as laboratory_people
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward, references_of
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from serve.parts import open_jobs
from serve.replica import deployment
from serve.replica.steering import steered_toward
from serve.schema import GenerationResult, ScaledTarget, Target, VideoRequest
from tests.serve import people
from tests.serve.calls import post
from tests.serve.endpoint import BASE
from tests.serve.fake_judge import FakeJudge, job_of
from tests.serve.worker_bench import FakeMetrics, bench, models

__all__ = ["bench", "models"]

PHOTOS = {"person-0": [[1.0, 0.0], [0.6, 0.8]], "person-1": [[0.0, 1.0]]}
RECOGNISER = "/elsewhere/auraface"


def enrol(run, *names):
    """Give the run a recipe with the steering recogniser, and these people's embeddings."""
    trained_with = recipe.load("face-world").with_overrides({"rewards.identity": "models/auraface"})
    storage.write_bytes(Run(run).path("recipe.toml"), trained_with.to_toml().encode())
    for name in names:
        Run(run).write(identity_uri(name), [Identity(name, "t", [], references=PHOTOS[name])], Identity)


class Steerer:
    """Records its calls. In each successive clip, it finds the faces of the next set of people."""

    recogniser = RECOGNISER

    def __init__(self, *faces):
        self.faces = list(faces)
        self.calls = []

    def clip(self, people, strength, seed):
        self.calls.append((people, strength, seed))
        return Steering(self.faces.pop(0))


class Steering:
    def __init__(self, faces):
        self.faces = faces
        self.moved_toward = set()

    def is_due(self, sigma):
        return sigma > 0

    def move(self, latents, clean, sigma):
        self.moved_toward |= self.faces
        return latents


@pytest.mark.parametrize(
    ("adapters", "side_by_side", "expected"),
    [
        (["person-0", "ink"], False, {0: "person-0"}),
        (["ink", "person-0"], False, {1: "person-0"}),
        (["person-1", "person-0"], True, {0: "person-1", 1: "person-0"}),
        (["person-0", "person-1"], False, "blend"),
        (["ink"], False, "no_photos"),
        (["person-0", "imported"], True, "no_photos"),
    ],
)
def test_the_people_in_the_request_are_steered_wherever_they_are_listed(tmp_path, adapters, side_by_side, expected):
    enrol(str(tmp_path), *PHOTOS)
    targets = steered_toward(str(tmp_path), job_of(*adapters, side_by_side=side_by_side), RECOGNISER)
    if isinstance(expected, str):
        assert (list(targets), targets.outcome(None)) == ([], (expected, ()))
    else:
        assert targets.embeddings == {position: PHOTOS[name] for position, name in expected.items()}


def test_an_adapter_at_strength_0_is_not_part_of_a_blend(tmp_path):
    enrol(str(tmp_path), *PHOTOS)
    job = job_of("person-0", "person-1")
    job = replace(job, request=replace(job.request, lora_scale=0.0))
    assert steered_toward(str(tmp_path), job, RECOGNISER).embeddings == {1: PHOTOS["person-1"]}


def test_embeddings_of_another_recogniser_are_not_used_and_an_outage_is_not_taken_for_that(tmp_path, monkeypatch):
    enrol(str(tmp_path), "person-0")
    assert steered_toward(str(tmp_path), job_of("person-0"), "models/antelopev2").skipped == "other_recogniser"
    (tmp_path / "recipe.toml").unlink()
    assert steered_toward(str(tmp_path), job_of("person-0"), RECOGNISER).skipped == "other_recogniser"

    def unavailable(_):
        raise StorageError("503 Slow Down", "try again")

    monkeypatch.setattr(Run, "recipe", unavailable)
    with pytest.raises(StorageError):
        steered_toward(str(tmp_path), job_of("person-0"), RECOGNISER)


def test_a_video_records_the_steering_of_the_clip_that_was_delivered(bench, monkeypatch):
    def steering_of(person, further=(), **request):
        job = bench.create_job(person, further, steps=2, **request)
        assert bench.take().result(30) == "completed"
        made = bench.job_row(job).made
        return made.steering, made.steered

    enrol(bench.run, "person-1")
    assert steering_of(2, steering=0.1) == ("unavailable", ())
    bench.restart(steerer=(steerer := Steerer({0}, set())))
    assert steering_of(2) == ("not_requested", ())
    assert steering_of(0, steering=0.1) == steering_of(1, steering=0.1) == ("no_photos", ())
    assert steering_of(1, [ScaledTarget(bench.targets[2], 1.0)], steering=0.1) == ("applied", (1,))
    assert steerer.calls == [([PHOTOS["person-1"]], 0.1, 7)]
    assert steering_of(2, steering=0.1) == ("no_face", ())

    monkeypatch.setattr(type(bench.backbone), "people", lambda self, count: None)  # This model draws no faces.
    bench.restart(steerer=(steerer := Steerer({0})))
    assert steering_of(2, steering=0.1, people=1, strangers=(0, 2)) == ("applied", (0,))
    assert steerer.calls == [([None, PHOTOS["person-1"], None], 0.1, 7)]

    bench.restart(steerer=Steerer(set(), {0}), judge=FakeJudge(0.4, 0.2))
    assert steering_of(2, steering=0.1, candidates=2) == ("no_face", ()), "the first candidate was the better one"


@pytest.mark.slow
def test_a_real_replica_reports_steering_only_if_the_clip_was_moved(tmp_path, monkeypatch):
    run = str(tmp_path / "run")
    face_world = recipe.load(people.RECIPE)
    ref = people.publish(run, "ada", 7, "t")
    faces = IdentityReward.from_pretrained(resolve(face_world.rewards.identity), detection_size=128)
    references = references_of(list(laboratory_people("test", 1)[0].photos), faces).tolist()
    Run(run).write(identity_uri("ada"), [Identity("ada", "t", [], references=references)], Identity)
    storage.write_bytes(Run(run).path("recipe.toml"), face_world.to_toml().encode())
    monkeypatch.setattr(deployment, "worker_name", lambda: "replica")  # these need Ray
    monkeypatch.setattr(deployment, "assigned_device", lambda: "cpu")
    monkeypatch.setattr("serve.replica.metrics.EngineMetrics", FakeMetrics)
    monkeypatch.setattr(deployment.logs, "set_up", lambda _: None)
    replica = deployment.EngineReplica({"adapters": run, "data": str(tmp_path / "data"), "threads": 0})
    jobs = open_jobs(replica.settings)

    def generate(steps, steering):
        request = VideoRequest("a person nods in the kitchen", 13, 48, 48, 8, steps, 2.5, 1, steering=steering)
        job, _ = jobs.create("t", Target("m", "ada", ref.version), request, request_id="r", dedupe_key="k", dedupe_s=0)
        assert replica.worker.claim_next_job().result(120) == "completed"
        job = jobs.get(job.id, "t")
        return job.made.steering, decode_mp4(storage.read_bytes(f"{replica.settings.clips_location}/{job.video_uri}"))[
            0
        ]

    try:
        for steps, expected in ((4, "applied"), (1, "no_face")):  # one step leaves no noise level at which to steer
            (status, frames) = generate(steps, 0.3)
            (_, unsteered) = generate(steps, 0.0)
            assert (status, np.array_equal(frames, unsteered)) == (expected, expected != "applied")
    finally:
        replica.worker.stop()


def test_a_video_whose_people_cannot_be_read_keeps_no_adapter_in_memory(bench):
    storage.write_bytes(Run(bench.run).path(identity_uri("person-0")), b"damaged")
    bench.restart(steerer=Steerer())
    job = bench.create_job(1, steering=0.1)
    assert bench.take().result(30) == "storage_failed"
    with pytest.raises(ValueError, match="not in use"):
        bench.worker.cache.release(str(job.target.location))


def test_the_response_reports_the_steering_that_was_applied(endpoint, client):
    def steering(video):
        return [video[field] for field in ("steering", "steering_requested", "steering_status", "steered_toward")]

    for made, expected in (
        (GenerationResult(7, 1, (), "applied", (0,)), [0.3, 0.3, "applied", [f"ada@{endpoint.ada.version}"]]),
        (GenerationResult(7, 1, (), "no_face"), [0.0, 0.3, "no_face", []]),
        (GenerationResult(7, 1, ()), [0.3, 0.3, None, []]),  # as an earlier version stored it
    ):
        queued = post(client, model=f"{BASE}:ada", steering=0.3)
        assert steering(queued) == [0.3, 0.3, None, []]
        endpoint.finish(endpoint.claim(), made)
        assert steering(client.get(f"/v1/videos/{queued['id']}").json()) == expected
