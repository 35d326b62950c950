"""Tests for published adapters: their versions, aliases and deletion, loading by diffusers, and damaged files."""

from __future__ import annotations

import functools
import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from diffusers import HunyuanVideoPipeline, HunyuanVideoTransformer3DModel

from magicid import adapters
from magicid.adapters import AdapterManifest, AdapterRef, Alias, list_versions, publish, to_bytes, verify
from magicid.errors import AdapterError, StorageError
from magicid.training import lora

TARGETS = ["to_q", "to_k", "to_v", "to_out.0"]
MANIFEST = AdapterManifest(base_sha256="b" * 64, recipe_sha256="c" * 64, rank=4, alpha=2.0, metrics={"face_sim": 0.5})


def transformer() -> HunyuanVideoTransformer3DModel:
    torch.manual_seed(0)
    return HunyuanVideoTransformer3DModel(
        in_channels=4,
        out_channels=4,
        num_attention_heads=2,
        attention_head_dim=12,
        num_layers=1,
        num_single_layers=1,
        num_refiner_layers=1,
        text_embed_dim=16,
        pooled_projection_dim=8,
        rope_axes_dim=(4, 4, 4),
    ).eval()


def weights_file(state: dict[str, torch.Tensor]) -> bytes:
    return to_bytes({f"transformer.{name}": tensor for name, tensor in state.items()}, MANIFEST.rank, MANIFEST.alpha)


def trained(model: HunyuanVideoTransformer3DModel, seed: int = 0) -> lora.LoraState:
    lora.attach(model, TARGETS, 4, 2.0)
    random = torch.Generator().manual_seed(seed)
    state = {}
    for name, parameter in lora.parameters(model, lora.POLICY).items():
        state[name] = 0.2 * torch.randn(parameter.shape, generator=random)
        parameter.data.copy_(state[name])
    return state


@functools.cache
def trained_weights(seed: int = 0) -> bytes:
    return weights_file(trained(transformer(), seed))


def output(model: HunyuanVideoTransformer3DModel) -> torch.Tensor:
    random = torch.Generator().manual_seed(3)
    with torch.no_grad():
        return model(
            hidden_states=torch.randn(1, 4, 2, 4, 4, generator=random),
            timestep=torch.tensor([500]),
            encoder_hidden_states=torch.randn(1, 5, 16, generator=random),
            encoder_attention_mask=torch.ones(1, 5),
            pooled_projections=torch.randn(1, 8, generator=random),
            guidance=torch.tensor([6000.0]),
            return_dict=False,
        )[0]


@pytest.fixture
def published(tmp_path: Path) -> AdapterRef:
    return publish(str(tmp_path), "anna", trained_weights(), MANIFEST)


def test_the_pipelines_own_loader_reads_it_with_rank_and_alpha(tmp_path: Path) -> None:
    model = transformer()
    base = output(model)
    ref = publish(str(tmp_path), "anna", weights_file(trained(model)), MANIFEST)
    expected = output(model)
    assert float((expected - base).abs().max()) > 1e-3
    plain = transformer()
    pipeline = HunyuanVideoPipeline(
        text_encoder=None,
        tokenizer=None,
        transformer=plain,
        vae=None,
        scheduler=None,
        text_encoder_2=None,
        tokenizer_2=None,
    )
    pipeline.load_lora_weights(ref.location)
    assert torch.allclose(output(plain), expected, atol=1e-6)


def test_publishing_twice_changes_nothing(tmp_path: Path, published: AdapterRef) -> None:
    files = {f: f.stat().st_mtime_ns for f in tmp_path.rglob("*") if f.is_file()}
    again = publish(str(tmp_path), "anna", weights_file(trained(transformer())), MANIFEST)
    assert again == published
    assert {f: f.stat().st_mtime_ns for f in tmp_path.rglob("*") if f.is_file()} == files


def test_other_weights_become_a_further_version(tmp_path: Path, published: AdapterRef) -> None:
    other = publish(str(tmp_path), "anna", trained_weights(seed=1), MANIFEST)
    assert {ref.version for ref in list_versions(str(tmp_path), "anna")} == {published.version, other.version}
    assert list_versions(str(tmp_path), "nobody") == []


def test_republishing_a_version_makes_it_the_newest_and_updates_its_manifest(tmp_path: Path) -> None:
    run = str(tmp_path)
    first = publish_tiny(run, 1)
    second = publish_tiny(run, 2)
    assert adapters.look_up_version(run, "anna").version == second
    weights = Path(run, "adapters", "anna", first, "pytorch_lora_weights.safetensors").read_bytes()
    again = publish(run, "anna", weights, replace(MANIFEST, owner="team-a", consent="form-17"))
    assert adapters.look_up_version(run, "anna") == again
    assert (again.identity_id, again.version) == ("anna", first)
    manifest = adapters.read_manifest(again.location)
    assert (manifest["owner"], manifest["consent"]) == ("team-a", "form-17")


