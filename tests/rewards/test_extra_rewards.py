"""A reward from another package, from the recipe to the report. tests/head/test_extra_reward.py runs a job.

A reward scores clips, and the scores choose winner-loser pairs and checkpoints for preference training (HPO).
`Brightness` returns the mean pixel value for the prompt "p", fails for other prompts, and overwrites its input. Its
score may fall by 0.1 before a checkpoint is rejected. `Aesthetics` also declares a model of 16 GiB and 3 CPUs.

Clips come from a photo (V_id), the base model (V_s) or ann's adapter (V_t). P_id pairs are chosen by face similarity,
and P_dy pairs by Pareto dominance over the rewards.
"""

import math
import pickle
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from examples.exposure import Exposure
from magicid import recipe, storage
from magicid.cli.recipes import keys
from magicid.clips.mp4 import encode_mp4
from magicid.errors import RecipeError, RewardError, SelectionError, StorageError
from magicid.evaluation.report import build_report
from magicid.method import rounds
from magicid.method.selection import select_pairs, with_stills
from magicid.operations import check, sft_reuse
from magicid.operations.planning import _fitting, downloads, plan
from magicid.operations.planning.sizes import published_sizes
from magicid.rewards import registry
from magicid.rewards.built_in import BUILT_IN
from magicid.runs.directory import Run, candidates_uri, identity_uri
from magicid.schema import REWARD_NAMES, Candidate, Identity, ScoredClip
from magicid.utils import external
from ray_jobs import customize
from ray_jobs.clips import layout, passes, rows, stages
from ray_jobs.steps import short_tasks
from serve import local
from serve.enrolment import schedule
from tests.method.scored_clips import clip, names, rules
from tests.rewards.outside import Brightness
from tests.serve.browser import launch_browser

NAME = Brightness.name
BRIGHTNESS, AESTHETICS = "tests.rewards.outside:Brightness", "tests.rewards.outside:Aesthetics"


@pytest.fixture(autouse=True)
def allowed(monkeypatch):
    """Return the allowed import paths. Clearing them gives the state of a new process."""
    monkeypatch.setattr(external, "_allowed", set())
    return external._allowed


@pytest.fixture
def settings():
    return recipe.load("face-world", {"rewards.extra": BRIGHTNESS, f"resources.extra.{NAME}.cpus": 0.5})


@pytest.fixture
def run(settings, tmp_path):
    run = Run(str(tmp_path / "run"))
    run.open(settings, "b" * 64)
    run.write(identity_uri("ann"), [Identity("ann", "team", [], references=[[1.0, 0.0]])], Identity)
    return run


def rated(name, level, extra, kind="V_t", **columns):
    """Return a clip whose built-in rewards all rise with `level`, from 0 to 1."""
    columns |= {"extra_errors": {NAME: "it broke"}} if extra is None else {"extra_rewards": {NAME: extra}}
    return clip(name, kind, level, level, 1 + level, embeddings=[[level, math.sqrt(1 - level**2)]], **columns)


def test_the_built_in_declarations_have_the_order_of_the_stored_columns():
    assert tuple(reward.name for reward in BUILT_IN) == REWARD_NAMES


@pytest.mark.parametrize(("level", "expected"), [(0, math.exp(-3.125)), (128, 1), (255, math.exp(-3.125))])
def test_the_example_prefers_mid_grey(settings, level, expected):
    assert Exposure(settings).score(np.full((2, 4, 4, 3), level, np.uint8), "", 8) == pytest.approx(expected, abs=1e-4)


