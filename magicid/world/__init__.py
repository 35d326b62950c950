"""The face world: procedurally rendered cartoon faces with exact ground truth for identity, motion and place."""

from magicid.recipe import evaluation

SAME_PERSON = evaluation.SAME_PERSON
