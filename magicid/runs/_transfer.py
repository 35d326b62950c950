"""What a backup, a move and a successor do with a kind of file. `magicid.runs.layout` assigns one rule to each kind.

`magicid migrate` either *moves* a run to another place, or prepares a *successor*, which has another recipe.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Action(Enum):
    """How a kind of file gets from a run into its backup or into another run."""

    COPY = "Copy the file unchanged."
    MERGE = "Give each linked run the files of the others (`magicid.people.privacy._linked_denials`)."
    SKIP = "Leave the file out. A step of the command may write the target's own form of it."


class Absence(Enum):
    """What it means if a run lacks a file that its earlier copy has."""

    LOSS = "The file cannot be made again, so its copy is removed only if a record or the operator says so."
    UNKNOWN = "A job may have removed the file, which can be made again."
    CONSUMED = "The file was a request or a counter that has served its purpose, so its copy must not stay."


@dataclass(frozen=True)
class Transfer:
    """The actions for one kind of file."""

    backup: Action
    move: Action
    successor: Action
    absence: Absence = Absence.LOSS

    def between_runs(self, *, is_move: bool) -> Action:
        """Return the action between two copies of one run, or else between runs with different recipes."""
        return self.move if is_move else self.successor


# Data that cannot be made again, and that no recipe changes.
INPUT = Transfer(backup=Action.COPY, move=Action.COPY, successor=Action.COPY)
# What the endpoint needs to serve this recipe. A successor gets its own version of these files.
SERVED = Transfer(backup=Action.COPY, move=Action.COPY, successor=Action.SKIP)
# Manifests, photos and adapters that only a further training needs.
TRAINING_INPUT = Transfer(backup=Action.SKIP, move=Action.COPY, successor=Action.SKIP)
# Results of jobs, without which the endpoint can still serve.
WORK = Transfer(backup=Action.SKIP, move=Action.COPY, successor=Action.SKIP, absence=Absence.UNKNOWN)
# Requests and counters, which a job or the endpoint removes once it has acted on them.
REQUEST = Transfer(backup=Action.SKIP, move=Action.COPY, successor=Action.SKIP, absence=Absence.CONSUMED)
# Locks, caches and other files that are valid only in this place.
LOCAL = Transfer(backup=Action.SKIP, move=Action.SKIP, successor=Action.SKIP)
# Records that every linked run must have. The files never change.
SHARED_RECORD = Transfer(backup=Action.COPY, move=Action.MERGE, successor=Action.MERGE)
# Withdrawals, blocks, take-downs and deletions. A backup stores them in its own form (`serve.backup.denials`).
DENIAL = Transfer(backup=Action.SKIP, move=Action.MERGE, successor=Action.MERGE)
# Approvals and rejections, which name versions that a successor does not have.
DECISION = Transfer(backup=Action.COPY, move=Action.MERGE, successor=Action.SKIP)
# The consent files with several people's rows, to which no denial is added any more. A backup treats them as denials.
CONSENT_TABLE = Transfer(backup=Action.SKIP, move=Action.COPY, successor=Action.COPY)
# A run's own account of its migrations.
MIGRATION = Transfer(backup=Action.COPY, move=Action.SKIP, successor=Action.SKIP)
