"""`make serve`: whose the key is, from the first start to those after the demo."""

from __future__ import annotations

import socket
import sys
from pathlib import Path

import pytest
import ray

from magicid import adapters, recipe
from magicid.errors import MagicIDError
from magicid.runs.directory import Run
from serve import local
from serve.local_access import set_up_access
from serve.parts import open_database, open_tenants
from serve.records.audit import AuditLog
from serve.settings import ServeSettings, load
from tests.serve.endpoint import publish


def test_a_start_replaces_no_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MAGICID_API_KEY", raising=False)
    settings = ServeSettings(adapters=str(tmp_path / "run"), data=str(tmp_path / "data"))
    publish(settings.adapters, "ada", "team-a")
    first = set_up_access(settings, ["ada"])
    given = open_tenants(settings).rotate("team-a")  # by the operator
    again = set_up_access(settings, ["ada"])
    assert f"magicid admin rotate team-a data={tmp_path}/data" in again
    monkeypatch.setenv("MAGICID_API_KEY", own := "a key that the operator has of elsewhere")
    for _ in range(2):
        assert set_up_access(settings, ["ada"]) == "the one in MAGICID_API_KEY"
    found = [open_tenants(settings).authenticate(key) for key in (first, given, own)]
    assert [each and each.name for each in found] == [None, "team-a", "team-a"]
    log = AuditLog(open_database(settings.database_url)).read(subject="team-a")
    assert [line.action for line in log] == ["tenant.add", "tenant.grant", "tenant.rotate", "tenant.admit"]
    open_tenants(settings).rotate("team-a")
    assert open_tenants(settings).authenticate(own) is None, "an operator ends all of them"


def test_a_key_that_was_there_before_the_demo_opens_its_identities(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = "a key that somebody has kept for long"
    monkeypatch.setenv("MAGICID_API_KEY", key)
    settings = ServeSettings(adapters=str(tmp_path / "run"), data=str(tmp_path / "data"))
    for people in ([], ["ada"], ["ada", "bruno"]):
        for person in people:
            publish(settings.adapters, person, "face-world")
        set_up_access(settings, adapters.list_identities(settings.adapters))
        tenant = open_tenants(settings).authenticate(key)
        assert (tenant.name, tenant.grants) == ("local", frozenset(people))


def test_a_run_is_served_without_its_key_and_a_port_by_one_endpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    publish(f"{tmp_path}/run", "ada", "face-world")
    served = []
    monkeypatch.setattr(local, "serve_until_interrupted", lambda values, port, ready: served.append(values["adapters"]))
    with socket.socket() as other:
        other.bind((local.HOST, 0))
        port = str(other.getsockname()[1])
        arguments = ["magicid serve", "--port", port, f"{tmp_path}/run", f"data={tmp_path}/data"]
        monkeypatch.setattr(sys, "argv", arguments)
        other.listen()
        with pytest.raises(SystemExit):
            local.main()
        assert f"error port {port} cannot be used" in capsys.readouterr().err
    local.main()
    assert served == [f"{tmp_path}/run"]


def test_settings_may_stand_anywhere_and_a_secret_is_told_nowhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    publish(f"{tmp_path}/run", "ada", "face-world")
    secret = "whsec_" + "A" * 40
    served = []
    monkeypatch.setattr(local, "serve_until_interrupted", lambda values, port, ready: served.append((port, values)))
    command = ["magicid serve", f"{tmp_path}/run", "--port", "0", f"data={tmp_path}/data", f"webhook_secret={secret}"]
    monkeypatch.setattr(sys, "argv", command)
    local.main()
    ((port, values),) = served
    assert (port, values["webhook_secret"]) == (0, secret)
    monkeypatch.setattr(sys, "argv", [*command[:-1], f"--webhook-secret={secret}"])
    with pytest.raises(SystemExit):
        local.main()
    told = capsys.readouterr()
    assert "there is no option --webhook-secret" in told.err
    assert secret not in told.err + told.out
    monkeypatch.setenv("MAGICID_WEBHOOK_SECRET", secret)  # which `ps` does not show
    assert load({}).webhook_secret == secret


def test_a_run_is_served_by_the_video_model_it_was_made_with(tmp_path: Path) -> None:
    Run(str(tmp_path)).open(recipe.load("wan-480p"), "b" * 64)
    values = local.as_trained({"adapters": str(tmp_path)})
    settings = load(values)
    assert (recipe.load(settings.recipe).name, settings.replica_gpus) == ("wan-480p", 1)
    assert local.as_trained({"adapters": str(tmp_path), "recipe": "face-world"})["recipe"] == "face-world"
    assert local.as_trained({"adapters": "s3://bucket/run"}) == {"adapters": "s3://bucket/run"}


def test_what_cannot_start_is_refused_before_anything_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(local, "serve_until_interrupted", lambda *_: pytest.fail("it was started"))
    for setting, told in {
        "recipe=nope": "no recipe 'nope'",
        "max_frames=1": "endpoint setting max_frames",
        "webhook_secret=short": "endpoint setting webhook_secret",
        "compiler=fast": "endpoint setting compiler: torch has no 'fast'",
        f"{tmp_path}/none": f"there is no run {tmp_path}/none",
        "clips=/proc/none": "cannot write",
        f"certificate={tmp_path}/none.pem": "cannot read the certificate",
    }.items():
        monkeypatch.setattr(sys, "argv", ["magicid serve", "--port", "0", f"data={tmp_path}/data", setting])
        with pytest.raises(SystemExit):
            local.main()
        assert f"error {told}" in capsys.readouterr().err


def test_replicas_that_do_not_fit_are_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "cluster_resources", lambda: {"CPU": 2.0})
    local.check_room(ServeSettings(min_replicas=1))
    local.check_room(ServeSettings(replica_gpus=1))  # the first video would wait, as on a cluster whose GPUs are away
    with pytest.raises(
        MagicIDError, match=r"replica_gpus=1 want 1 GPUs: this machine has 0 for them — lower replica_gpus"
    ):
        local.check_room(ServeSettings(min_replicas=1, replica_gpus=1))


def test_an_endpoint_that_does_not_start_says_why_in_a_sentence() -> None:
    told = """The deployment failed to start 3 times in a row. Error:
ray::ServeReplica:magicid:Engine.initialize_and_get_metadata() (pid=1)
    raise RuntimeError(traceback.format_exc()) from None
RuntimeError: Traceback (most recent call last):
  File "serve/replica/deployment.py", line 36, in own_device
magicid.errors.MagicIDError: torch cannot use CUDA — see whether `nvidia-smi` works
"""
    assert local.why_not(["it failed", told, ""]) == "torch cannot use CUDA — see whether `nvidia-smi` works"
    assert local.why_not(["it failed", ""]) == "it failed"
