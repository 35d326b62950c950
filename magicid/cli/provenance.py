"""`magicid provenance`: shows and verifies the signed record of a video's or image's origin."""

from __future__ import annotations

import typer

from magicid.utils.terminal import escape_controls, exits_on_error, show

NOT_VALID, NO_PROVENANCE = 1, 3  # exit codes; 2 means that the command itself failed


def register(app: typer.Typer) -> None:
    """Add the `provenance` command to `app`."""
    app.command()(provenance)


@exits_on_error
def provenance(
    file: str = typer.Argument(..., help="An MP4, PNG or JPEG file, as a path or an fsspec URL."),
    root: str | None = typer.Option(
        None, help="A PEM file with the root certificates of the signer and of the time-stamp authority."
    ),
    watermarker: str = typer.Option("", help="Also read the marks of this watermarker, as package.module:ATTRIBUTE."),
) -> None:
    """Show and verify the C2PA provenance record of a video or image.

    The exit code is 0 if the record is valid, and 3 if the file has no record. It is 1 if the file was modified after
    signing, or if the signer's certificate does not chain to the certificate given with --root.

    In a file without magicid's record, the command looks for a watermark. That proves nothing, so it does not change
    the exit code.
    """
    from magicid import storage
    from magicid.adapters.provenance import INVALID, NONE, read

    data = storage.read_bytes(file)
    record = read(data, storage.read_bytes(root) if root else None)
    untrusted = root is not None and record.state != NONE and not record.trusted
    typer.echo(record.state if record.state != INVALID else "not valid")
    if record.state != NONE:
        trust = (
            "trusted"
            if record.trusted
            else f"not signed under {root}"
            if untrusted
            else "unverified: give --root to check"
        )
        rows = [["signed by", f"{record.signed_by or 'unknown'} ({trust})"]]
        rows += [["time stamp", record.stamped_at]] if record.stamped_at else []
        rows += [["made by AI", "yes" if record.ai_generated else "not stated"]]
        if record.claim:
            claim = record.claim
            rows += [["generator", claim.generator or ""], ["base model", f"{claim.base} {claim.base_sha256}"]]
            rows += [["adapter", claim.adapter_version or "none"], ["created", claim.created]]
            rows += [["video", claim.video_id]] if claim.video_id else []
            rows += [["starts from", f"{claim.source_kind} {claim.source_sha256}"]] if claim.source_kind else []
            for part in claim.parts:
                adapter = f", adapter {part.adapter_version}" if part.adapter_version else ""
                rows += [["contains", f"{part.kind} {part.video_id or part.sha256}{adapter}"]]
        show(["", ""], rows)
    for problem in record.problems:
        typer.echo(escape_controls(problem))
    if record.is_only_expired and record.stamped_at:
        typer.echo("to verify that it was signed before the expiry, add the time-stamp authority's root to --root")
    if record.claim is None:
        _show_watermarks(data, watermarker)
    if record.state == NONE:
        raise typer.Exit(NO_PROVENANCE)
    if record.state == INVALID or untrusted:
        raise typer.Exit(NOT_VALID)


def _show_watermarks(data: bytes, watermarker: str) -> None:
    from magicid.videos._watermarks import CAVEAT, find_marks

    marks = find_marks(data, watermarker)
    for digits in marks:
        typer.echo(f"watermark {digits}: the start of a video's id, an adapter's version or a base model's hash")
    if marks:
        typer.echo(CAVEAT)
