"""Clip generation and the endpoint's sampler on the simulated GPU, in bfloat16.

`DEVICE` computes on the CPU but enforces CUDA's rules for devices and types. `folders` holds tiny random video models
by recipe name. Steering guides sampling toward a face by a face recogniser's gradient.
"""

from dataclasses import replace

import numpy as np
import pytest

from magicid import recipe as recipes
from magicid.clips.steering import Steerer, Steering
from magicid.models.backbones import load_backbone
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.locations import resolve
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import Likeness
from magicid.rewards.recogniser import Recogniser
from magicid.videos._generation.sampler import BatchSampler
from magicid.world.renderer import render_clips, sample_people
from serve.schema import VideoRequest
from tests.models.backbones.fake_faces import detector, face  # noqa: F401 (pytest finds fixtures by name)
from tests.models.backbones.random_loras import trained_lora
from tests.serve.sampler_steps import finish
from tests.simulated_gpu.device import DEVICE
from tests.simulated_gpu.inputs import LANDMARKS, MODELS_AND_STORAGE, TARGET_EMBEDDING, bfloat16_recipe
from tests.tiny_models import tiny_recipe

PROMPT, SEED = "a man", 1
FACE_BOXES = np.array([face(8, 8), face(40, 8)])


def relative_error(actual, expected):
    return float((actual.cpu() - expected.cpu()).norm() / expected.cpu().norm())


class Model:
    """A video model on the simulated GPU, with two adapters of different ranks."""

    def __init__(self, folders, name, storage_dtype):
        self.recipe = bfloat16_recipe(folders, name, storage_dtype, sampling__shift=3.0)
        self.adapters = [trained_lora(tiny_recipe(name, folders[name]), seed=rank, rank=rank)[1] for rank in (2, 4)]
        self.backbone = load_backbone(self.recipe, device=DEVICE, only_clips=True)
        self.likeness = Likeness(self.backbone, Recogniser.from_pretrained(resolve("world:identity"), DEVICE))

    def steering(self, people):
        """Return steering towards `people` faces, with a detector that always finds the same two."""
        detections = (FACE_BOXES, np.stack([LANDMARKS, LANDMARKS + np.float32([20, 0])]))
        return Steering(self.likeness, lambda frame: detections, TARGET_EMBEDDING.expand(people, -1), 0.5)


@pytest.fixture(params=MODELS_AND_STORAGE, ids=lambda param: "-".join(filter(None, param)))
def model(request, folders, detector):  # noqa: F811
    detector.faces = FACE_BOXES
    return Model(folders, *request.param)


def test_pipeline_matches_the_cpu_and_steers(model):
    backbone = model.backbone
    on_cpu = load_backbone(model.recipe, device="cpu", only_clips=True)
    for adapter in (model.adapters[1], None, model.adapters[0]):
        backbone.load_adapter(adapter)
        on_cpu.load_adapter(adapter)
        latents = backbone.sample([PROMPT], [SEED])
        assert relative_error(latents, on_cpu.sample([PROMPT], [SEED])) < 0.02
    assert backbone.encode_video(backbone.decode(latents)).isfinite().all()

    steered = backbone.sample([PROMPT], [SEED], steering=[model.steering(1)])
    assert 0.02 < relative_error(steered, latents) < 2
    two_people = backbone.sample([PROMPT], [SEED], people=model.adapters, steering=[model.steering(2)])
    assert two_people.isfinite().all()


def test_endpoint_batch_matches_the_pipeline(model):
    backbone = model.backbone
    sampling = model.recipe.sampling
    pipeline = load_backbone(model.recipe, device=DEVICE, only_clips=True)
    pipeline.load_adapter(model.adapters[0])
    expected = pipeline.sample([PROMPT], [SEED])

    sampler = BatchSampler(backbone, max_batch=4)
    loras = [LoraWeights.from_published(adapter, 8, backbone.transformer) for adapter in model.adapters]
    request = VideoRequest(PROMPT, 5, sampling.height, sampling.width, 8, 3, sampling.guidance_scale, SEED)
    sampler.admit("one person", request, loras[0])
    sampler.admit("steered", request, loras[0], steering=model.steering(1))
    sampler.admit("base model", replace(request, prompt="a woman talks"))
    sampler.admit("two people", replace(request, people=2), *loras)
    latents = finish(sampler)

    assert relative_error(latents["one person"], expected) < 0.1
    assert relative_error(latents["steered"], latents["one person"]) > 0.02
    (frames,) = sampler.decode_all([(latents["two people"], request)])
    assert frames.shape == (5, sampling.height, sampling.width, 3)


def test_steering_raises_face_similarity_with_the_trained_face_world_model():
    faces = IdentityReward.from_pretrained(resolve("world:identity"), detection_size=128)
    photo_embeddings = faces.embed(render_clips(sample_people(1, seed=3), [2], [1], [5]).frames[0][:3])
    backbone = load_backbone(recipes.load("face-world"), device=DEVICE)

    def similarity(steering):
        frames = backbone.decode(backbone.sample(["a person nods in the kitchen"], [SEED], steering=steering))[0]
        return np.nanmean(faces.embed(frames) @ photo_embeddings.T)

    assert similarity([Steerer(backbone).clip([photo_embeddings], 0.05, 1)]) > similarity([])


def test_a_steered_video_of_two_people_starts_from_a_frame(folders, detector):  # noqa: F811 -- a fixture
    detector.faces = FACE_BOXES
    model = Model(folders, "wan22-5b", "")
    backbone = model.backbone
    clip = model.recipe.sampling
    frame = np.random.default_rng(0).integers(0, 256, (clip.height, clip.width, 3), dtype=np.uint8)
    expected = backbone.sample([PROMPT], [SEED], model.adapters, [model.steering(2)], [frame])
    assert relative_error(expected[:, :, :1], backbone.encode_first_frame(frame)) < 1e-4

    sampler = BatchSampler(backbone, max_batch=1)
    loras = [
        LoraWeights.from_published(state, model.recipe.lora.alpha, backbone.transformer) for state in model.adapters
    ]
    request = VideoRequest(PROMPT, clip.frames, clip.height, clip.width, 8, clip.steps, clip.guidance_scale, SEED)
    sampler.admit("both", replace(request, people=2), *loras, steering=model.steering(2), first_frame=frame)
    assert relative_error(finish(sampler)["both"], expected) < 0.02
