"""Checks in an experiment, as a production job does, that SFT has taught an adapter the person's face.

The check generates single images (stills), and compares their face similarity with `sft.min_likeness`.
"""

from __future__ import annotations

from typing import cast

from magicid import storage
from magicid.laboratory.rounds import Rounds
from magicid.method._learned_face import check_stills
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.runs import stills
from magicid.training._still_maker import StillMaker
from magicid.training.loggers import Curves
from magicid.training.stills import still_prompts


def check_learned_face(rounds: Rounds) -> None:
    """Check the SFT adapter from which the rounds start. Only the stills before and after SFT are generated.

    Raises:
        FaceNotLearned: A job would stop this person after SFT.
    """
    settings = rounds.settings
    trainer = rounds.trainer
    repositories = rounds.repositories
    if not (settings.sft.min_likeness and settings.stills.times):
        return
    run = repositories.run
    name = rounds.person.identity_id
    storage.remove(run.path(stills.folder_uri(name)))  # They belong to another variant's SFT.
    for prompt in still_prompts(settings.stills, rounds.person.class_word):
        repositories._generator(settings).store_prompt(prompt)
    maker = StillMaker(
        trainer.engine,
        cast(PipelineBackbone, trainer.backbone),
        run,
        name,
        settings.sft.steps,
        curves=Curves([], "", name, run.location),
        load_models=lambda: (repositories.backbone, repositories._preparation.faces),
    )
    for adapter, make_stills in ((None, maker.before_expert), (rounds.sft, maker.after_expert)):
        trainer.engine.reset(adapter, learning_rate=settings.sft.learning_rate, weight_decay=0.0)
        make_stills()
    if warning := check_stills(name, stills.read(run, name), settings, settings.sft.min_likeness):
        trainer.say(warning)