def test_only_the_operator_allows_the_import(run, settings, allowed, monkeypatch):
    sent = pickle.dumps(settings)
    allowed.clear()
    for stored in (run.recipe(), recipe.load(run.path("recipe.toml")), pickle.loads(pickle.dumps(run.recipe()))):
        assert stored == settings
        with pytest.raises(RewardError, match=f"MAGICID_REWARDS={BRIGHTNESS}"):
            registry.extra(stored)
    with pytest.raises(RecipeError, match="cannot override"):
        settings.for_identity({"rewards.extra": AESTHETICS})
    assert registry.extra(pickle.loads(sent)) == [Brightness], "a worker inherits the permission"
    allowed.clear()
    monkeypatch.setenv("MAGICID_REWARDS", BRIGHTNESS)
    assert registry.extra(run.recipe_for("face-world", {})) == [Brightness]


def test_the_same_option_allows_the_import_when_a_run_of_enrolled_people_resumes(run, allowed, monkeypatch):
    allowed.clear()
    monkeypatch.setattr(customize, "connect", lambda _: None)
    monkeypatch.setattr(customize, "customize", lambda settings, *_, **__: registry.extra(settings))
    assert customize.train(None, run.location, "face-world", {"rewards.extra": BRIGHTNESS}) == [Brightness]


def test_a_started_run_keeps_its_rewards_but_may_change_their_resources(run, settings):
    assert "extra" not in recipe.load("face-world").to_toml()
    assert any(key == "resources.extra" and "0.5" in value for key, value, _ in keys(settings))
    run.check_recipe(settings.with_overrides({f"resources.extra.{NAME}.gpus": 1}))
    with pytest.raises(StorageError, match=r"rewards\.extra"):
        run.check_recipe(settings.without_extra_rewards())


@pytest.mark.parametrize(
    ("overrides", "attributes", "problem"),
    [
        ({"rewards.extra": "not_installed:Reward"}, {}, "cannot import the reward"),
        ({"rewards.extra": "math:pi"}, {}, "not a subclass"),
        ({"resources.extra.typo.cpus": 1}, {}, "no reward named 'typo'"),
        ({}, {"name": "motion"}, "is taken"),
        ({}, {"name": "../x"}, "needs a `name`"),
        ({}, {"kinds": ("V_t",)}, "needs BASE_CLIP"),
        ({}, {"setup": lambda self: __import__("absent_library")}, "absent_library"),
    ],
)
def test_the_check_reports_an_unusable_reward(overrides, attributes, problem, monkeypatch):
    for name, value in attributes.items():
        monkeypatch.setattr(Brightness, name, value)
    findings = check.check(recipe.load("wan22-5b", {"rewards.extra": BRIGHTNESS, **overrides}), gpu_gib=80)
    assert [problem in row.problem for row in findings if row.subject == "rewards.extra"] == [True]


def test_downloads_planning_and_pools_read_the_declaration(allowed):
    settings = recipe.load("wan22-5b", {"rewards.extra": AESTHETICS})
    assert "example/aesthetics" in [model.source.repository for model in downloads.list_recipe_models(settings)]
    fitted = _fitting.fit(settings, published_sizes(settings), 40).recipe
    stage = stages.scorer_of(*registry.extra(fitted))
    assert stage.gpu_share(fitted) == 0.45  # 16 GiB of weights, a margin of 2% and 1.5 GiB for CUDA
    phases = layout.phases(fitted, stages.with_work(fitted, [clip("a", "V_s")]))
    assert [process.cpus for phase in phases for process in phase.processes if stage in process.stages] == [3]
    assert stage not in stages.with_work(fitted, [clip("a", "V_id")])
    assert registry.extra(settings.with_overrides({"hpo.steps": 0})) == []
    allowed.clear()
    assert plan.of_run(settings), "the status needs no import"
    rewarded, plain = (schedule.of_recipe(each).seconds for each in (settings, recipe.load("wan22-5b")))
    assert rewarded["hpo"] > plain["hpo"]
    assert {**rewarded, "hpo": 0} == {**plain, "hpo": 0}
    assert _fitting.require_fit(settings, published_sizes(settings), 80, replica=_fitting.Replica()).warnings() == []


