"""`magicid study build` and `score`: create a user study that compares methods, and analyse its responses."""

from __future__ import annotations

from dataclasses import asdict

import typer

from magicid.utils.terminal import escape_controls, exits_on_error


def register(app: typer.Typer) -> None:
    """Add the `study` command group, with its `build` and `score` commands, to `app`."""
    study = typer.Typer(no_args_is_help=True, help="Build and score a user study that compares methods.")
    study.command("build")(exits_on_error(build))
    study.command("score")(exits_on_error(score))
    app.add_typer(study, name="study")


def build(
    run: str = typer.Argument(..., help="The run directory whose people the study shows."),
    methods: str = typer.Option("base,sft,hpo", help="The methods to compare, separated by commas."),
    out: str = typer.Option("study", help="The folder for the study's page and its key file."),
    sets: int = typer.Option(20, min=1, help="The number of clip sets that each participant sees."),
    seed: int = typer.Option(0, help="The random seed for choosing the sets."),
    others: list[str] = typer.Option(  # noqa: B008 -- Typer's API
        [],
        "--results",
        help="A further run or output of `magicid evaluate`. LOCATION=NAME names its method. May be repeated.",
    ),
) -> None:
    """Build a static web page for a blind comparison of methods.

    The page shows sets of clips, with one clip per method. It shuffles the clips and hides which method made each one.
    Participants answer four questions about each set, and the page saves each participant's responses as one file.
    """
    from magicid import storage
    from magicid.evaluation.user_study import build as study

    names = [name.strip() for name in methods.split(",") if name.strip()]
    count = study.build(run, names, out, sets=sets, seed=seed, others=others)
    typer.echo(f"{count} sets of {len(names)} clips")
    for note in storage.read_json(storage.join(out, study.KEY))["notes"]:
        typer.echo(escape_controls(note))
    typer.echo(f"page  {out}/{study.PAGE}  (put this folder on a web server)")
    typer.echo(f"key   {out}/{study.KEY}  (keep it: `magicid study score` needs it)")


def score(
    answers: list[str] = typer.Argument(..., help="The response files that the study's page saved."),  # noqa: B008 -- Typer's API
    key: str = typer.Option("study/key.json", help="The key file that `magicid study build` wrote."),
    out: str = typer.Option("", help="Also write the scores to this JSON file."),
) -> None:
    """Score a study's responses as preference rates and Bradley-Terry strengths, with confidence intervals."""
    from magicid import storage
    from magicid.evaluation.user_study import score as study

    scores = study.score(study.read(key, answers))
    typer.echo(study.markdown(scores), nl=False)
    if out:
        storage.write_json(out, [asdict(row) for row in scores])
