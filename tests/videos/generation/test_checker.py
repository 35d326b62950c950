"""Video requests are validated, tied to adapter versions and given a cost estimate without loading a model.

`run` has adapters of the woman cleo, the man dan, and "ink", which has no photos. A clip has 48x48 pixels per person in
it. In a list of people, None is a stranger: a person without an adapter. Each `{class_word}` becomes the next person's
noun.
"""

import pickle
import shutil
from dataclasses import replace

import pytest

from magicid import adapters, recipe
from magicid.errors import AdapterError, IdentityError
from magicid.operations.planning._video_cost import gpu_hours
from magicid.people.privacy import consent
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.request import InvalidRequest, VideoRequest
from tests.serve import people

PROMPT = "a {class_word} nods"


def test_cell_texts_become_a_complete_request(run):
    options = {"seed": "7", "seconds": "1", "candidates": "3", "require_verified": "TRUE", "fps": 8.0}
    video = RequestChecker(run.location, run.recipe()).check(["DAN", None, "cleo@latest"], "{class_word} " * 3, options)
    request = video.request
    assert request.prompt.split() == ["man", "person", "woman"]
    assert (request.seed, request.frames, request.candidates, request.require_verified) == (7, 9, 3, True)
    assert (request.people, request.strangers, request.size) == (2, (1,), "144x48")
    assert [adapter.identity_id for adapter in video.adapters] == ["dan", "cleo"]
    assert replace(video, request=replace(request, cost=0)).to_json() == video.to_json()


def test_a_bad_request_names_its_field(run):
    checker = RequestChecker(run.location, run.recipe())
    bad_options = {"seed": -1, "size": "big", "seconds": "99", "num_frames": 6, "quality": "fast", "candidates": 9}
    for field, *request in (
        *((field, ["cleo"], PROMPT, {field: value}) for field, value in bad_options.items()),
        *(("people", names, PROMPT, {}) for names in ([], [None], ["dan", "DAN@latest"], ["dan", None, None, None])),
        *(("prompt", ["cleo"], prompt, {}) for prompt in (" ", "nods " * 100, "x" * 4001, "nods <lora:ink>")),
        ("require_verified", ["ink"], PROMPT, {"require_verified": True}),
    ):
        with pytest.raises(InvalidRequest, match=f"^{field}") as caught:
            checker.check(*request)
        assert pickle.loads(pickle.dumps(caught.value)).field == field


def test_each_name_is_looked_up_once(run):
    consent.withdraw(run.location, "dan")
    people.publish(run.location, "other", seed=1, owner="team-a", base="c" * 64)
    errors = dict.fromkeys(("zoe", "../cleo", "cleo@nothing", "other"), AdapterError) | {"dan": IdentityError}
    version = adapters.look_up_version(run.location, "cleo").version
    checker = RequestChecker(run.location, run.recipe())
    checker.preload(["cleo", *errors])
    shutil.rmtree(run.location)
    assert checker.check(["cleo"], PROMPT, {}).adapters[0].version == version
    for name, error in errors.items():
        with pytest.raises(error):
            checker.check([name], PROMPT, {})


def test_the_estimate_follows_each_request_s_options():
    wan = recipe.load("wan-480p")
    request = VideoRequest("", frames=61, height=480, width=832, fps=16, steps=50, guidance_scale=5, seed=0)
    # The two estimates are for one clip per request, and for all the clips that `candidates` allows.
    hours, _ = gpu_hours(wan, [request])
    assert gpu_hours(wan, [request, replace(request, candidates=4)]) == pytest.approx((2 * hours, 5 * hours))
    for cheaper in ({"frames": 29}, {"width": 416}, {"steps": 25}, {"guidance_scale": 1}, {"quality": "fast"}):
        assert 0 < gpu_hours(wan, [replace(request, **cheaper)])[0] < 0.6 * hours
