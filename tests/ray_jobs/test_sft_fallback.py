"""If HPO makes a person's adapter worse, the job publishes the SFT adapter and says so.

Here, 60 steps of fine-tuning (SFT) precede 120 steps of preference optimisation (HPO). `instant` runs the real driver
with stubs, and `stop` interrupts it with a LeaseError. `by_folder` sets the clips' face similarity by the origin of
their adapter: SFT, an HPO round or a published version. A "preview" is published before HPO ends, and a "held" version
is kept but not served.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import adapters, storage
from magicid.cli import app
from magicid.errors import LeaseError
from magicid.runs import ledger
from magicid.runs.directory import Run, training_uri
from magicid.schema import CANDIDATE_CLIP, MetricRow
from ray_jobs.clips import rows
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.summary import write_report
from serve.catalog import Catalog
from tests.adapters.admin_tenant import ADMIN
from tests.ray_jobs import instant
from tests.ray_jobs.further_versions import by_folder, served
from tests.ray_jobs.instant import manifest, person, stop

HARMFUL = by_folder(sft=0.6, published=0.6, hpo=0.35, hpo_2=0.35)
REASON = "HPO made the adapter worse: at step 120, face similarity fell from 0.60 to 0.35"


def settings(**overrides):
    return instant.settings(**{"repository__trained_clips": 4} | overrides)


def start(people, out, recipe=None, **options):
    return instant.start(people, out, recipe or settings(), **options)


def sft_version(out: Path) -> str:
    return storage.sha256_bytes((out / training_uri("ada", "sft", adapters.WEIGHTS_NAME)).read_bytes())[:12]


def manifests(out: Path) -> list[dict]:
    return [content for _, content in adapters.list_manifests(str(out), "ada")]


def test_the_output_the_status_the_report_and_the_manifest_name_the_fallback(tmp_path: Path, monkeypatch) -> None:
    said = []
    monkeypatch.setattr(Display, "say", lambda _, text, *style: said.append(text))
    out = tmp_path / "run"
    people = manifest(tmp_path, [person("ada")])
    outcome = start(people, out, settings(hpo__rounds=3), likeness=HARMFUL, report=write_report)

    assert (outcome.states(), outcome.trained) == ({"ada": ledger.DONE}, ["ada/sft", "ada/hpo"])
    (published,) = manifests(out)
    assert (published["version"], published["release"], published["steps"]) == (sft_version(out), "final", 60)
    assert (published["sft_fallback"], published["metrics"]["face_sim"]) == (REASON, pytest.approx(0.6))
    assert {row.method for row in Run(str(out)).read_parts("evaluation/ada", MetricRow)} == {"base", "sft"}

    message = f"the SFT adapter was published, because {REASON}"
    assert any(message in line for line in said)
    assert message in (out / "report.html").read_text()
    assert "SFT adapter published" in CliRunner().invoke(app, ["status", str(out)]).output
    status = json.loads(CliRunner().invoke(app, ["status", str(out), "--json"]).output)
    assert status["sft_fallbacks"] == [{"identity": "ada", "version": sft_version(out), "reason": REASON}]


@pytest.mark.parametrize("few", [{"hpo__validation_clips": 3}, {"repository__trained_clips": 3}])
def test_with_fewer_than_four_clips_hpo_is_published_with_a_warning(tmp_path: Path, few) -> None:
    out = tmp_path / "run"
    outcome = start(manifest(tmp_path, [person("ada")]), out, settings(**few), likeness=HARMFUL)
    (published,) = manifests(out)
    assert (published["release"], published["steps"], published["sft_fallback"]) == ("final", 60 + 120, "")
    assert [row.problem for row in outcome.rejected] == [
        "published, but HPO's first round validated worse than SFT: face similarity fell from 0.60 to 0.35"
    ]


def test_the_sft_adapter_is_published_if_all_validation_clips_fail(tmp_path: Path, monkeypatch) -> None:
    def keep(run, clips):
        broken = {"error": "the latents are not finite", "embeddings": None, "motion_reward": None}
        return rows.keep(run, [replace(clip, **broken) if clip.kind == CANDIDATE_CLIP else clip for clip in clips])

    monkeypatch.setattr(instant, "keep", keep)
    out = tmp_path / "run"
    start(manifest(tmp_path, [person("ada")]), out, report=write_report)
    (published,) = manifests(out)
    assert published["version"] == sft_version(out)
    assert "validation clips failed" in published["sft_fallback"]
    assert "validation clips failed, although" in (out / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", ["publish", "evaluation"])
def test_the_preview_becomes_the_finished_version_also_after_a_restart(tmp_path: Path, interrupted: str) -> None:
    out = tmp_path / "run"
    people = manifest(tmp_path, [person("ada")])
    catalog = Catalog(str(out), "face-world", "base", refresh_s=0)
    seen = []

    def look(*_) -> None:
        seen.extend(model.releases for model in catalog.models(ADMIN) if model.identity)

    with pytest.raises(LeaseError):
        start(people, out, settings(sft__preview=True), at={"hpo": look, interrupted: stop}, likeness=HARMFUL)
    outcome = start(people, out, settings(sft__preview=True), likeness=HARMFUL)
    look()
    assert seen == [{sft_version(out): "preview"}, {sft_version(out): "final"}]
    assert (outcome.trained, outcome.records["ada"].sft_fallback) == ([], REASON)


@pytest.mark.slow
@pytest.mark.parametrize(("likeness", "is_promoted"), [(0.8, True), (0.35, False)])
def test_retraining_continues_the_published_sft_adapter(tmp_path: Path, likeness: float, is_promoted: bool) -> None:
    out = tmp_path / "run"
    start(manifest(tmp_path, [person("ada")]), out, likeness=HARMFUL)
    people = manifest(tmp_path, [person("ada", training_revision=2)])
    outcome = start(people, out, likeness=by_folder(sft=0.6, published=0.6, hpo_2=likeness))
    assert (outcome.trained, outcome.records["ada"].sft_fallback) == (["ada/hpo-2"], "")
    assert (manifests(out)[-1]["steps"], manifests(out)[-1]["sft_fallback"]) == (60 + 120, "")
    assert (served(out) != sft_version(out)) is is_promoted


@pytest.mark.slow
def test_a_fallback_does_not_replace_a_better_served_version(tmp_path: Path) -> None:
    out = tmp_path / "run"
    start(manifest(tmp_path, [person("ada")]), out, likeness=by_folder(sft=0.6, hpo=0.8))
    first = served(out)
    people = manifest(tmp_path, [person("ada", class_word="woman", training_revision=2)])
    start(people, out, likeness=by_folder(sft=0.6, published=0.8, hpo=0.35))
    newest = manifests(out)[-1]
    assert (newest["version"], newest["release"], newest["sft_fallback"]) == (sft_version(out), "held", REASON)
    assert served(out) == first


@pytest.mark.slow
def test_a_second_fallback_to_the_same_sft_adapter_leaves_its_version_unchanged(tmp_path: Path) -> None:
    out = tmp_path / "run"
    start(manifest(tmp_path, [person("ada")]), out, likeness=HARMFUL)
    better = by_folder(sft=0.6, published=0.6, hpo_2=0.8)
    start(manifest(tmp_path, [person("ada", training_revision=2)]), out, likeness=better)
    before = manifests(out)
    people = manifest(tmp_path, [person("ada", training_revision=3, overrides={"hpo.beta": 300})])
    outcome = start(people, out, likeness=by_folder(sft=0.6, published=0.8, hpo=0.35))
    assert (outcome.trained, outcome.records["ada"].sft_fallback) == (["ada/hpo"], REASON)
    assert manifests(out) == before
    assert served(out) == before[1]["version"] != sft_version(out)
