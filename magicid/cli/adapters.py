"""`magicid adapters`: the published adapters of a run."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import typer

from magicid.cli.options import RUN
from magicid.terminal import STATES, show, told_plainly

if TYPE_CHECKING:
    from magicid.adapters import Alias

app = typer.Typer(no_args_is_help=True, help="The published adapters of a run.")
_ADAPTER = typer.Argument(..., help="IDENTITY or IDENTITY@VERSION")
_IDENTITY = typer.Argument(..., help="an identity with published adapters")
_FILES = typer.Argument(
    ...,
    metavar="FILE...",
    help=".safetensors; of Wan 2.2 one for both experts, or one for high noise and one for low",
)


@dataclass(frozen=True)
class Adapter:
    """An adapter folder of a run and what its manifest says; empty where it says nothing."""

    identity_id: str
    version: str
    location: str
    manifest: dict[str, Any]

    @property
    def created(self) -> str:
        return str(self.manifest.get("created", ""))

    @property
    def base(self) -> str:
        return str(self.manifest.get("base_sha256", ""))


@app.command("list")
@told_plainly
def list_adapters(run: str = RUN) -> None:
    """List the published adapters of a run, oldest first, with the aliases that stand for them."""
    found = published(run)
    named = {identity_id: alias_names(run, identity_id) for identity_id in {a.identity_id for a in found}}
    rows = [
        [a.identity_id, a.version, a.created, a.base[:12], ", ".join(named[a.identity_id].get(a.version, []))]
        for a in found
    ]
    show(["identity", "version", "created", "base", "aliases"], rows)


@app.command("show")
@told_plainly
def show_adapter(run: str = RUN, adapter: str = _ADAPTER) -> None:
    """Print the manifest of an adapter, the newest one where no version is named."""
    from magicid import ids
    from magicid.errors import AdapterError

    identity_id, _, version = adapter.partition("@")
    everything = published(run)
    named = ids.known_as(identity_id, {a.identity_id for a in everything})
    found = [a for a in everything if a.identity_id == named and a.version.startswith(version)]
    if not found:
        known = ", ".join(f"{a.identity_id}@{a.version}" for a in everything)
        raise AdapterError(f"run {run} has no adapter {adapter}", f"there are: {known}")
    if version and len(found) > 1:
        raise AdapterError(f"{adapter} may be {', '.join(a.version for a in found)}", "give more digits")
    typer.echo(json.dumps(found[-1].manifest | {"location": found[-1].location}, indent=2, sort_keys=True))


@app.command("verify")
@told_plainly
def verify_adapters(run: str = RUN) -> None:
    """Check every adapter of a run against its manifest; exit code 1 when one is damaged."""
    from magicid import adapters
    from magicid.errors import AdapterError

    rows, damaged = [], 0
    for adapter in published(run):
        try:
            adapters.verify(adapter.location)
            rows.append([adapter.identity_id, adapter.version, "whole", ""])
        except AdapterError as error:
            damaged += 1
            rows.append([adapter.identity_id, adapter.version, "error", str(error)])
    show(["identity", "version", "state", "why"], rows, styles=STATES)
    if damaged:
        raise typer.Exit(1)


@app.command("alias")
@told_plainly
def set_alias(
    run: str = RUN,
    adapter: str = typer.Argument(..., help="IDENTITY@VERSION"),
    alias: str = typer.Argument(..., help="a name such as prod: letters, digits, - and _"),
    canary: str | None = typer.Option(None, help="another version, which gets --share of the requests"),
    share: float = typer.Option(0.0, help="above 0, at most 1"),
) -> None:
    """Let an alias stand for a version. The endpoint follows within seconds; `rollback` undoes it."""
    from magicid import adapters

    identity_id, _, version = adapter.partition("@")
    told_alias(adapters.set_alias(run, identity_id, alias, version, canary_version=canary, canary_share=share), alias)


@app.command("rollback")
@told_plainly
def roll_back(run: str = RUN, identity: str = _IDENTITY, alias: str = typer.Argument(...)) -> None:
    """End the canary of an alias if one runs, else let it stand for the version before."""
    from magicid import adapters

    told_alias(adapters.rollback(run, identity, alias), alias)


@app.command("export")
@told_plainly
def export_adapter(
    run: str = RUN,
    adapter: str = typer.Argument(..., help="IDENTITY, IDENTITY@VERSION or IDENTITY@ALIAS"),
    out: str = typer.Option(..., "--out", help="the .safetensors file to write, on any fsspec URL"),
) -> None:
    """Write an adapter as ComfyUI reads it, the newest one where no version is named. diffusers reads the run's own.

    The file is a copy outside the run: `magicid identities delete` does not reach it.
    """
    from magicid import adapters, storage
    from magicid.adapters import comfyui
    from magicid.errors import StorageError
    from magicid.people import permission

    if not out.endswith(".safetensors"):
        raise StorageError(f"ComfyUI would not list {out}", "let its name end with .safetensors")
    ref = adapters.find(run, adapter)
    manifest = adapters.verify(ref.location)
    permission.check(run, ref.identity_id, str(manifest.get("consent") or ""))
    tensors = adapters.load(ref.weights)
    base = comfyui.base_model(tensors)
    files = []
    for expert, part in comfyui.by_expert(tensors).items():
        files.append(f"{out.removesuffix('.safetensors')}-{expert}.safetensors" if expert else out)
        data = comfyui.to_bytes(part, manifest["rank"], manifest["alpha"], ref.version, base)
        storage.write_bytes(files[-1], data)
    typer.echo(f"{ref.identity_id}@{ref.version} is in {' and '.join(files)}")
    if base is None:
        typer.echo("warning it was trained on a base model of another size than those that ComfyUI has", err=True)
    else:
        each = "each on the model of its name" if len(files) > 1 else f"on {base}"
        typer.echo(f"put it into ComfyUI's models/loras and load it with strength 1.0 {each}")


@app.command("push")
@told_plainly
def push_adapter(
    run: str = RUN,
    adapter: str = typer.Argument(..., help="IDENTITY, IDENTITY@VERSION or IDENTITY@ALIAS"),
    to: str = typer.Argument(..., help="hf://OWNER/NAME, or a folder on any fsspec URL"),
    public: bool = typer.Option(False, "--public", help="open a new repository of the hub to everybody"),
) -> None:
    """Copy an adapter, with a model card, to where your team keeps its models. HF_TOKEN gives access to the hub.

    The copy is outside the run: `magicid identities delete` names it, and you delete it there.
    """
    from magicid.adapters import sharing
    from magicid.storage import public_name

    ref = sharing.push(run, adapter, to, public=public)
    typer.echo(f"{ref.identity_id}@{ref.version} is in {public_name(to)}")


@app.command("pull")
@told_plainly
def pull_adapter(
    source: str = typer.Argument(..., metavar="FROM", help="hf://OWNER/NAME, or a folder, to which it was pushed"),
    run: str = typer.Argument(..., help="run directory, on any fsspec URL; made where there is none"),
    name: str = typer.Option("", help="what requests call it; not given: as it was"),
    owner: str = typer.Option("", help="the tenant that it belongs to; not given: as it was"),
) -> None:
    """Publish an adapter that was pushed, so that an endpoint of the same video model serves it."""
    from magicid.adapters import sharing

    ref = sharing.pull(source, run, name=name, owner=owner)
    typer.echo(f"{ref.identity_id}@{ref.version} is in {run}")


@app.command("delete")
@told_plainly
def delete_adapters(
    run: str = RUN,
    adapter: str = _ADAPTER,
    yes: bool = typer.Option(False, "--yes", help="do not ask"),
) -> None:
    """Remove one version for good, or with IDENTITY alone all versions and aliases.

    Videos that wait for it at an endpoint fail: let the queue run empty first, or ask for them again.
    """
    from magicid import adapters

    identity_id, _, version = adapter.partition("@")
    waiting = "Videos that wait for it at an endpoint fail: ask for them again."
    if not yes:
        what = adapter if version else f"all adapters of {identity_id}"
        typer.confirm(f"Remove {what} from {run}? {waiting}", abort=True)
    copies = adapters.pushed_to(run, identity_id, version or None)
    for removed in adapters.delete(run, identity_id, version or None):
        typer.echo(f"removed {identity_id}@{removed}")
    if yes:
        typer.echo(waiting, err=True)
    for place in copies:
        typer.echo(f"a copy was pushed to {place}: delete it there", err=True)


@app.command("add")
@told_plainly
def add_adapter(
    run: str = typer.Argument(..., help="run directory, on any fsspec URL; made where there is none"),
    name: str = typer.Argument(..., help="what requests call it: letters, digits, - and _"),
    files: list[str] = _FILES,
    recipe: str = typer.Option(..., "--recipe", help="the endpoint's recipe: a shipped one or a .toml file"),
    owner: str = typer.Option("", help="the tenant that it belongs to; *: every tenant may use it; none: admins"),
    consent: str = typer.Option("", help="reference to the consent of a person whom it shows"),
) -> None:
    """Publish a LoRA of another tool, such as a style, so that the endpoint serves it."""
    from magicid.adapters import lora_files
    from magicid.errors import IdentityError
    from magicid.people.lists.consent import is_refusal
    from magicid.people.lists.photo_paths import short
    from magicid.recipe import load

    if is_refusal(consent):
        raise IdentityError(
            f"--consent {short(consent)} is no consent", 'give a form number, date, file or URL, such as "form 12"'
        )
    ref = lora_files.add(run, name, files, load(recipe), owner=owner, consent=consent)
    typer.echo(f"{ref.identity_id}@{ref.version} is in {run}")


def published(run: str) -> list[Adapter]:
    """Every adapter folder of a run, damaged or not, by identity, oldest first. Raises AdapterError for none at all."""
    from magicid import adapters, storage
    from magicid.errors import AdapterError

    found = []
    files = storage.list_files(storage.join(run, "adapters"))
    aliases = f"/{adapters.ALIASES_NAME}"
    for location in sorted({file.rsplit("/", 1)[0] for file in files if not file.endswith(aliases)}):
        try:
            manifest = adapters.read_manifest(location)
        except AdapterError:  # `verify` says why
            manifest = {}
        identity_id, version = location.split("/")[-2:]
        found.append(Adapter(identity_id, version, location, manifest))
    if not found:
        raise AdapterError(
            f"run {run} has no published adapter", "let the run finish; `magicid report` shows how far it came"
        )
    return sorted(found, key=lambda each: (each.identity_id, adapters.version_order(each.manifest, each.version)))


def alias_names(run: str, identity_id: str) -> dict[str, list[str]]:
    """Version -> the aliases that stand for it. A file that is damaged is said, once, and hides no adapter."""
    from magicid import adapters
    from magicid.errors import AdapterError

    named: dict[str, list[str]] = {}
    try:
        for name, alias in sorted(adapters.aliases(run, identity_id).items()):
            named.setdefault(alias.version, []).append(name)
            if alias.canary_version is not None:
                named.setdefault(alias.canary_version, []).append(f"{name} canary {alias.canary_share:.0%}")
    except AdapterError as error:
        typer.echo(f"warning {error}", err=True)
    return named


def told_alias(alias: Alias, name: str) -> None:
    """Print what an alias stands for now."""
    canary = f", {alias.canary_version} for {alias.canary_share:.0%} of the requests" if alias.canary_version else ""
    past = f"; before: {alias.previous[-1]}" if alias.previous else ""
    typer.echo(f"{name} is {alias.version}{canary}{past}")
