"""Every process plans with the same description of the machine, and only for its own work."""

import logging
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError, MagicIDError
from magicid.operations import video
from magicid.operations.planning import _fitting, _requirements, cards, rehearsal
from magicid.operations.planning._machine import Machine
from magicid.operations.planning._memory import KnownVideos
from magicid.runs.directory import Run
from magicid.utils import _process_limits
from magicid.videos._generation.request import VideoRequest
from ray_jobs.runtime import gpus as cluster_gpus
from serve.replica.gpu import fit_to_gpu
from serve.settings import ServeSettings

RTX_4090 = "NVIDIA GeForce RTX 4090, 24564, 8.9, 600"  # The display holds 600 MiB.
RTX_5090 = "NVIDIA GeForce RTX 5090, 32607, 12.0, 600"
GPU_RECIPES = ["wan-trial", "wan22-5b", "wan-480p", "wan22-480p", "hunyuan-480p", "hunyuan-paper"]
VARIANTS = [{}, {}, {"backbone.compile": True}, {"lora.rank": 64}, {"sampling.frames": 81}, {"hpo.steps": 0}]


def start_job(recipe, folder, explicit=(), report=print):
    run = Run(str(folder))
    stored, running = cluster_gpus.fit_to_cluster(recipe, run, explicit, report)
    run.open(stored, "base")
    return run, running


def generate(run, **work):
    recipe = run.recipe().without_fast_mode()
    return video._fit_to_gpu(recipe, 0, (), KnownVideos(max_frames=recipe.sampling.frames, **work))


@pytest.mark.slow
def test_a_machine_that_may_train_can_generate_and_check_announces_each_choice(install, tmp_path, caplog):
    caplog.set_level(logging.INFO, "magicid.serve")
    outcomes = Counter()
    for seed in range(60):
        chance = random.Random(seed)
        overrides = chance.choice(VARIANTS)
        recipe = recipes.load(chance.choice(GPU_RECIPES), overrides)
        card = chance.choices(list(cards.CARDS.values()), [1 / card.gib for card in cards.CARDS.values()])[0]
        gpus = [f"{card.title}, {1024 * (card.gib + 0.5)}, 8.9, {chance.randrange(3000)}"] * chance.choice([1, 1, 2])
        install(*gpus, host_gib=1024)
        least_gib = len(gpus) * Machine.local().fit(recipe, overrides)._resident_host_gib
        # Two estimates are most likely to disagree on a machine that is only just large enough.
        install(*gpus, host_gib=least_gib + 0.01 if least_gib and seed % 2 else chance.uniform(12, 80))
        print(seed, recipe.name, overrides, gpus, Machine.local().host)

        findings = list(_requirements.findings(recipe, overrides))
        announced = {finding.subject: finding for finding in reversed(findings)}
        if any(finding.level == "error" for finding in findings):
            with pytest.raises(MagicIDError):
                start_job(recipe, tmp_path / str(seed), overrides)
            outcomes["rejected"] += 1
            continue
        lines = []
        run, running = start_job(recipe, tmp_path / str(seed), overrides, lines.append)
        assert_same_choice(announced[_requirements.JOB], lines)
        assert rehearsal.fit_to_local_gpu(recipe, overrides).recipe == running
        outcomes[
            "streams" if running.memory.stream_for_generation else running.backbone.storage_dtype or "resident"
        ] += 1

        caplog.clear()
        assert generate(run).backbone.storage_dtype == running.backbone.storage_dtype
        assert_same_choice(announced[_requirements._VIDEO], caplog.messages)
        cluster_gpus.fit_generator(run.recipe().without_fast_mode(), KnownVideos(), (), print)

        caplog.clear()
        settings = ServeSettings(recipe=run.path("recipe.toml"), adapters=run.location, replica_gpus=1)
        if announced[_requirements.ENDPOINT].level == "ok":
            fit_to_gpu(settings)
            assert_same_choice(announced[_requirements.ENDPOINT], caplog.messages)
        else:
            with pytest.raises(GpuMemoryError):
                fit_to_gpu(settings)
    assert outcomes.keys() == {"rejected", "streams", "float8", "resident"}


def assert_same_choice(announced, lines):
    """Compare the settings, the GPU's size and both peaks. Only `check` repeats the settings that the run stores."""
    (summary,) = (line for line in lines if "The estimated peak" in line)
    settings, _, figures = summary.partition(" for a GPU with ")
    assert figures in announced.problem
    assert all(word.rstrip(",") in announced.problem for word in settings.split() if "=" in word)


def test_generate_plans_for_steering_only_if_it_steers(install, tmp_path):
    install(RTX_4090, host_gib=62.6)
    run, running = start_job(recipes.load("wan22-480p"), tmp_path / "run")
    assert generate(run).memory.stream_for_generation == running.memory.stream_for_generation
    with pytest.raises(GpuMemoryError, match="turn steering off"):
        generate(run, steers=True)


