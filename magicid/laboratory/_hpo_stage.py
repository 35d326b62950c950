"""Runs the preference training (HPO) of a study, which is an experiment that compares training methods.

A variant is one configuration of HPO. A validated variant chooses its checkpoints and rounds as a production job does,
and the others train for fixed steps. Each person also gets a verdict, which lists the problems that keep their adapter
from being ready for use.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass

from magicid import storage
from magicid.errors import MagicIDError, SelectionError, TrainingError
from magicid.evaluation import _criteria, results
from magicid.evaluation._problems import Problem, State, state_of
from magicid.laboratory import _verdicts
from magicid.laboratory._evaluator import Evaluator
from magicid.laboratory._stills import check_learned_face
from magicid.laboratory._study_folder import StudyFolder, sft_setting
from magicid.laboratory.methods import Variant
from magicid.laboratory.people import StudySubject
from magicid.laboratory.repositories import Repositories
from magicid.laboratory.rounds import Round, Rounds
from magicid.laboratory.training import Say, Trainer
from magicid.schema import Identity
from magicid.training.lora import LoraState


@dataclass
class HpoStage:
    """Trains and evaluates variants, starting from the people's SFT adapters.

    Attributes:
        people: The people who passed the photo check.
        rejected: The problems of the other people, by name.
        get_trainer: Returns the study's trainer, which is loaded only if a result is missing.
    """

    people: Sequence[StudySubject]
    rejected: Mapping[str, list[Problem]]
    folder: StudyFolder
    evaluator: Evaluator
    get_trainer: Callable[[], Trainer]
    log: Say

    def train(
        self,
        variant: Variant,
        adapters: Sequence[LoraState],
        repositories: Repositories,
        identities: Sequence[Identity],
    ) -> None:
        """Run preference training for each person from their SFT adapter, and evaluate the results.

        A person who would fail in a job gets no clips, and fails in the verdicts. For a validated variant, the outcome
        of each person's rounds is written to a JSON file next to the metrics.
        """
        settings = self.folder.settings(variant)
        steps = self.folder.total_steps(variant)
        trained: dict[str, list[LoraState]] = {}  # Each person's adapter for each of `steps`.
        outcomes: dict[str, list[dict[str, object]]] = {}
        problems = dict(self.rejected)
        for person, identity, adapter in zip(self.people, identities, adapters):
            name = " ".join(filter(None, [variant.method, variant.setting, "of", person.name]))
            rounds = Rounds(name, identity, settings, adapter, self.get_trainer(), repositories)
            try:
                # An older folder's other variants include the people who fail this check.
                if self.folder.measures_as_a_job:
                    check_learned_face(rounds)
                snapshots, history = self._run_rounds(variant, rounds)
                if variant.validated:
                    outcomes[person.name] = [asdict(outcome) for outcome in history]
                if not snapshots:
                    raise SelectionError("no preference pair could be made", "raise repository.trained_clips")
            except (SelectionError, TrainingError) as error:
                problems[person.name] = report_failure(name, error, self.log)
            else:
                trained[person.name] = snapshots
                problems[person.name] = _verdicts.validation_problems(settings, history) if variant.validated else []
        if outcomes:
            file = self.folder.rows.file(variant.method, variant.setting, steps[0]).with_suffix(".json")
            storage.write_json(str(file), outcomes)
        trained_people = [person for person in self.people if person.name in trained]
        for step, step_adapters in zip(steps, zip(*trained.values())):
            self.folder.save_adapters(variant.method, variant.setting, step, trained_people, step_adapters)
            for method in self.folder.methods(variant):
                self.evaluator.evaluate_adapters(method, variant.setting, step, trained_people, step_adapters)
        self.folder.rows.collect(wait=True)
        if self.folder.measures_as_a_job:
            self._write_verdicts(variant, problems)

    def _run_rounds(self, variant: Variant, rounds: Rounds) -> tuple[list[LoraState], list[Round]]:
        """Return the adapter at each of the variant's steps, or none without pairs, and the validated rounds."""
        if variant.validated:
            published, history = rounds.validated()
            return [published] if published else [], history
        snapshots = rounds.fixed(variant.rounds, self.folder.hpo_steps(variant))
        return [snapshots[step] for step in self.folder.hpo_steps(variant) if snapshots], []

    def _write_verdicts(self, variant: Variant, training_problems: Mapping[str, list[Problem]]) -> None:
        """Store each person's problems from the training, together with those of their held-out clips."""
        start = self.folder.start(variant)
        setting = sft_setting(pictures=start.pictures, picture_shift=start.picture_shift)
        files = self.folder.last_file(variant), self.folder.rows.file(start.method, setting, start.steps)
        problems = dict(training_problems)
        for name, earlier in training_problems.items():
            if state_of(earlier) != State.FAILED:
                own, sft = ([row for row in results.read([str(file)]) if row.identity_id == name] for file in files)
                base = results.read([str(self.folder.rows.file("base", "", 0, name))])
                problems[name] = _criteria.measure(self.folder.recipe.evaluation, own, base, sft).problems + earlier
        verdicts = _verdicts.Verdicts(variant.method, variant.setting, max(self.folder.total_steps(variant)), problems)
        verdicts.write(self.folder.verdict_file(variant))


def report_failure(name: str, error: MagicIDError, log: Say) -> list[Problem]:
    """Log that a person's photo check or training failed, and return the problem for their verdict."""
    log(f"{name} failed: {error.problem}")
    return [Problem("training_failed", error.problem, error.action)]
