"""A job continues when a host stops answering without closing its connections."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from tests.ray_jobs import job
from tests.ray_jobs.chaos import results, scenarios
from tests.ray_jobs.chaos.places import Place
from tests.ray_jobs.chaos.trial import ONE_START_S, Trial, judge, smallest
from tests.serve.soak import report

pytestmark = [pytest.mark.soak, pytest.mark.timeout(4 * ONE_START_S)]

# A host has two CPUs, so each rank needs its own.
SETTINGS = ["--resources.workers_per_slot=2", "--resources.worker_cpus=1.5", "--hpo.rounds=1"]


def start(folder) -> Trial:
    folder.mkdir()
    place = Place(str(folder / "run"))
    manifest = job.write_people(folder, "ada")
    trial = Trial("cut", 1, folder, place, [*smallest(place.out), *SETTINGS, "--identities", str(manifest)])
    trial.submit()
    return trial


def cut_and_replace(trial: Trial, process: str, expected_hosts: int, *, with_controller: bool | None = None) -> float:
    """Cut a host that runs the process, add a host as an autoscaler does, and return the seconds until new progress.

    Progress is a result file or an HPO checkpoint. Unless it is None, `with_controller` says whether the cut host also
    runs Ray Train's controller.
    """
    hosts = [host for host in trial.cluster.workers if host.runs(process)]
    assert len(hosts) == expected_hosts
    (host,) = [host for host in hosts if with_controller in (None, bool(host.runs("TrainController")))]
    cut_at = time.monotonic()

    def cut(_) -> str:
        trial.cluster.network.cut(host)
        host.kill()  # The run's folder is mounted, so the cut alone would not stop its writes. No peer gets a reset.
        return process

    trial.inject(cut)
    results_at_cut = trial.place.made()
    trial.cluster.grow_to(2)
    trial.wait_until(lambda: sum(bool(host.runs(process)) for host in trial.cluster.workers) == expected_hosts)
    trial.wait_until(lambda: trial.place.made() > results_at_cut or scenarios.has_new_hpo_checkpoint(trial))
    return round(time.monotonic() - cut_at)


def test_cutting_a_generator_a_rank_and_the_controller_does_not_change_the_adapter(tmp_path) -> None:
    with report.trial("cuts of a clip generator, one of two ranks and Ray Train's controller") as measurements:
        with closing(start(tmp_path / "disturbed")) as trial:
            trial.wait_until(lambda: scenarios.has_finished_sft(trial))
            photo_clips = results.clip_names(trial.place)
            trial.wait_until(lambda: results.clip_names(trial.place) > photo_clips)
            measurements["s until generation continued"] = cut_and_replace(trial, "StoppableStageGroup", 1)
            trial.wait_until(lambda: scenarios.has_new_hpo_checkpoint(trial))
            measurements["s until training continued"] = cut_and_replace(
                trial, "RayTrainWorker", 2, with_controller=False
            )
            measurements["s until a new controller continued"] = cut_and_replace(
                trial, "RayTrainWorker", 2, with_controller=True
            )
            trial.to_the_end()
        with closing(start(tmp_path / "undisturbed")) as undisturbed:
            undisturbed.to_the_end()
        judge(trial, results.reference(undisturbed.place))
        assert trial.outcome.problems == undisturbed.outcome.problems == []
        assert (trial.outcome.submissions, trial.outcome.adapters) == (1, 1)