def test_a_damaged_model_is_reported(tmp_path):
    key = "rewards.extra_models.aesthetics"
    settings = recipe.load("wan22-5b", {"rewards.extra": AESTHETICS, key: str(tmp_path)})
    file = tmp_path / "model.safetensors"
    storage.write_arrays(file, {"weight": np.ones(4)})
    for level in ("ok", "error"):
        assert [row.level for row in check.check(settings, gpu_gib=80) if row.subject == key] == [level]
        file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(RewardError, match="aesthetics cannot be loaded: FileNotFoundError"):
        registry.extra(settings)[0](settings)


def test_a_failure_costs_only_its_clip_which_a_resumed_run_scores_again(run, settings, monkeypatch):
    monkeypatch.setattr(stages, "own_device", lambda: "cpu")
    sha256 = storage.write_bytes(run.path("v.mp4"), encode_mp4(np.full((5, 32, 32, 3), 100, np.uint8), 8))
    problems = {"raises": "failed: KeyError", "nan": "returned nan", "inf": "returned inf", "none": "failed: TypeError"}
    clips = [clip(text, "V_t", prompt=text, video_uri="v.mp4", video_sha256=sha256) for text in (*problems, "p")]
    scored = list(stages.scorer_of(Brightness)(settings, run, "job").process(clips))
    for summary in rows.keep(run, scored)[:-1]:
        assert f"the reward {NAME} {problems[summary.clip_id]}" in summary.again
    assert scored[-1].reward(NAME) == pytest.approx(100, abs=2), "the shared frames were not overwritten"
    for uri in filter(None, (clips[-1].latents_uri, clips[-1].text_uri)):  # A training clip needs its tensors.
        storage.write_bytes(run.path(uri), b"")
    assert list(passes.read_stored_results(run, clips)) == [("ann", "p")]


@pytest.mark.parametrize("built_in", ["id", "id+dy", "all"])
def test_the_reward_is_a_further_axis_that_photos_do_not_need(built_in):
    clips = [rated("dark", 0.9, 1.0), rated("good", 0.8, 3.0), rated("base", 0.2, 2.0, "V_s"), clip("photo", "V_id")]
    settings = rules(fronts="prompt", rewards=built_in)
    assert ("dark", "base") in names(select_pairs("ann", clips, settings).pairs, "P_dy")
    pairs = select_pairs("ann", clips, settings, extra=[NAME]).pairs
    assert (names(pairs, "P_id"), names(pairs, "P_dy")) == ([("photo", "base")], [("good", "base")])
    assert [pair.winner_rewards[3:] for pair in pairs] == [[None], [3.0]]


def test_competing_still_copies_get_their_own_score(run, settings):
    frames = np.stack([np.full((4, 4, 3), level, np.uint8) for level in (10, 30)])
    scored = [
        Brightness(settings).apply(clip(name, "V_t", still_uri="s", still_semantics=5.0), frames, 8, name == "rated")
        for name in ("rated", "unrated")
    ]
    assert [row.reward(NAME) for row in with_stills(scored)] == [20, 20, 10, None]
    rows.keep(run, scored)
    sft_reuse.remove_incomplete_scores(run, settings.with_overrides({"selection.still_copies": "compete"}), "ann")
    assert run.read_parts("scored/ann", ScoredClip) == scored[:1]


def test_a_reward_that_fails_on_every_clip_stops_the_person_with_its_error(run, settings):
    rows.keep(run, [rated("a", 0.9, None, still_uri="a.still"), rated("b", 0.5, None, still_uri="b.still")])
    with pytest.raises(SelectionError, match="it broke"):
        short_tasks.choose_pairs(run, settings, "ann", ["a", "b"])


@pytest.mark.parametrize(("scores", "step"), [((0.5, 0.45), 2), ((0.5, 0.3), 1), ((0.3, 0.3), 0), ((0.5, None), 1)])
def test_validation_rejects_a_checkpoint_that_loses_more_than_the_tolerance(settings, scores, step):
    validation = {number: [rated("c", 0.5, score, "candidate")] for number, score in enumerate(scores, 1)}
    judged = rounds.judge([rated("a", 0.5, 0.5)], validation, registry.tolerances(settings))
    choice = rounds.choose(judged, [], starts_from_sft=True)
    assert choice.best.step == step
    assert (f"{NAME} fell from 0.50 to 0.30" in choice.sft_fallback) == (step == 0)


