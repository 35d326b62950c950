"""The API gives the report's verdict, without the operator's details, and never rejects a video because of it.

A verdict says whether a person's adapter is ready for use, judged by its evaluation clips. In `bench`, ada is ready,
bruno's skin is too dark in his clips, only 8 of chidi's 12 clips pass face verification, and eve's training failed. The
tenant `bench.b` owns bruno, `bench.a` owns the others, and `bench.root` is an admin. `hold_version` adds a newer
version that is not served because it did worse.
"""

from __future__ import annotations

import re
from types import SimpleNamespace

import pytest

from magicid import adapters, recipe, storage
from magicid.evaluation.report import reading
from magicid.evaluation.verdict import PROBLEM_STATES, Assessor, Hint, Problem, Verdict
from magicid.method._warnings import adapter_warnings
from magicid.operations import status, status_view
from serve.api.people.tenant_advice import for_tenant
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.verdict_people import STATES, hold_version, store_people


@pytest.fixture
def bench(tmp_path):
    store_people(created := Bench(tmp_path))
    return created


def verdict(client, name):
    return client.get(f"/v1/models/{BASE}:{name}/verdict")


def test_the_api_gives_the_reports_verdict_and_accepts_videos_of_everyone(bench):
    assert {row.identity_id: row.state.code for row in reading.read(bench.run, 0).readiness} == STATES
    assert {name: ok(verdict(bench.root, name))["state"] for name in STATES} == STATES
    chidi = ok(verdict(bench.a, "chidi"))
    assert (chidi["verified"], chidi["clips"], chidi["problems"][0]["code"]) == (8, 12, "few_verified")
    for name in STATES:
        assert bench.root.post("/v1/videos", json={"model": f"{BASE}:{name}", "prompt": "a person nods"}).is_success


def test_a_tenant_gets_no_advice_that_only_the_operator_can_follow(bench):
    (colour,), (share,) = (ok(verdict(*asked))["problems"] for asked in ((bench.b, "bruno"), (bench.a, "chidi")))
    assert colour["message"] == "the skin is darker in the clips than in the photos"
    others = [Problem(code, "", "lower hpo.steps") for code in PROBLEM_STATES if code != share["code"]]
    for action in (
        colour["action"],
        share["action"],
        *(for_tenant(each, can_train=True, is_held=False)[1] for each in others),
    ):
        assert not re.search(r"\w\.\w|`", action)


def test_a_tenant_is_not_sent_to_a_worse_version(bench):
    hold_version(bench, "ada")
    problem = ok(verdict(bench.a, "ada"))["problems"][0]
    assert "did worse" in problem["message"]
    assert problem["action"] == "keep using the current version"


def test_only_a_key_that_can_train_the_person_is_advised_to(bench):
    person = bench.create(bench.a)
    bench.record(person, state="failed", adapter=publish(bench.run.location, person, "team-a").version)
    bench.endpoint.tenants.grant("team-b", person)
    asked = ((bench.a, "42"), (bench.b, person), (bench.a, "eve"))
    actions = [ok(verdict(*each))["problems"][0]["action"] for each in asked]
    assert actions == ["train again", *["ask the operator to train again"] * 2]


def test_each_warning_of_the_job_gets_plain_words_and_its_own_advice():
    scores = SimpleNamespace(likeness=-1, motion_kept=0.1, prompt_kept=0.1)
    settings = recipe.load(BASE)
    warnings = adapter_warnings(settings, scores, sft_fallback="HPO lost") | adapter_warnings(settings, None)
    reworded = [Problem("training_warning", "does not resemble", "", cause=code) for code in warnings]
    advice = dict(for_tenant(problem, can_train=True, is_held=False) for problem in reworded)
    assert ["photos" in action for action in advice.values()] == [False, True, False, True, False]
    assert not re.search("SFT|HPO|reward|adapter|published", str(advice))


@pytest.mark.parametrize(
    ("stored", "cause"),
    [
        ("keeps only 10% of the base model's motion", "lost_motion"),
        ("keeps only 10% of the base model's prompt reward", "lost_prompt"),
        ("the adapter does not resemble the person", "low_likeness"),
        ("the likeness could not be measured", "likeness_not_measured"),
        ("the SFT adapter was published", "sft_fallback"),
    ],
)
def test_a_warning_of_an_earlier_release_is_recognised_by_its_wording(stored, cause):
    earlier = for_tenant(Problem("training_warning", stored, ""), can_train=True, is_held=False)
    assert earlier == for_tenant(Problem("training_warning", "", "", cause), can_train=True, is_held=False)


@pytest.mark.parametrize("part", ["skin", "hair"])
def test_a_colour_that_hpo_changed_is_not_blamed_on_the_photos(part):
    message, action = for_tenant(Problem(f"{part}_colour", "", "", "hpo_colour"), can_train=True, is_held=False)
    assert f"the training changed the colour of the {part}" in message
    assert "photos" not in action


def test_hints_reach_the_tenant_and_the_status(bench, monkeypatch):
    hinted = Verdict("ada", [], hints=[Hint("skin_light", "darker", "look")])
    monkeypatch.setattr(Assessor, "assess", lambda *_: hinted)
    assert ok(verdict(bench.a, "ada"))["hints"] == [{"code": "skin_light", "message": "darker", "action": "look"}]
    assert status.to_json(status.read(bench.run))["verdicts"][0]["hints"][0]["code"] == "skin_light"
    assert [str(cell) for cell in status_view.render_verdicts([hinted]).columns[-1].cells] == ["hint: darker"]


def test_each_version_has_its_own_verdict(bench):
    trained = bench.endpoint.ada.version
    added = publish(bench.run.location, "ada", "team-a", 2).version
    names = ["ada", f"ada@{trained}", f"ada@{added}"]
    assert [ok(verdict(bench.a, name))["state"] for name in names] == ["flagged", "ready", "not_measured"]
    adapters.set_alias(bench.run.location, "ada", "prod", trained)
    assert ok(verdict(bench.a, "ada"))["state"] == "ready"


def test_a_tenant_sees_neither_other_tenants_nor_the_runs_files(bench):
    assert verdict(bench.a, "bruno").status_code == verdict(bench.a, "nobody").status_code == 404
    assert bench.a.get(f"/v1/models/{BASE}/verdict").status_code == 400
    own = publish(bench.run.location, "bruno", "team-a", 2).version
    assert ok(verdict(bench.a, "bruno"))["version"] == own
    storage.write_bytes(bench.run.path("evaluation/ada/broken.parquet"), b"broken")
    for name, code in (("ada", "unreadable"), ("eve", "training_failed")):
        response = verdict(bench.a, name)
        assert ok(response)["problems"][0]["code"] == code
        assert bench.run.location not in response.text
