"""The report's opening table says whose adapter is ready, and the summary and the status agree with it.

An evaluation clip is verified if its face similarity reaches 0.545. An adapter is ready if 75% of its clips are
verified and it has no other problem. `HELD_OUT` gives the similarities of each person's final ("hpo") adapter: ada and
bruno are ready, and chidi is flagged. dana is flagged for her low similarity during training. `instant` runs the real
job with stubs in place of Ray and the models.
"""

from __future__ import annotations

import html
import json
import re
import shutil
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.cli import app
from magicid.evaluation import verified
from magicid.evaluation.report import build_report, reading
from magicid.evaluation.verdict import Assessor, State
from magicid.evaluation.verified import VerifiedShare
from magicid.operations import status
from magicid.people.video_stills._one_video import REMARK
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity, MetricRow, Pair, Rejected
from ray_jobs.monitoring.summary import summarise
from tests.evaluation.report.fake_run import fill
from tests.ray_jobs import instant
from tests.serve.browser import launch_browser

HELD_OUT = {"ada": [0.9] * 4, "bruno": [0.9, 0.545, 0.544, 0.9], "chidi": [0.4] * 4, "dana": [0.9] * 4}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The run and the output of a job that warns about dana. As if it had been killed, it leaves no report."""
    folder = tmp_path_factory.mktemp("job")
    output = []

    def likeness(clip):
        if clip.kind == "evaluation":
            return HELD_OUT[clip.identity_id][clip.seed % 4] if clip.method == "hpo" else 0.1
        return 0.1 if clip.identity_id == "dana" else 0.9

    def report(accounts):
        summarise(accounts, "people", "none")
        output.append(accounts.display.console.file.getvalue())

    people = instant.manifest(folder, [instant.person(name) for name in HELD_OUT])
    instant.start(people, folder / "run", instant.settings(evaluation__clips=4), likeness=likeness, report=report)
    return Run(str(folder / "run")), output[0]


@pytest.fixture
def run(job, tmp_path):
    return Run(str(shutil.copytree(job[0].location, tmp_path / "run")))


def rows_of(run):
    return {row.identity_id: row for row in reading.read(run, 0).readiness}


def set_records(run, names, **fields):
    """Change these people's training states in the run's ledger."""
    writer = ledger.Ledger(run, 9, every_s=0)
    for name in names:
        writer.update(name, owner="a", **fields)
    writer.close()


def change_metrics(run, change, name="ada"):
    """Apply `change` to each of a person's evaluation rows, and drop those for which it returns None."""
    rows = run.read_parts(f"evaluation/{name}", MetricRow)
    storage.remove(run.path(f"evaluation/{name}"))
    run.append(f"evaluation/{name}", filter(None, map(change, rows)), MetricRow)


def test_the_report_the_summary_and_the_status_give_one_verdict(job):
    run, summary = job
    assert "<b>75%</b> <span>3 of 4 clips</span>" in build_report(run, 0)
    for text in (summary, CliRunner().invoke(app, ["status", run.location]).output):
        table = " ".join(text.split())
        assert "chidi flagged 0% (0 of 4 clips) fewer than 75%" in table
        assert "bruno ready 75% (3 of 4 clips) ada ready" in table
    output = json.loads(CliRunner().invoke(app, ["status", run.location, "--json"]).output)
    assert {"identity": "bruno", "share": 0.75, "verified": 3, "clips": 4} in output["verified"]
    states = {each["identity"]: each["state"] for each in output["verdicts"]}
    assert states == {name: row.state.code for name, row in rows_of(run).items()}


def test_the_released_assessor_gives_the_same_verdict(job):
    from magicid.evaluation.report import readiness

    run = job[0]
    released = readiness.Assessor(run, {}, {}, None, verified.threshold_of(run))
    for name, state in (("ada", State.READY), ("chidi", State.FLAGGED)):
        row = released.assess(name)
        assert (row.state, row.photo_uri) == (state, run.identity(name).photos[0])
        assert row.verified == verified.read(run, name, row.version, released.threshold)


def test_a_watched_status_reads_a_verdict_again_after_another_training_or_a_minute(run):
    before = status.read(run, now=0)
    storage.remove(run.path("evaluation"))
    set_records(run, ["ada"], ended=1.0)
    assert status.read(run, now=2, earlier=before).verified == {**before.verified, "ada": None} != before.verified
    assert not any(status.read(run, now=60, earlier=before).verified.values())


