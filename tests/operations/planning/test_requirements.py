"""Tests the check of a machine's driver, GPU memory, host memory and CPUs before a run.

`require_machine` raises an error if the machine cannot finish the run, and returns warnings for uncertain shortages.
"""

import pytest
from typer.testing import CliRunner

from magicid import recipe
from magicid.cli import app
from magicid.errors import MagicIDError
from magicid.operations.planning import _fitting, _requirements, cards
from magicid.operations.planning.sizes import published_sizes
from magicid.utils import machine
from ray_jobs.clips import layout, stages
from tests.fake_gpus import fake_gpus, set_host_memory  # noqa: F401


@pytest.fixture
def desktop(fake_gpus, monkeypatch):  # noqa: F811
    """Return a function that simulates a machine with one RTX 4090, of which other programs use `used_mib`."""

    def install(used_mib=900, driver="580.95.05", cpus=4, gib=64):
        fake_gpus(f"NVIDIA GeForce RTX 4090, 24564, 8.9, {used_mib}, {driver}")
        monkeypatch.setattr("torch.cuda.is_available", lambda: driver >= "580")
        monkeypatch.setattr("torch.cuda.is_initialized", lambda: False)
        monkeypatch.setattr(machine, "torch_cuda_version", lambda: "13.2")
        monkeypatch.setattr(machine, "cpus", lambda: cpus)
        set_host_memory(monkeypatch, gib)

    return install


@pytest.mark.parametrize(
    ("flaw", "problem"),
    [
        ({"driver": "570.86"}, r"driver is 570\.86.* needs 580.*CUDA 12 build"),
        ({"gib": 16}, r"needs an estimated 18 GiB of host memory per GPU, but there are only 16\.0"),
        ({"cpus": 2}, "needs 4 of this machine's 2 CPUs"),
        ({"used_mib": 24100}, "does not fit.*Other programs hold"),
    ],
)
def test_an_unfit_machine_is_rejected_unless_another_will_train(desktop, monkeypatch, flaw, problem):
    desktop(**flaw)
    settings = recipe.load("wan22-5b")
    with pytest.raises(MagicIDError, match=problem):
        _requirements.require_machine(settings)
    assert {found.level for found in _requirements.findings(settings, cluster_cpus=8, cluster_gpu_gib=79)} == {"ok"}
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    (warning,) = _requirements.require_machine(settings)
    assert "must run on another one" in warning


@pytest.mark.parametrize(("gib", "subjects"), [(24, ["host memory"]), (32, [])])
def test_host_memory_below_the_estimate_is_a_warning(desktop, gib, subjects):
    desktop(gib=gib)
    assert [line.partition(":")[0] for line in _requirements.require_machine(recipe.load("wan22-5b"))] == subjects


@pytest.mark.parametrize(("used_mib", "gib"), [(0, cards.get("rtx4090").gib), (900, 22.6)])
def test_the_trial_offloads_its_text_encoder_on_a_real_rtx_4090(desktop, used_mib, gib):
    desktop(used_mib)
    output = CliRunner().invoke(app, ["plan", "--recipe", "wan-trial", "--memory.training_gib=0", "--details"]).output
    assert f"offload_text_encoder=true for a GPU with {gib} GiB. The estimated peak is 18.1 GiB" in output


@pytest.mark.parametrize("name", recipe.shipped())
@pytest.mark.parametrize("gpu_gib", [22, 79])
def test_the_cpus_are_those_of_the_largest_phase(name, gpu_gib):
    settings = recipe.load(name)
    fitted = _fitting.fit(settings, published_sizes(settings), gpu_gib).recipe
    phases = [
        *layout.phases(fitted, stages.STAGES),
        *layout.phases(fitted, [stages.EncodePhotos, stages.ScoreIdentity]),
    ]
    assert _requirements._phase_cpus(settings) == max(sum(each.cpus for each in phase.processes) for phase in phases)


def test_cuda_numbers_the_gpus_as_nvidia_smi_does_or_the_user_is_warned(desktop, monkeypatch):
    desktop()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert _requirements.require_machine(recipe.load("wan-trial")) == []
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "FASTEST_FIRST")
    (warning,) = _requirements.require_machine(recipe.load("wan-trial"))
    assert "CUDA_DEVICE_ORDER=PCI_BUS_ID" in warning
