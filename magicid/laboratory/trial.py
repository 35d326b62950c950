"""Tries a recipe on one face-world person without Ray, in about two CPU minutes.

The trial runs SFT and one short HPO round with the job's code. It prints the losses and the metrics of held-out clips,
and saves frames of these clips beside the person's photos. Only large effects are visible in so few clips.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from magicid import recipe
from magicid.errors import FaceNotLearned, MagicIDError, RecipeError, SelectionError
from magicid.laboratory._stills import check_learned_face
from magicid.laboratory.clips import Sampler
from magicid.laboratory.measuring import Frames, measuring_in_process
from magicid.laboratory.people import StudySubject, heldout_prompts, people
from magicid.laboratory.repositories import Repositories
from magicid.laboratory.rounds import Rounds, train_on_photos
from magicid.laboratory.sheet import labelled_rows
from magicid.laboratory.study import clock
from magicid.laboratory.training import Trainer
from magicid.models.backbones import load_backbone
from magicid.recipe.whole import parse_value
from magicid.runs.directory import Run
from magicid.training.loop import LogRow
from magicid.training.losses.registry import CLIP_LOSSES
from magicid.utils.devices import device_name
from magicid.utils.markdown import table

SHORTENED = {
    "prompts.training": 4,
    "repository.trained_clips": 8,
    "repository.base_clips": 4,
    "hpo.steps": 25,
    "evaluation.clips": 4,
}
_PEOPLE = 8
_METRICS = {
    "face_sim": "Face similarity",
    "traits": "Traits",
    "dynamic_magnitude": "Motion",
    "warp_error": "Warp error",
    "prompt_score": "Prompt score",
    "true_traits": "Traits, by the renderer",
}


def run_trial(settings: recipe.Recipe, person: StudySubject, device: str) -> tuple[dict[str, Frames], str]:
    """Train one person, and return the held-out clips (N, F, H, W, 3) of each stage, and a table of their metrics.

    Raises:
        MagicIDError: a model cannot be loaded, or the person cannot be trained.
    """
    say = clock()
    steps = settings.hpo.steps
    sampler = Sampler(load_backbone(settings, device=device))
    trainer = replace(Trainer.load(settings, torch.device(device), say), on_log=lambda row: say(_losses(row)))
    prompts = heldout_prompts(settings, "dev")[: settings.evaluation.clips]
    seeds = [settings.evaluation.seed + number for number in range(len(prompts))]
    with measuring_in_process(settings) as pool, tempfile.TemporaryDirectory(prefix="magicid-trial-") as scratch:
        repositories = Repositories(Run(scratch), sampler.backbone, pool, say)
        identity = repositories.add(person)
        sample = repositories._preparation.sample_factory(person)
        sft = train_on_photos(identity, settings, trainer, repositories)
        adapters = {"Base model": None, "After SFT": sft}
        rounds = Rounds("HPO", identity, settings, sft, trainer, repositories)
        try:
            check_learned_face(rounds)
        except FaceNotLearned as error:  # The trial continues, because its clips help to find the cause.
            say(f"a job would stop here: {error.problem}")
        if steps:
            if not (trained := rounds.fixed(1, [steps])):
                raise SelectionError(f"{person.name} has no preference pairs", "raise repository.trained_clips")
            adapters["After HPO"] = trained[steps]
        clips = {stage: sampler.decode(sampler.sample(adapter, prompts, seeds)) for stage, adapter in adapters.items()}
        lines = []
        for stage, videos in clips.items():
            samples = [sample(video, settings.sampling.fps, prompt) for video, prompt in zip(videos, prompts)]
            rows = [row for batch in pool.metrics(samples) for row in batch.result()]
            lines.append([stage, *(_mean(rows, column) for column in _METRICS)])
    return clips, table(["Model", *_METRICS.values()], lines)


def _losses(row: LogRow) -> str:
    columns = ["step", "loss", "reward_loss", *(loss.column for loss in CLIP_LOSSES), "gradient_norm"]
    return ", ".join(f"{column} {row[column]:.4g}" for column in columns if column in row)


def _mean(rows: Sequence[Mapping[str, Any]], column: str) -> str:
    values = [row[column] for row in rows if row.get(column) is not None]
    return f"{np.mean(values):.2f}" if values else "not measured"


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, run the trial, and write its picture."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.trial", description=__doc__)
    parser.add_argument("--recipe", default="demo", help="name or file of a recipe with the face world's models")
    parser.add_argument(
        "--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="changes to the recipe"
    )
    parser.add_argument("--full", action="store_true", help="keep the recipe's numbers of clips and HPO steps")
    parser.add_argument("--person", type=int, choices=range(_PEOPLE), default=0, help="the development person")
    parser.add_argument("--out", type=Path, default=Path("runs/trial"), help="folder for frames.png")
    parser.add_argument("--device", default="auto", help="auto, cpu or cuda")
    options = parser.parse_args(arguments)
    overrides = {key: parse_value(value) for key, _, value in (text.partition("=") for text in options.set)}
    person = people("dev", _PEOPLE)[options.person]
    try:
        settings = recipe.load(options.recipe, overrides if options.full else SHORTENED | overrides)
        if not settings.backbone.path.startswith("world:"):
            raise RecipeError(f"{settings.name} does not use a face-world model", 'use a recipe with extends = "demo"')
        if not (settings.sft.steps and settings.evaluation.clips):
            raise RecipeError("the trial has nothing to show", "set sft.steps and evaluation.clips above 0")
        options.out.mkdir(parents=True, exist_ok=True)
        clips, metrics = run_trial(settings, person, device_name(options.device))
    except (MagicIDError, OSError) as error:
        parser.error(str(error))
    shown = [0, settings.sampling.frames // 2, -1]
    frames = {stage: [frame for video in videos for frame in video[shown]] for stage, videos in clips.items()}
    labelled_rows({"Photos": list(person.photos), **frames}).save(options.out / "frames.png")
    print(f"\n{metrics}\nThe photos, and each clip's first, middle and last frame: {options.out / 'frames.png'}")


if __name__ == "__main__":
    main()