def test_the_recipe_sets_the_share_that_ready_needs(run):
    change_metrics(run, lambda row: replace(row, face_sim=0.1) if row.seed % 2 else row)
    assert [problem.code for problem in rows_of(run)["ada"].problems] == ["few_verified"]
    lenient = run.recipe().with_overrides({"evaluation.ready_share": 0.5})
    assert lenient.content_sha256 == run.recipe().content_sha256
    storage.write_bytes(run.path("recipe.toml"), lenient.to_toml().encode())
    assert rows_of(run)["ada"].state == State.READY


def test_a_colour_that_hpo_has_moved_is_flagged_and_shown_beside_that_of_the_photos(run):
    skin = {"base": 30, "sft": 70, "hpo": 50}
    photos = {"skin": [[70, 15, 20]]}
    change_metrics(run, lambda row: replace(row, colours={"skin": [skin[row.method], 15, 20]}, photo_colours=photos))
    assert rows_of(run)["ada"].state == State.FLAGGED
    page = build_report(run, 0)
    for text in ("HPO made the skin darker", "in the photos: lab(70 15 20)", "in the clips: lab(50 15 20)"):
        assert text in page


def test_a_version_keeps_its_verdict_during_and_after_a_further_training(run):
    for name, expected in (("ada", State.READY), ("dana", State.FLAGGED)):
        version = revisions.read(run, name).published
        set_records(run, [name], state=ledger.RUNNING)
        for revision in (revisions.Revision(2), revisions.Revision(2, published="0" * 12, warnings=[])):
            revisions.write(run, name, revision)
            assert Assessor(run, ledger.read(run)).assess(name, version).state == expected


def test_everyone_has_a_row_and_the_worst_comes_first(run):
    set_records(run, ["eve"], state=ledger.FAILED, problem="no face", action="add photos")
    set_records(run, ["finn"], state=ledger.WAITING)
    run.write("rejected.parquet", [Rejected("identity", "../gus", "invalid id", "rename it")], Rejected)
    rows = rows_of(run)
    assert [(name, row.state.label) for name, row in rows.items()] == [
        ("../gus", "failed"),
        ("eve", "failed"),
        ("chidi", "flagged"),
        ("dana", "flagged"),
        ("finn", "unfinished"),
        ("bruno", "ready"),
        ("ada", "ready"),
    ]
    assert "does not resemble the person" in rows["dana"].problems[0].problem
    assert "2 of 7 people are ready" in build_report(run, 0)


@pytest.mark.parametrize("state", [ledger.WAITING, ledger.RUNNING, ledger.CANCELLED])
def test_an_unfinished_person_is_not_ready(run, state):
    set_records(run, ["ada"], state=state)
    assert rows_of(run)["ada"].state == State.UNFINISHED


@pytest.mark.parametrize(
    "change",
    [
        lambda row: None,
        lambda row: None if row.method == "hpo" else row,
        lambda row: replace(row, adapter_sha256="another"),
        lambda row: replace(row, face_sim=None, error="out of memory"),
        lambda row: replace(row, face_sim=None, error="out of memory") if row.seed % 2 else row,
    ],
    ids=["no clips", "only SFT", "another version", "all failed", "half failed"],
)
def test_an_unmeasured_person_is_not_ready(run, change):
    change_metrics(run, change)
    assert rows_of(run)["ada"].state == State.NOT_MEASURED


@pytest.mark.parametrize("file", ["recipe.toml", "evaluation/ada/part-0.parquet", "training/ada/revision.json"])
def test_a_person_with_an_unreadable_file_is_not_ready(run, file):
    storage.write_bytes(run.path(file), b"broken")
    assert rows_of(run)["ada"].state == State.NOT_MEASURED


def test_a_clip_without_a_face_counts_and_a_failed_one_does_not():
    results = [(0.5, 1.0), (None, 0.0), (None, None)]
    rows = [MetricRow("c", "ada", "hpo", "p", 1, *faces, None, None, 8, 13, 48, 48, None) for faces in results]
    assert verified.count(rows, 0.5) == VerifiedShare(verified=1, clips=2, failed=1)


