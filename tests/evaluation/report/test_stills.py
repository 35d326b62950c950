"""Tests the report's sample images ("stills") from fine-tuning (SFT), and its charts of preference training (HPO).

Stills show early whether the adapter learns the face, so they must appear before training has finished. A `StillSet`
belongs to one training step, and a `Still` holds a prompt, an image's path and its face similarity.
"""

from __future__ import annotations

import io

from PIL import Image

from magicid import storage
from magicid.errors import FaceNotLearned
from magicid.evaluation.report import build_report, curves
from magicid.runs import lifecycle, stills
from magicid.runs.directory import Run, identity_uri
from magicid.runs.ledger import Ledger
from magicid.runs.stills import Still, StillSet
from magicid.schema import Identity


def test_stills_are_shown_before_any_training_has_finished(tmp_path) -> None:
    run = Run(str(tmp_path))
    run.write(identity_uri("ada"), [Identity("ada", "team", [])], Identity)
    assert "Stills during SFT" not in build_report(run)
    image = io.BytesIO()
    Image.new("RGB", (832, 480)).save(image, "JPEG")
    uri = stills.image_uri("ada", 20, 1)
    storage.write_bytes(run.path(uri), image.getvalue())
    stills.store(run, "ada", StillSet(20, [Still('a "<b>', uri, 0.125), Still("a person", "missing.jpg", None)]))
    stills.store(run, "ada", StillSet(40, error="<i>no decoder"))
    page = build_report(run)
    assert "step 20 <b>0.12</b>" in page
    assert page.count('<img src="data:image/jpeg') == page.count('alt="a &#34;&lt;b&gt;"') == 1
    assert "cannot be read</span><figcaption>no face" in page
    assert "&lt;i&gt;no decoder" in page


def test_a_stop_is_shown_while_the_job_still_runs(tmp_path) -> None:
    run = Run(str(tmp_path))
    run.write(identity_uri("ada"), [Identity("ada", "team", [])], Identity)
    writer = Ledger(run, 1)
    writer.apply("ada", lifecycle.Listed("team", 0, None, 1, 0.0))
    writer.apply("ada", lifecycle.Failed(FaceNotLearned("SFT has not learned the face", "add photos"), 1.0))
    writer.close()
    assert 'failed</span>\n<p>SFT has not learned the face<br><span class="dim">Next: add photos' in build_report(run)


def test_the_gradient_norms_share_a_chart_if_they_were_logged() -> None:
    def lines(**columns):
        rows = [{"step": float(step), "loss": 0.5, **columns} for step in (5, 10)]
        return [[line.name for line in chart.lines] for chart in curves.charts({"hpo": rows})]

    assert lines() == [["loss"]]
    assert lines(pair_gradient_norm=2.0, face_gradient_norm=1.0, saturated=0.0) == [
        ["loss"],
        ["pair gradient norm", "face gradient norm"],
        ["saturated"],
    ]
