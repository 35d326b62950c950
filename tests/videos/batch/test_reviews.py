"""A batch follows the reviewers' decisions, and its results show them.

Each version of a person's adapter has an automatic verdict from the scores of its test clips, and a reviewer's
decision: pending, approved or rejected. `campaign` starts with one version each of ada and bruno, without test clips.
Its `generate` runs the batch job on CSV rows of `person,prompt,file,seed,note`, and `column` reads the table of
results. `store_test_clips` stores passing scores by default.
"""

from __future__ import annotations

import pytest

from magicid import adapters, storage
from magicid.people.privacy import consent
from magicid.videos._delivery import gallery, results
from tests.reviews import decide, require_approval, store_test_clips
from tests.serve import people

ROWS = ("ada,a person nods,,,", "bruno,a person smiles,,,")


@pytest.fixture(autouse=True)
def consenting(campaign):
    """The verdict flags the adapters' own consent references, which have no number."""
    for name in campaign.versions:
        consent.grant(campaign.run, name, "form 17")


def version_of(campaign, name):
    return adapters.look_up_version(campaign.run, name)


def test_a_batch_warns_about_flagged_and_unmeasured_people_before_it_starts(campaign, capsys):
    store_test_clips(campaign.run, version_of(campaign, "bruno"), [{"face_sim": 0.1}] * 3)
    campaign.generate(*ROWS, dry_run=True)
    printed = " ".join("".join(capsys.readouterr()).split())
    assert "ada is not measured" in printed
    assert "bruno is flagged: fewer than" in printed

    decide(campaign.run, version_of(campaign, "bruno"), "approved")  # Someone has looked at the clips.
    campaign.generate(*ROWS)
    assert "bruno is flagged" not in " ".join("".join(capsys.readouterr()).split())
    assert campaign.column("adapter_verdict") == ["not_measured", "flagged"]
    assert campaign.column("adapter_decision") == ["pending", "approved"]


def test_only_approved_people_get_videos_and_a_new_version_waits_for_its_own_approval(campaign):
    require_approval(campaign.run)
    decide(campaign.run, version_of(campaign, "ada"), "approved")
    people.publish(campaign.run, "ada", 2, "team")
    videos = campaign.generate(*ROWS)
    assert [video.status for video in videos] == ["completed", "invalid"]
    assert "magicid adapters approve" in videos[1].problem
    assert campaign.column("versions")[0] == campaign.versions["ada"]


@pytest.mark.parametrize("source", ["requests", "prompts"])
def test_a_rejection_deletes_no_delivered_video_and_the_results_mark_it(campaign, tmp_path, source):
    options = {}
    if source == "prompts":
        (tmp_path / "prompts.txt").write_text("a person nods\n")
        options = {"requests": "", "prompts": str(tmp_path / "prompts.txt")}
    for name in campaign.versions:
        store_test_clips(campaign.run, version_of(campaign, name))
    campaign.generate(*ROWS, **options)
    files = campaign.files()
    decide(campaign.run, version_of(campaign, "bruno"), "rejected")

    videos = campaign.generate(*ROWS, "bruno,a person waves,,,", **options)
    assert [video.status for video in videos] == ["completed", "completed", "invalid"][: len(videos)]
    assert (campaign.files(), campaign.made, len(files)) == (files, [], 2)
    assert campaign.column("adapter_decision")[:2] == ["pending", "rejected"]
    assert "Rejected adapter" in (campaign.out / "gallery.html").read_text()


def test_a_rejection_during_a_batch_stops_the_persons_further_videos(campaign):
    def reject_after_the_first(_request):
        if campaign.made:
            decide(campaign.run, version_of(campaign, "ada"), "rejected")

    campaign.while_making = reject_after_the_first
    videos = campaign.generate("ada,a person nods,,,", "ada,a person waves,,,", "bruno,a person smiles,,,")
    assert [video.status for video in videos] == ["completed", "failed", "completed"]
    assert (campaign.column("adapter_decision"), len(campaign.files())) == (["rejected", "rejected", "pending"], 2)


def test_the_results_of_0_7_0_keep_their_columns_and_types(campaign):
    campaign.generate("ada,a person nods,,,kept")
    (row,) = storage.read_table(campaign.out / "results.parquet")
    earlier = {name: cell for name, cell in row.items() if not name.startswith("adapter_")}
    assert not results.is_first_format(earlier)
    assert results.copied_cells(earlier) == {"note": "kept"}
    assert str(results.schema_of([earlier]).field("compute_seconds").type) == "double"
    assert "adapter:" not in gallery.render([earlier])