def test_names_ignore_capitalisation(tmp_path: Path, published: AdapterRef) -> None:
    assert adapters.check_import_allowed(str(tmp_path), "ANNA", MANIFEST.owner) == "anna"
    assert adapters.look_up_version(str(tmp_path), "Anna") == published


def test_a_storage_outage_is_not_reported_as_a_damaged_adapter(
    tmp_path: Path, published: AdapterRef, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unavailable(location: str) -> bytes:
        raise StorageError(f"cannot read {location}: 503", "wait")

    monkeypatch.setattr("magicid.adapters._version_files.read_bytes", unavailable)
    for operation in (list_versions, lambda run, name: adapters.check_import_allowed(run, name, "somebody else")):
        with pytest.raises(StorageError, match="503"):
            operation(str(tmp_path), "anna")


def test_an_ambiguous_version_prefix_is_rejected(tmp_path: Path) -> None:
    run = str(tmp_path)
    versions = [publish_tiny(run, seed) for seed in range(1, 18)]  # Of 17 versions, two start with the same hex digit.
    digit = next(v[0] for v in versions if sum(other[0] == v[0] for other in versions) > 1)
    with pytest.raises(AdapterError, match=rf"anna@{digit} may be \d+ versions: .* — give more digits"):
        adapters.look_up_version(run, f"anna@{digit}")
    assert adapters.look_up_version(run, f"anna@{versions[0][:11]}").version == versions[0]


def test_rollback_skips_deleted_versions(tmp_path: Path) -> None:
    run = str(tmp_path)
    versions = [publish_tiny(run, seed) for seed in (1, 2, 3)]
    for version in versions:
        adapters.set_alias(run, "anna", "prod", version)
    adapters.delete(run, "anna", versions[1])
    assert adapters.rollback(run, "anna", "prod").version == versions[0]


def test_rollback_fails_if_every_other_version_was_deleted(tmp_path: Path) -> None:
    run = str(tmp_path)
    first_version = publish_tiny(run, 1)
    second_version = publish_tiny(run, 2)
    for version in (first_version, second_version, first_version):
        adapters.set_alias(run, "anna", "prod", version)
    adapters.delete(run, "anna", second_version)
    with pytest.raises(AdapterError, match=f"has no existing version to restore before {first_version}"):
        adapters.rollback(run, "anna", "prod")


def test_the_manifest_records_how_the_adapter_was_made(published: AdapterRef) -> None:
    manifest = verify(published.location, "b" * 64)
    assert manifest["sha256"] == published.sha256
    assert published.version == published.sha256[:12]
    assert manifest["rank"] == 4
    assert manifest["alpha"] == 2.0
    assert manifest["metrics"] == {"face_sim": 0.5}
    assert manifest["identity_id"] == "anna"


def test_another_base_is_refused(published: AdapterRef) -> None:
    with pytest.raises(AdapterError, match="base model"):
        verify(published.location, "d" * 64)


@pytest.mark.parametrize("damage", ["truncated", "flipped", "missing", "manifest", "keys"])
def test_damage_is_refused_and_publishing_repairs_it(tmp_path: Path, published: AdapterRef, damage: str) -> None:
    weights = Path(published.weights)
    manifest = Path(published.location) / "manifest.json"
    data = weights.read_bytes()
    if damage == "truncated":
        weights.write_bytes(data[:-10])
    elif damage == "flipped":
        weights.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    elif damage == "missing":
        weights.unlink()
    elif damage == "manifest":
        manifest.write_text("{")
    else:
        manifest.write_text("[]")
    with pytest.raises(AdapterError, match=r"magicid restore.*magicid retrain"):
        verify(published.location)
    publish(str(tmp_path), "anna", trained_weights(), MANIFEST)
    verify(published.location, "b" * 64)


def test_a_file_that_is_not_safetensors_is_refused_even_with_its_hash(published: AdapterRef) -> None:
    import hashlib

    Path(published.weights).write_bytes(b"\x80\x04pickle")
    manifest = Path(published.location) / "manifest.json"
    content = json.loads(manifest.read_text())
    content["sha256"] = hashlib.sha256(b"\x80\x04pickle").hexdigest()
    manifest.write_text(json.dumps(content))
    with pytest.raises(AdapterError, match="not a safetensors file"):
        verify(published.location)


def publish_tiny(run: str, seed: int, identity_id: str = "anna") -> str:
    """Publish an adapter with one small tensor, and return its version."""
    weights = to_bytes({"transformer.block.to_q.lora_A.weight": torch.full((1, 2), float(seed))}, 1, 1.0)
    return publish(run, identity_id, weights, MANIFEST).version


def test_only_identities_with_a_complete_adapter_are_listed(tmp_path: Path) -> None:
    run = str(tmp_path)
    assert adapters.list_identities(run) == []
    publish_tiny(run, 1, "bruno")
    publish_tiny(run, 1, "anna")
    incomplete = tmp_path / "adapters" / "eve" / "0123456789ab"
    incomplete.mkdir(parents=True)
    (incomplete / "manifest.json").write_text("{}")
    assert adapters.list_identities(run) == ["anna", "bruno"]
    assert adapters.list_identities(f"{run}/nowhere") == []


def test_a_damaged_manifest_hides_no_other_version(tmp_path: Path) -> None:
    run = str(tmp_path)
    first = publish_tiny(run, 1)
    second = publish_tiny(run, 2)
    (tmp_path / "adapters" / "anna" / first / "manifest.json").write_text("{")
    assert [ref.version for ref in list_versions(run, "anna")] == [second]
    with pytest.raises(AdapterError, match="not valid JSON"):
        adapters.read_manifest(f"{run}/adapters/anna/{first}")
    assert adapters.read_manifest(f"{run}/adapters/anna/{second}")["version"] == second


def test_an_alias_can_be_moved_and_rolled_back(tmp_path: Path) -> None:
    run = str(tmp_path)
    first_version, second_version, third_version = (publish_tiny(run, seed) for seed in (1, 2, 3))
    assert adapters.aliases(run, "anna") == {}
    adapters.set_alias(run, "anna", "prod", first_version)
    adapters.set_alias(run, "anna", "prod", first_version)  # A repeated call adds no history.
    adapters.set_alias(run, "anna", "prod", second_version)
    adapters.set_alias(run, "anna", "prod", second_version, canary_version=third_version, canary_share=0.25)
    adapters.set_alias(run, "anna", "next", third_version)
    assert adapters.aliases(run, "anna") == {
        "prod": Alias(second_version, third_version, 0.25, (first_version,)),
        "next": Alias(third_version),
    }
    assert adapters.rollback(run, "anna", "prod") == Alias(
        second_version, previous=(first_version,)
    )  # first the canary ends
    assert adapters.rollback(run, "anna", "prod") == Alias(first_version)
    assert adapters.aliases(run, "anna") == {"prod": Alias(first_version), "next": Alias(third_version)}
    with pytest.raises(AdapterError, match="no existing version to restore"):
        adapters.rollback(run, "anna", "prod")
    with pytest.raises(AdapterError, match="its aliases: next, prod"):
        adapters.rollback(run, "anna", "beta")


def test_an_adapter_is_found_by_version_or_alias(tmp_path: Path) -> None:
    run = str(tmp_path)
    for seed in (1, 2):
        publish_tiny(run, seed)
    older, newest = list_versions(run, "anna")
    adapters.set_alias(run, "anna", "prod", older.version)
    assert adapters.look_up_version(run, "anna") == adapters.look_up_version(run, "anna@latest") == newest
    assert (
        adapters.look_up_version(run, f"anna@{older.version}")
        == adapters.look_up_version(run, f"anna@{older.version[:6]}")
        == older
    )
    assert adapters.look_up_version(run, "anna@prod") == older
    for name in ("anna@test", "bruno"):
        with pytest.raises(AdapterError, match=f"has no adapter {name}"):
            adapters.look_up_version(run, name)


@pytest.mark.parametrize("name", ["latest", "0123456789ab", "", "a/b", "..", "a b", "ä", "x" * 64, "prod\n"])
def test_invalid_alias_names_are_rejected(tmp_path: Path, name: str) -> None:
    version = publish_tiny(str(tmp_path), 1)
    with pytest.raises(AdapterError, match="cannot be an alias"):
        adapters.set_alias(str(tmp_path), "anna", name, version)
    assert adapters.aliases(str(tmp_path), "anna") == {}


@pytest.mark.parametrize("share", [0.0, -0.1, 1.1, float("nan")])
def test_a_canary_needs_a_share(tmp_path: Path, share: float) -> None:
    run = str(tmp_path)
    first_version = publish_tiny(run, 1)
    second_version = publish_tiny(run, 2)
    with pytest.raises(AdapterError, match="canary"):
        adapters.set_alias(run, "anna", "prod", first_version, canary_version=second_version, canary_share=share)
    with pytest.raises(AdapterError, match="canary"):
        adapters.set_alias(run, "anna", "prod", first_version, canary_share=0.5)


def test_an_alias_can_point_only_to_an_intact_version(tmp_path: Path) -> None:
    run = str(tmp_path)
    first_version = publish_tiny(run, 1)
    second_version = publish_tiny(run, 2)
    with pytest.raises(AdapterError, match=f"it has: {'.*'.join(sorted([first_version, second_version]))}"):
        adapters.set_alias(run, "anna", "prod", "../bruno")
    weights = tmp_path / "adapters" / "anna" / second_version / adapters.WEIGHTS_NAME
    weights.write_bytes(weights.read_bytes()[:-1])
    with pytest.raises(AdapterError, match="truncated"):
        adapters.set_alias(run, "anna", "prod", second_version)
    with pytest.raises(AdapterError, match="truncated"):
        adapters.set_alias(run, "anna", "prod", first_version, canary_version=second_version, canary_share=0.5)
    assert adapters.aliases(run, "anna") == {}


@pytest.mark.parametrize("content", ["{", "[]", '{"prod": "x"}', '{"prod": {"version": "x", "canary_share": 2}}'])
def test_a_damaged_aliases_file_raises_an_error(tmp_path: Path, content: str) -> None:
    publish_tiny(str(tmp_path), 1)
    (tmp_path / "adapters" / "anna" / "aliases.json").write_text(content)
    with pytest.raises(AdapterError, match=r"aliases\.json is damaged"):
        adapters.aliases(str(tmp_path), "anna")


def test_deletion_spares_aliased_versions_and_clears_the_rollback_history(tmp_path: Path) -> None:
    run = str(tmp_path)
    first_version, second_version, third_version = (publish_tiny(run, seed) for seed in (1, 2, 3))
    adapters.set_alias(run, "anna", "prod", first_version)
    adapters.set_alias(run, "anna", "prod", second_version)
    adapters.set_alias(run, "anna", "prod", second_version, canary_version=third_version, canary_share=0.5)
    for version in (second_version, third_version):
        with pytest.raises(AdapterError, match="in use as prod"):
            adapters.delete(run, "anna", version)
    assert adapters.delete(run, "anna", first_version) == [first_version]
    assert {ref.version for ref in list_versions(run, "anna")} == {second_version, third_version}
    assert adapters.aliases(run, "anna")["prod"].previous == ()
    with pytest.raises(AdapterError, match="has no adapter"):
        adapters.delete(run, "anna", first_version)


@pytest.mark.parametrize("damaged", [False, True])
def test_deleting_an_identity_keeps_other_identities(tmp_path: Path, damaged: bool) -> None:
    run = str(tmp_path)
    first_version = publish_tiny(run, 1)
    second_version = publish_tiny(run, 2)
    other = publish_tiny(run, 1, "anna-2")
    adapters.set_alias(run, "anna", "prod", first_version)
    if damaged:
        (tmp_path / "adapters" / "anna" / second_version / "manifest.json").unlink()
        (tmp_path / "adapters" / "anna" / "aliases.json").write_text("{")
    assert adapters.delete(run, "anna") == sorted([first_version, second_version])
    assert not (tmp_path / "adapters" / "anna").exists()
    assert [ref.version for ref in list_versions(run, "anna-2")] == [other]
    with pytest.raises(AdapterError, match="no adapter of anna"):
        adapters.delete(run, "anna")


@pytest.mark.parametrize("name", ["..", ".", "", "a/b", "anna/../bruno", "a\n"])
def test_an_id_is_never_a_path(tmp_path: Path, name: str) -> None:
    run = str(tmp_path / "run")
    publish_tiny(run, 1)
    for operation in (adapters.delete, adapters.list_versions, adapters.aliases):
        with pytest.raises(AdapterError, match="not an identity's id"):
            operation(run, name)
    assert adapters.list_identities(run) == ["anna"]


def test_aliases_and_deletion_work_on_an_object_store() -> None:
    run = "memory://adapters-test/run"
    first_version = publish_tiny(run, 1)
    second_version = publish_tiny(run, 2)
    adapters.set_alias(run, "anna", "prod", first_version)
    adapters.set_alias(run, "anna", "prod", second_version)
    assert adapters.rollback(run, "anna", "prod") == Alias(first_version)
    assert adapters.list_identities(run) == ["anna"]
    assert adapters.delete(run, "anna", second_version) == [second_version]
    assert adapters.delete(run, "anna") == [first_version]
    assert adapters.list_identities(run) == []