@pytest.mark.parametrize(("failures", "tolerance", "step"), [(3, 0.1, 1), (4, 0.1, 0), (6, 0.1, 0), (6, math.inf, 1)])
def test_a_guarding_reward_must_score_half_of_a_checkpoints_clips(failures, tolerance, step):
    start = [rated("a", 0.5, 0.5, seed=seed) for seed in range(6)]
    checked = [rated("c", 0.5, None if seed < failures else 0.5, "candidate", seed=seed) for seed in range(6)]
    choice = rounds.choose(rounds.judge(start, {1: checked}, {NAME: tolerance}), [], starts_from_sft=True)
    assert choice.best.step == step
    assert (f"{NAME} failed on most clips" in choice.sft_fallback) == (step == 0)


@pytest.mark.parametrize("reward", [NAME, "motion"])
def test_a_run_does_not_resume_with_other_reward_weights(reward, settings, tmp_path, monkeypatch):
    run = Run(str(tmp_path / "run"))
    folder = tmp_path / "model"
    if reward == NAME:
        monkeypatch.setattr(Brightness, "model", str(folder))
    else:
        settings = settings.with_overrides({"rewards.motion": str(folder)})
    for name in ("head.pth", "README.md", ".cache/note"):
        storage.write_bytes(folder / name, b"first")
        run.open(settings, "b" * 64, registry.models(settings))
    storage.write_bytes(folder / "head.pth", b"second")
    with pytest.raises(StorageError, match=f"reward {reward} .* have changed"):
        run.open(settings, "b" * 64, registry.models(settings))


def test_the_endpoint_offers_enrolment_only_if_its_job_may_import_the_reward(run, allowed, monkeypatch, capsys):
    allowed.clear()
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    values = local.with_run_defaults({"adapters": run.location})
    for given, enrolment in (({}, "False"), ({"enrolment": "true"}, "True")):
        assert local.with_local_defaults(values | given)["enrolment"] == enrolment
        assert f"MAGICID_REWARDS={BRIGHTNESS}" in capsys.readouterr().err
    monkeypatch.setenv("MAGICID_REWARDS", BRIGHTNESS)
    assert local.with_local_defaults(values)["enrolment"] == "True"


@pytest.fixture
def report_without_import(run, settings, allowed):
    rows.keep(run, [rated("a", 0.9, 7.77), rated("b", 0.5, 3.33)])
    short_tasks.choose_pairs(run, settings, "ann", ["a", "b"])
    start = Candidate(0, 0.5, 1.0, extra={NAME: 1.11})
    run.write(candidates_uri("ann", 2), [start, replace(start, step=5, chosen=True, extra={NAME: 2.22})], Candidate)
    allowed.clear()
    return build_report(run)


def test_the_report_shows_the_reward_without_importing_it(report_without_import):
    for text in (f"{NAME} 7.77\n", f">{NAME}</span>", ">3.33</span>", "1.11 → 2.22"):
        assert text in report_without_import


@pytest.mark.slow
@pytest.mark.process_timing
def test_each_reward_of_a_pair_has_its_own_row_in_a_browser(report_without_import):
    with launch_browser() as chromium:
        tab = chromium.new_page(reduced_motion="reduce")
        tab.set_content(report_without_import)
        tab.get_by_text("Clips and training of").click()
        labels = tab.locator(".preference-list article").first.locator(".reward")
        assert labels.all_inner_texts() == ["likeness", "motion", "prompt", NAME]
        boxes = [label.bounding_box() for label in labels.all()]
    assert all(upper["y"] + upper["height"] <= lower["y"] for upper, lower in pairwise(boxes))
