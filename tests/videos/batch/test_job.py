"""The batch job checks its rows, resumes, survives faults and obeys consent.

The job turns a table of requests into video files. `campaign` has adapters of ada and bruno, but none of zoe. Its
`generate` runs the job in this process on CSV rows of `person,prompt,file,seed,note`, and a further call resumes in the
same folder. The fake model calls `while_making`, and then returns the request's JSON as the video. `made` lists the
last job's generated prompts, `loaded` lists the recipe of each model load, and `column` reads the table of results.
"""

import sys
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from magicid import adapters, api
from magicid.errors import GpuMemoryError, MagicIDError, ModerationUnavailable, SigningUnavailable
from magicid.evaluation.verdict import Assessor, Verdict
from magicid.people.privacy import consent
from magicid.recipe import Pool
from magicid.runs.attempts import Attempts
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.request import NOT_VERIFIED, VideoRejected
from magicid.videos._watermarks import Marking
from ray_jobs import generate, video_pool
from tests.adapters.authorities import INTERMEDIATE, leaf, timestamp_authority
from tests.serve import people

EXAMPLE = Path(__file__).parents[3] / "examples" / "videos.csv"


def raising(error, prompt):
    def fail(request):
        if request.prompt == prompt:
            raise error

    return fail


def test_a_bad_row_gets_its_line_and_cause_and_the_others_run(campaign, capsys):
    (campaign.out / "videos").mkdir(parents=True)
    (campaign.out / "videos/mine.mp4").write_text("a user's own file")
    causes = {
        "zoe,nods": "no adapter of 'zoe'",
        ",nods": "names no person",
        "ada,": "prompt is empty",
        "ada,nods,,many": "seed is invalid",
        "ada,nods,../up": "file name",
        "ada,nods,same": "line 8 has the same file name",
        "bruno,nods,SAME.mp4": "line 7 has the same file name",
        "ada,nods,mine": "another file of this name",
        "ada@\x1b[2J,nods": "no adapter",
    }
    *bad, good = campaign.generate(*causes, "ADA + bruno,nods,both,7,=1+1")
    output = capsys.readouterr().out
    for line, (video, cause) in enumerate(zip(bad, causes.values(), strict=True), start=2):
        assert video.status == "invalid"
        assert cause in video.problem
        assert f"line {line}: " in output
    assert "\x1b[2J" not in output
    assert (good.people, good.location) == (("ada", "bruno"), str(campaign.out / "videos/both.mp4"))
    assert (campaign.column("seed")[-1], campaign.column("note")[-1]) == (7, "=1+1")
    assert campaign.made == ["nods"]
    assert campaign.files() == ["both.mp4", "mine.mp4"]


def test_a_dry_run_of_the_example_writes_nothing(campaign, tmp_path, capsys):
    before = sorted(tmp_path.rglob("*"))
    result = api.generate_batch(campaign.run, campaign.out, requests=EXAMPLE, dry_run=True)
    assert {video.status for video in result.videos} == {"pending"}
    assert result.gpu_hours > 0
    output = capsys.readouterr().out
    assert "Estimated GPU-hours" in output
    assert "does not know" not in output
    assert sorted(tmp_path.rglob("*")) == before


def test_equal_rows_get_different_videos_and_keep_them_when_reordered(campaign):
    rows = ["ada,nods,,,first", "ADA,nods,,,second", "ada,nods,,0,third", "ada,nods,named", "bruno,nods"]
    campaign.generate(*rows)
    files = campaign.column("file")
    assert len({*files}) == len({*campaign.column("seed")}) == 5
    campaign.generate(*reversed(rows))
    assert campaign.column("file") == files[::-1]
    assert not campaign.made
    assert len(campaign.loaded) == 1


def test_identical_rows_each_get_their_own_video(campaign):
    campaign.generate("ada,nods", "ada,nods")
    assert campaign.column("status") == ["completed"] * 2
    assert len({*campaign.column("file")}) == len({*campaign.column("seed")}) == 2


def test_the_log_names_a_failure_while_the_batch_still_runs(campaign, capsys):
    output_before = {}

    def reject_nods(request):
        output_before[request.prompt] = capsys.readouterr().out
        if request.prompt == "nods":
            raise VideoRejected("no clip passed", "change the seed", NOT_VERIFIED)

    campaign.while_making = reject_nods
    campaign.generate("ada,nods", "ada,talks")
    assert "no clip passed" in output_before["talks"]


def test_a_removed_row_does_not_pass_its_video_to_an_equal_request(campaign):
    _, second = campaign.generate("ada,nods,,,first", "ada,nods,,,second")
    assert campaign.generate("ada,nods,,,second")[0].location == second.location