def test_the_kept_shares_compare_the_published_adapter_with_the_base_model(run):
    levels = {"base": (8.0, 0.8), "sft": (2.0, 0.32), "hpo": (6.0, 0.4)}
    change_metrics(run, lambda r: replace(r, dynamic_magnitude=levels[r.method][0], prompt_score=levels[r.method][1]))
    row = rows_of(run)["ada"]
    assert (row.motion, row.prompt) == (0.75, 0.5)
    page = build_report(run)
    assert "motion kept</span> <b>75%</b> <span>25% after SFT" in page
    assert "prompt kept</span> <b>50%</b> <span>40% after SFT" in page
    assert [problem.code for problem in row.problems] == ["low_prompt_score"]


def test_a_ready_row_shows_its_hint_its_traits_and_the_prompt_following_by_clip(run):
    dim = {"colours": {"skin": [45, 11, 14]}, "light": [35, 0, 0]}
    photos = {"photo_colours": {"skin": [[70, 15, 20]]}, "photo_light": [55, 0, 0]}
    change_metrics(run, lambda row: replace(row, **dim, **photos, traits=row.seed % 2, trait_colours=1))
    change_metrics(run, lambda row: replace(row, clip_t=30 if row.method == "base" else 27))
    assert rows_of(run)["ada"].state == State.READY
    page = build_report(run)
    assert "Hint: the skin looks darker" in page
    assert "differ from the photos in 50% of the clips" in page
    assert "the skin and the hair match the photos in <b>100%</b>" in page
    assert "prompt kept</span> <b>90%</b>" in page


@pytest.mark.parametrize("stored", [{"warnings": [REMARK]}, {"originals": ["a video"], "photos": ["1", "2"]}])
def test_references_from_one_video_give_a_hint_and_leave_the_person_ready(run, stored):
    assert not Assessor(run, ledger.read(run)).assess("ada").hints
    run.write(identity_uri("ada"), [replace(run.identity("ada"), **stored)], Identity)
    verdict = Assessor(run, ledger.read(run)).assess("ada")
    assert (verdict.state, [hint.code for hint in verdict.hints]) == (State.READY, ["one_video"])


def test_each_persons_traits_take_one_sentence_and_the_ready_person_with_wrong_ones_comes_first(run):
    change_metrics(run, lambda row: replace(row, traits=min(1, row.seed % 4)))
    change_metrics(run, lambda row: replace(row, face_sim=0.9, traits=row.seed % 2), "bruno")
    assert [name for name, row in rows_of(run).items() if row.state == State.READY] == ["bruno", "ada"]
    bruno, ada = build_report(run, 0).split('<div class="row"')[-2:]
    ada, _, notes = ada.partition("The worst verdict comes first")
    findings = [re.findall(r"hair, skin tone, beard \w+ glasses (.*?) of the clips", row) for row in (bruno, ada)]
    assert findings == [["differ from the photos in 50%"], ["match the photos in <b>75%</b>"]]
    assert notes.count("never changes a verdict") == 1


def test_the_report_states_each_failure_warning_and_unreadable_file_once(run):
    set_records(run, ["eve"], state=ledger.FAILED, problem="no photo has a face", action="add photos")
    run.write(identity_uri("ada"), [replace(run.identity("ada"), warnings=["2.png is blurred", "all grey"])], Identity)
    (warning,) = rows_of(run)["dana"].problems
    skipped = [
        Rejected("adapter", "dana", warning.problem, warning.action),
        Rejected("identity", "eve", "no photo has a face", "add photos"),
        Rejected("identity", "../gus", "the id is invalid", "rename it"),
        Rejected("photo", "ada", "2.png is blurred", "replace it"),
        Rejected("stage", "report", "the disk was full", "free some space"),
    ]
    run.write("rejected.parquet", skipped, Rejected)
    run.write("pairs/ada.parquet", [], Pair)
    run.write("pairs/ada.rejected.parquet", [Rejected("pair", "ada", "no clip moves", "relax it")], Rejected)
    for file in ("evaluation/bruno/part-0.parquet", "pairs/chidi.parquet"):
        storage.write_bytes(run.path(file), b"broken")

    page = html.unescape(re.sub(r'<table class="manifest">.*</table>', "", build_report(run)))
    findings = [row.problem for row in skipped] + ["all grey", "no clip moves", "bruno/part-0", "pairs/chidi.parquet"]
    assert {finding: page.count(finding) for finding in findings} == dict.fromkeys(findings, 1)


