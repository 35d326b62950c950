"""Runs one person's rounds of preference training (HPO) for an experiment, without Ray.

A round generates clips with the current adapter, selects preference pairs from them, and trains on those.
`magicid.method.rounds` makes every decision, as it does in a production run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import torch

from magicid.laboratory.repositories import Repositories
from magicid.laboratory.training import Trainer
from magicid.method.retention import describe
from magicid.method.rounds import TrainingData, accept, checkpoint_steps, choose, judge, may_fall_back, training_data
from magicid.method.selection import with_identity_reward
from magicid.models import locations
from magicid.people.images.heads import read_heads
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.rewards.likeness import Likeness
from magicid.rewards.person import with_person_rewards
from magicid.rewards.recogniser import Recogniser
from magicid.schema import Candidate, Identity, ScoredClip
from magicid.training._round_data import round_data
from magicid.training.lora import LoraState
from magicid.training.sft import read_examples


def train_on_photos(person: Identity, settings: Recipe, trainer: Trainer, repositories: Repositories) -> LoraState:
    """Run SFT as a run does, and return the adapter from which the person's rounds start."""
    photos = repositories.photo_clips(settings, person)
    sft = settings.sft
    clips, texts = read_examples(repositories.run.location, map(vars, photos), sft)
    return trainer.sft(
        f"SFT of {person.identity_id}",
        torch.stack(list(clips.values())),
        list(texts.values()),
        sft,
        [sft.steps],
        list(clips),
        repositories.photo_masks(settings, person),
    )[sft.steps]


@dataclass(frozen=True)
class Round:
    """The outcome of one validated HPO round.

    Attributes:
        number: The round's number, from 1.
        candidates: The starting adapter (step 0) and the checkpoints, one of which is marked as chosen. The list is
            empty if no validation was possible.
        discarded: Whether the person keeps the starting adapter, because the round did not validate as well.
    """

    number: int
    candidates: list[Candidate]
    discarded: bool


@dataclass(frozen=True)
class Rounds:
    """Trains one person's adapter with HPO, starting from their SFT adapter.

    Attributes:
        name: The training's name in progress messages.
        settings: The recipe with the overrides of the method that is trained.
        sft: The person's SFT adapter.
    """

    name: str
    person: Identity
    settings: Recipe
    sft: LoraState
    trainer: Trainer
    repositories: Repositories

    def fixed(self, rounds: int, at: Sequence[int]) -> dict[int, LoraState]:
        """Train for `rounds` rounds of `max(at)` steps each, without validation.

        Returns:
            The last round's adapter after each of its steps in `at`. The result is empty if a round has no pairs.
        """
        snapshots = self._train(self.sft, at)
        for _ in range(rounds - 1):
            if snapshots:
                snapshots = self._train(snapshots[max(at)], at)
        return snapshots

    def validated(self) -> tuple[LoraState | None, list[Round]]:
        """Train as a run does, and return the adapter that it would publish and the outcome of each round.

        The adapter is None if the first round has no pairs, because a run publishes nothing for such a person.
        """
        hpo = self.settings.hpo
        if not hpo.steps:
            return self.sft, []
        steps = [*checkpoint_steps(hpo.steps, hpo.validate_every), hpo.steps]
        adapter = self.sft
        history: list[Round] = []
        while True:
            number = len(history) + 1
            checkpoints = self._train(adapter, steps)
            if not checkpoints:
                return adapter if history else None, [*history, Round(number, [], discarded=True)]
            judged = self._judge(adapter, checkpoints) if hpo.validates else []
            starts_from_sft = not history and may_fall_back(self.settings)
            first_round = history[0].candidates if history else []
            choice = choose(
                judged, first_round, starts_from_sft=starts_from_sft, against_base=bool(hpo.motion_guidance)
            )
            accepted = accept(choice, hpo, number)
            history.append(Round(number, choice.candidates if choice else [], discarded=accepted is None))
            if accepted:
                adapter = checkpoints[accepted.step]
            if not (accepted and accepted.needs_another_round):
                return adapter, history

    def _judge(self, adapter: LoraState, checkpoints: dict[int, LoraState]) -> list[Candidate]:
        """Compare the checkpoints' validation clips with the clips of `adapter`, from which the round started."""

        def with_likeness(rows: Sequence[ScoredClip]) -> list[ScoredClip]:
            rows = with_person_rewards(registry.extra(self.settings), rows, clips)
            return with_identity_reward(rows, self.person.references)

        clips = self.repositories.round_clips(self.settings, self.person, adapter)
        validation = {
            step: with_likeness(self.repositories.validation_clips(self.settings, self.person, checkpoint))
            for step, checkpoint in checkpoints.items()
        }
        judged = judge(with_likeness(clips), validation, registry.tolerances(self.settings))
        return [replace(candidate, video_uri=None) for candidate in judged]  # A study does not keep its clips.

    def _train(self, adapter: LoraState, at: Sequence[int]) -> dict[int, LoraState]:
        clips = self.repositories.round_clips(self.settings, self.person, adapter)
        return self.train(adapter, training_data(self.settings, self.person, clips), at)

    def train(self, adapter: LoraState, data: TrainingData, at: Sequence[int]) -> dict[int, LoraState]:
        """Train one round from `adapter`, and return it after each step in `at`, or nothing if there are no pairs."""
        if not data.selection.pairs:
            self.trainer.say(f"{self.name}: skipped, because no preference pairs were selected")
            return {}
        run = self.repositories.run
        hpo = self.settings.hpo
        if data.faces and hpo.motion_guidance:
            self.trainer.say(f"{self.name}: motion {describe(data.retention, hpo)}")
        inputs = round_data(
            run,
            self.settings,
            self.repositories.backbone,
            pairs=data.selection.pairs,
            faces=data.faces,
            retention=data.retention,
            load_person=lambda: self.person,
            load_likeness=lambda: self._likeness,
            load_heads=lambda person: read_heads(run, person, self.repositories._preparation.faces),
        )
        return self.trainer.hpo_round(self.name, adapter, inputs, hpo, at)

    @cached_property
    def _likeness(self) -> Likeness:
        folder = locations.resolve(self.settings.rewards.identity)
        recogniser = Recogniser.from_pretrained(folder, self.trainer.engine.device)
        return Likeness(self.repositories.backbone, recogniser)