def test_a_rejected_video_is_repeated_only_after_an_edit(campaign):
    campaign.while_making = raising(VideoRejected("no clip passed", "change the seed", NOT_VERIFIED), "nods")
    (rejected,) = campaign.generate("ada,nods,a")
    assert (rejected.status, campaign.files()) == ("failed", [])
    campaign.while_making = lambda request: None
    assert campaign.generate("ada,nods,a") == [rejected]
    campaign.generate("ada,nods,a,2")
    assert campaign.files() == ["a.mp4"]


def test_only_edited_rows_and_lost_files_are_repeated(campaign):
    campaign.generate("ada,nods,a", "ada,talks,b,,old", "ada,jumps,c")
    (campaign.out / "videos/c.mp4").unlink()
    campaign.generate("ada,walks,a", "ada,talks,b,,new", "ada,jumps,c")
    assert campaign.made == ["walks", "jumps"]
    assert campaign.column("note")[1] == "new"
    assert "walks" in (campaign.out / "videos/a.mp4").read_text()


def test_a_resumed_job_may_change_a_memory_setting_but_not_the_label(campaign):
    campaign.generate("ada,nods")
    campaign.generate("ada,nods", overrides={"backbone.tile_vae": True})
    assert not campaign.made
    with pytest.raises(MagicIDError, match="default options, but this job has --visible-label"):
        campaign.generate("ada,nods", visible_label=True)
    assert len(campaign.files()) == 1


def test_a_resumed_job_must_keep_its_watermark_and_its_time_stamps(campaign, tmp_path):
    with timestamp_authority(tmp_path / "authority") as authority:
        load = mock.Mock(wraps=campaign.load)
        campaign.generate("ada,nods", watermark=True, timestamp_url=authority.url, maker=load)
        safeguards = load.call_args.args[-1]
        assert (safeguards.marking, safeguards.signer.timestamp_url) == (Marking(), authority.url)
        with pytest.raises(MagicIDError, match="started with --watermark, but"):
            campaign.generate("ada,nods", timestamp_url=authority.url)
        with pytest.raises(MagicIDError, match="started with time stamps, but"):
            campaign.generate("ada,nods", watermark=True)
        authority.failure = "overloaded"
        with pytest.raises(SigningUnavailable):
            campaign.generate("ada,nods", "ada,talks", watermark=True, timestamp_url=authority.url)
    assert (campaign.made, campaign.column("status")) == ([], ["completed", "pending"])


def test_a_batch_warns_before_its_certificate_expires(campaign, tmp_path, capsys):
    certificate, key = leaf(end=29).write(tmp_path / "signing", INTERMEDIATE)
    campaign.generate("ada,nods", certificate=certificate, private_key=key, dry_run=True)
    assert "chain expires on" in capsys.readouterr().out


def test_an_interrupted_batch_resumes_with_its_versions(campaign):
    campaign.while_making = raising(KeyboardInterrupt(), "talks")
    with pytest.raises(KeyboardInterrupt):
        campaign.generate("ada,nods", "ada,talks")
    assert campaign.column("status") == ["completed", "pending"]
    old = campaign.versions["ada"]
    new = people.publish(campaign.run, "ada", 2, "team").version
    campaign.while_making = lambda request: None
    campaign.generate("ada,nods", "ada,talks", f"ada@{new},jumps")
    assert campaign.made == ["talks", "jumps"]
    assert campaign.column("versions") == [old, old, new]
    adapters.delete(campaign.run, "ada", old)
    assert "this batch began with that version" in campaign.generate("ada,walks")[0].problem


def test_a_withdrawal_during_generation_prevents_the_write(campaign, monkeypatch):
    campaign.while_making = lambda request: consent.withdraw(campaign.run, "bruno")
    monkeypatch.setattr(Destination, "deliver", lambda *_: pytest.fail("the video was written"))
    assert campaign.generate("ada + bruno,nods")[0].status == "denied"
    assert campaign.generate("bruno,talks")[0].status == "denied"
    assert not campaign.made


def test_a_withdrawal_during_the_write_removes_the_video(campaign, monkeypatch):
    def withdraw_and_deliver(*arguments, deliver=Destination.deliver):
        consent.withdraw(campaign.run, "ada")
        return deliver(*arguments)

    monkeypatch.setattr(Destination, "deliver", withdraw_and_deliver)
    campaign.generate("ada,nods,a", "bruno,nods,b")
    assert campaign.column("status") == ["denied", "completed"]
    assert campaign.files() == ["b.mp4"]


