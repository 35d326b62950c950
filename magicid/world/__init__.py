"""The face world: procedurally rendered cartoon faces that let the whole method run on a CPU.

The renderer provides exact ground truth for each clip's identity, motion and place (its background scene).
"""

from magicid.recipe import evaluation

SAME_PERSON = evaluation.SAME_PERSON