def test_a_batch_plans_for_its_most_demanding_requests():
    plain = VideoRequest("a man", 81, 480, 832, 16, 9, 5.0, 0)
    steered = VideoRequest("two men", 33, 480, 832, 16, 9, 5.0, 0, people=2, steering=0.1)
    assert KnownVideos.of([plain]) == KnownVideos(max_frames=81)
    assert KnownVideos.of([plain, steered]) == KnownVideos(max_frames=81, people=2, steers=True)


def test_a_run_that_was_tuned_elsewhere_streams_instead_of_changing_results(install, tmp_path):
    install("NVIDIA H100, 81559, 9.0", host_gib=125.6)
    run, running = start_job(recipes.load("wan-480p", {"backbone.compile": True}), tmp_path / "run")
    assert running.backbone.compile
    install(RTX_4090, host_gib=125.6)
    served, _ = fit_to_gpu(ServeSettings(recipe=run.path("recipe.toml"), adapters=run.location, replica_gpus=1))
    for chosen in (generate(run), served):
        assert chosen.backbone == recipes.load("wan-480p", {"backbone.compile": False}).backbone
        assert chosen.memory.stream_for_generation


@pytest.mark.parametrize("speed", [{"backbone.compile": True}, {"trainer.gradient_checkpointing": False}])
def test_a_jobs_speed_setting_gives_way_and_the_same_command_resumes(install, tmp_path, speed):
    install(RTX_5090, host_gib=62.6)
    for _ in range(2):
        run, running = start_job(recipes.load("wan-480p", speed), tmp_path / "run", speed)
        assert running.content_sha256 == run.recipe().content_sha256 == recipes.load("wan-480p").content_sha256


def test_a_replica_leaves_room_for_the_display_but_not_for_rays_processes(install, monkeypatch):
    monkeypatch.setattr("magicid.clips.distillation.check", lambda recipe: None)
    monkeypatch.setenv(cluster_gpus._HELD_GPU_GIB, "{}")
    settings = ServeSettings(recipe="wan22-5b", replica_gpus=1)
    install("NVIDIA GeForce RTX 4090, 24564, 8.9, 2500", host_gib=62.6)
    before_ray = fit_to_gpu(settings)
    assert before_ray[0].memory.stream_for_generation
    cluster_gpus.remember_other_programs()

    install("NVIDIA GeForce RTX 4090, 24564, 8.9, 20000", host_gib=62.6)  # A trainer is about to exit.
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "a"))
    monkeypatch.setattr("ray.nodes", lambda: [{"NodeID": "a", "Resources": {"GPU": 1}}])
    assert fit_to_gpu(settings) == before_ray
    monkeypatch.delenv(cluster_gpus._HELD_GPU_GIB)
    assert cluster_gpus.node_machine().gpus[0].free_gib == 23.5, "a cluster's node counts as empty"


@pytest.mark.parametrize("limit", [".wslconfig", "Slurm's --mem-per-gpu", "container's memory limit", "more RAM"])
def test_every_rejection_names_what_limits_the_host_memory(install, monkeypatch, tmp_path, limit):
    install(RTX_4090, host_gib=31.2)
    monkeypatch.setattr(_process_limits, "is_wsl", lambda: limit == ".wslconfig")
    if "Slurm" in limit:
        for name, value in {"JOB_ID": "1", "GPUS_ON_NODE": "1", "MEM_PER_GPU": "30000"}.items():
            monkeypatch.setenv(f"SLURM_{name}", value)
    if "container" in limit:
        (tmp_path / "memory.max").write_text(str(30 << 30))
        (tmp_path / "memory.stat").write_text(f"anon {4 << 30}\nfile {20 << 30}\n")
        monkeypatch.setattr(_process_limits, "_control_groups", lambda controller: [tmp_path])
        assert Machine.local().host.free_gib == 26
    recipe = recipes.load("wan22-480p")
    for start in (
        lambda: _requirements.require_machine(recipe),
        lambda: start_job(recipe, tmp_path / "run"),
        lambda: video._fit_to_gpu(recipe, 0, ()),
        lambda: cluster_gpus.fit_generator(recipe, KnownVideos(), (), print),
        lambda: fit_to_gpu(ServeSettings(recipe=recipe.name, replica_gpus=1)),
    ):
        with pytest.raises(MagicIDError, match=limit):
            start()


def test_host_memory_in_use_causes_a_warning_but_never_float8(install, tmp_path):
    install(RTX_5090, host_gib=62.6, busy_gib=40)
    (warning,) = _requirements.require_machine(recipes.load("wan-480p"))
    assert "other programs leave only 22.6 GiB" in warning
    lines = []
    _, running = start_job(recipes.load("wan-480p"), tmp_path / "run", report=lines.append)
    assert warning in lines
    assert not any(_fitting.recipe_value(running, key) for key in _fitting.LOSSY)