@pytest.mark.parametrize(
    ("missing", "cause"), [("", "low_likeness"), ("warnings", "low_likeness"), ("warning_codes", "")]
)
def test_a_stored_warning_has_its_code_unless_an_earlier_release_wrote_it(run, missing, cause):
    location = adapters.served_version(run.location, "dana").location
    manifest = adapters.read_manifest(location)
    manifest.pop(missing, None)
    storage.write_json(f"{location}/manifest.json", manifest)
    assert [(each.code, each.cause) for each in rows_of(run)["dana"].problems] == [("training_warning", cause)]


def test_the_rejected_table_decides_only_for_earlier_releases(run):
    run.write("rejected.parquet", [Rejected("adapter", "ada", "it froze", "retrain")], Rejected)
    assert rows_of(run)["ada"].state == State.READY, "the warning is about an earlier training"
    revisions.write(run, "ada", replace(revisions.read(run, "ada"), warnings=None))
    assert [problem.problem for problem in rows_of(run)["ada"].problems] == ["it froze"]


@pytest.mark.parametrize(("promoted", "text"), [(True, "the last trained version is"), (False, "kept but not served")])
def test_a_version_is_ready_only_while_it_is_served(run, promoted, text):
    revision = replace(revisions.read(run, "ada"), promoted=promoted)
    revisions.write(run, "ada", revision)
    other = adapters.served_version(run.location, "bruno")
    shutil.copytree(other.location, run.path("adapters", "ada", other.version))
    adapters.set_alias(run.location, "ada", "prod", other.version, verify_weights=False)
    assert text in rows_of(run)["ada"].problems[0].problem
    adapters.set_alias(run.location, "ada", "prod", revision.published)
    assert rows_of(run)["ada"].state == State.READY


def test_the_worst_and_the_requested_people_are_shown_in_full_without_biasing_the_results(run):
    contents = reading.read(run, 1, ["bruno"])
    assert [person.identity.identity_id for person in contents.people] == ["bruno", "chidi"]
    assert {row.identity_id for row in contents.evaluation} == {"ada"}
    assert "no usable identity zoe" in CliRunner().invoke(app, ["report", run.location, "--details", "zoe"]).output


@pytest.mark.slow
@pytest.mark.process_timing
def test_the_page_opens_short_fits_a_phone_and_finds_a_person_among_many(tmp_path):
    run = fill(str(tmp_path), takes=2, pairs=False)
    with launch_browser() as chromium:
        tab = chromium.new_page(reduced_motion="reduce")
        tab.set_content(build_report(run))
        for width in (1280, 360):
            tab.set_viewport_size({"width": width, "height": 800})
            assert tab.evaluate("document.documentElement.scrollHeight") <= 5000
        assert tab.locator(".solo :is(img, video):visible").count() == 4
        assert not tab.locator(".take:visible, .curve:visible").count()
        tab.get_by_text("Clips and training of ada").click()
        assert tab.locator("#person-0").bounding_box()["height"] < 2000
        for summary in tab.locator("#person-0 details:not([open]) > summary").element_handles():
            summary.click()
        assert tab.locator("#person-0 .curve").first.is_visible()
        assert tab.evaluate("document.documentElement.scrollWidth") == 360

        set_records(run, [f"waiting-{number}" for number in range(200)])
        prompt = "</noscript><b>a</b>"
        change_metrics(run, lambda row: replace(row, prompt=prompt, face_sim=0.9))
        tab.set_content(build_report(run))
        assert tab.locator(".row:visible").count() == 20
        tab.get_by_text("Show more").click()
        assert tab.locator(".row:visible").count() == 120
        tab.get_by_role("searchbox").fill("Ready")
        assert tab.locator(".who b:visible").all_inner_texts() == ["ada"]
        tab.get_by_text("Clips and training of ada").click()
        assert prompt in tab.locator(".take .prompt").first.inner_text()
        for video in (tab.locator(".solo video:visible"), tab.locator(".take video").first):
            video.scroll_into_view_if_needed()
            tab.wait_for_function("video => video.readyState > 1", arg=video.element_handle())
