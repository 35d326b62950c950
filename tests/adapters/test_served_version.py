"""Tests that the HTTP endpoint, the commands and the Python API choose the same version of a person's adapter.

A name without `@` follows the alias `prod`. An alias can also have a canary version, which the endpoint chooses if a
request's random `draw` is below the canary's share. `command` runs `magicid adapters`.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors.torch import load_file

from magicid import adapters, storage
from magicid.errors import AdapterError, StorageError
from serve.catalog.published import PublishedAdapters
from serve.records.tenants import Tenant
from tests.adapters.export_builders import command, matrices, publish

ADMIN = Tenant("root", True, 1.0, 1, 1, frozenset())


@pytest.fixture
def versions(tmp_path: Path) -> list[adapters.AdapterRef]:
    """Two versions of zoe, whose weights are all 1 and all 2. The second was promoted and then rolled back."""
    refs = [publish(tmp_path, matrices("transformer.blocks.0.attn1.to_q", value=value)) for value in (1.0, 2.0)]
    for ref in refs:
        adapters.set_alias(str(tmp_path), "zoe", "prod", ref.version)
    adapters.rollback(str(tmp_path), "zoe", "prod")
    return refs


@pytest.mark.parametrize(("name", "number"), [("ZOE", 1), ("zoe@prod", 1), ("zoe@latest", 2)])
def test_a_rolled_back_version_is_copied_only_if_it_is_named(tmp_path: Path, versions, name: str, number: int) -> None:
    command("export", tmp_path, name, "--format", "peft", "--out", tmp_path / "export")
    command("push", tmp_path, name, tmp_path / "copy")
    (exported,) = (tmp_path / "export").glob("*.safetensors")
    assert {tensor.max().item() for tensor in load_file(exported).values()} == {number}
    assert adapters.read_manifest(str(tmp_path / "copy"))["version"] == versions[number - 1].version


def test_only_the_endpoint_uses_a_canary_and_find_ignores_the_alias(tmp_path: Path, versions) -> None:
    run = str(tmp_path)
    old, new = versions
    adapters.set_alias(run, "zoe", "prod", old.version, canary_version=new.version, canary_share=1.0)
    person = PublishedAdapters(run, "b" * 64).person("zoe", ADMIN)
    assert [person.choose(None, draw).version for draw in (0.5, 1.0)] == [new.version, old.version]
    assert adapters.resolve_usable_version(run, "zoe") == adapters.served_version(run, "zoe") == old
    assert adapters.resolve_usable_version(run, f"zoe@{new.version[:6]}") == adapters.look_up_version(run, "zoe") == new


def test_no_other_version_stands_in_if_the_alias_cannot_be_followed(tmp_path: Path, versions) -> None:
    run = str(tmp_path)
    storage.remove(versions[0].location)
    with pytest.raises(AdapterError, match="prod of zoe points to a version that is missing"):
        adapters.resolve_usable_version(run, "zoe")
    storage.write_bytes(tmp_path / "adapters/zoe/aliases.json", b"{")
    with pytest.raises(AdapterError, match=r"aliases\.json is damaged"):
        adapters.resolve_usable_version(run, "zoe")
    with pytest.raises(AdapterError, match="has no adapter nobody"):
        adapters.resolve_usable_version(run, "nobody")
    assert adapters.resolve_usable_version(run, "zoe@latest") == versions[1]


def test_one_unreadable_folder_hides_no_other_identity(tmp_path: Path, versions, monkeypatch, caplog) -> None:
    adapters.publish(str(tmp_path), "ada", b"weights", adapters.AdapterManifest("b" * 64, "", 1, 1.0))
    published = PublishedAdapters(str(tmp_path), "b" * 64, refresh_s=0)
    fingerprints = storage.fingerprints

    def deny_ada(folder: str) -> dict[str, str]:
        if not folder.endswith("zoe"):
            raise StorageError("cannot list adapters/ada", "check that the folder is readable")
        return fingerprints(folder)

    monkeypatch.setattr(storage, "fingerprints", deny_ada)
    for _ in range(2):
        assert [person.identity_id for person in published.people(ADMIN)] == ["zoe"]
    assert caplog.text.count("cannot list adapters/ada") == 1


def test_an_outage_does_not_start_a_listing_of_every_identity(tmp_path: Path, versions, monkeypatch) -> None:
    listed = []

    def time_out(folder: str) -> None:
        listed.append(folder)
        raise StorageError("cannot list adapters", "try again") from TimeoutError()

    monkeypatch.setattr(storage, "fingerprints", time_out)
    with pytest.raises(StorageError):
        PublishedAdapters(str(tmp_path), "b" * 64).people(ADMIN)
    assert listed == [f"{tmp_path}/adapters"]