def test_a_row_that_raises_or_keeps_killing_its_worker_fails_alone(campaign, monkeypatch):
    campaign.while_making = raising(ValueError("broken"), "nods")
    assert [video.status for video in campaign.generate("ada,nods", "ada,talks")] == ["failed", "completed"]
    monkeypatch.setattr(Attempts, "count", lambda self, key: self.limit)
    assert "the process died each time" in campaign.generate("ada,nods")[0].problem


def test_a_full_gpu_enables_a_setting_and_the_repeated_block_skips_its_delivered_video(campaign, monkeypatch):
    def run_out_of_memory(request):
        if request.prompt == "talks" and not campaign.loaded[-1].memory.offload_text_encoder:
            error = GpuMemoryError("the GPU is full", "use a larger one")
            error.stage = "generation"
            raise error

    monkeypatch.setattr(video_pool, "_WANTED_BLOCKS", 1)
    campaign.while_making = run_out_of_memory
    campaign.generate("ada,nods", "ada,talks")
    assert campaign.made == ["nods", "talks"]
    assert len(campaign.loaded) == 2
    assert campaign.column("status") == ["completed"] * 2


def test_a_lasting_outage_stops_the_job_without_failing_rows(campaign):
    campaign.while_making = raising(ModerationUnavailable("the service is silent", "check it"), "talks")
    with pytest.raises(MagicIDError, match="the service is silent"):
        campaign.generate("ada,nods", "ada,talks")
    assert campaign.column("status") == ["completed", "pending"]


def test_a_batch_does_not_need_the_package_of_an_extra_reward(campaign):
    file = Path(campaign.run, "recipe.toml")
    file.write_text(file.read_text().replace("[rewards]\n", '[rewards]\nextra = ["absent:Reward"]\n'))
    assert "absent" in file.read_text()
    assert campaign.generate("ada,nods")[0].status == "completed"


def test_a_missing_policy_is_reported_by_a_dry_run(campaign):
    with pytest.raises(MagicIDError, match=r"missing\.toml"):
        campaign.generate("ada,nods", moderation="missing.toml", dry_run=True)


def test_every_ready_person_gets_every_prompt(campaign, tmp_path, monkeypatch, capsys):
    def with_ready_ada(self, name, version, assess=Assessor.assess):
        return Verdict(name, [], version) if name == "ada" else assess(self, name, version)

    (prompts := tmp_path / "prompts.txt").write_text("# Spring\na {class_word} nods\n\n- a person talks\n")
    with pytest.raises(MagicIDError, match="no person of the run is ready"):
        campaign.generate(requests="", prompts=str(prompts))
    monkeypatch.setattr(Assessor, "assess", with_ready_ada)
    videos = campaign.generate(requests="", prompts=str(prompts))
    assert [(video.line, video.people) for video in videos] == [(2, ("ada",)), (4, ("ada",))]
    assert campaign.made == ["a person nods", "a person talks"]
    assert capsys.readouterr().out.count("bruno is not ready") == 2


@pytest.mark.parametrize(
    ("names", "option", "code"),
    [("ada zoe", "", 0), ("zoe", "", 1), ("ada", "--prompts=both.txt", 2), ("ada zoe", "--strict", 4)],
)
def test_exit_codes(campaign, monkeypatch, names, option, code):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr("os._exit", sys.exit)
    campaign.generate(*(f"{name},nods" for name in names.split()))
    command = f"--run {campaign.run} --out {campaign.out} --requests {campaign.table} {option}"
    assert CliRunner().invoke(generate.app, command).exit_code == code


@pytest.mark.parametrize(
    ("resources", "is_local", "pool", "sizes"),
    [
        ({}, False, Pool(gpus=1, max_size=0), (8, 100)),
        ({"GPU": 32}, False, Pool(gpus=1, max_size=40), (32, 40)),
        ({"GPU": 2}, True, Pool(gpus=1, max_size=0), (2, 2)),
        ({"CPU": 4}, True, Pool(cpus=0.2, max_size=0), (4, 4)),
    ],
)
def test_the_pool_may_outgrow_a_cluster_but_not_a_machine(monkeypatch, resources, is_local, pool, sizes):
    monkeypatch.setattr(video_pool.ray, "cluster_resources", lambda: resources)
    monkeypatch.setattr(video_pool.ray_data, "is_own_instance", lambda: is_local)
    # `sizes` holds the initial and the largest number of actors.
    assert video_pool.pool_sizes(pool, blocks=100) == sizes
