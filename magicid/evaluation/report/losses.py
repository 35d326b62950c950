"""Names the losses of a person's fine-tuning (SFT) and preference training (HPO), for the report.

The recipe alone does not decide them: a loss is left out if the person has no masks, no clips with a face, no pairs of
an extra reward, or no lost motion. The training logs show which losses were computed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from magicid import storage
from magicid.method.retention import guidance_weight
from magicid.recipe import Recipe
from magicid.runs.directory import Run, hpo_folder, training_uri
from magicid.schema import Identity
from magicid.training.losses.reference import ReferenceLoss
from magicid.training.losses.registry import enabled_losses

Losses = dict[str, list[str]]
"""Maps `sft` and `hpo` to the names of their losses. A stage without a log is missing."""


def read(run: Run, identity: Identity, recipe: Recipe) -> Losses:
    """Return the losses of a person's SFT and of all their HPO rounds. Raises RecipeError or StorageError."""
    name = identity.identity_id
    own = recipe.for_identity(identity.overrides)
    losses: Losses = {}
    if _logged_columns(run, name, "sft"):
        is_masked = own.sft.masked and any(identity.masks)
        losses["sft"] = ["masked reconstruction loss" if is_masked else "reconstruction loss"]
    for number in run.hpo_rounds(name):
        if not (columns := _logged_columns(run, name, hpo_folder(number))):
            continue
        clip_losses = {loss.title: loss.column in columns for loss in enabled_losses(own.hpo)}
        has_reference_loss = clip_losses.get(ReferenceLoss.title, False)
        used = {
            "preference loss (Diffusion-DPO)": True,
            "reconstruction loss on the winners": own.hpo.anchor > 0,
            "preference loss on reward pairs": any(column.startswith("reward_") for column in columns),
            **clip_losses,
            "motion guidance": has_reference_loss and guidance_weight(run.retention(name, number), own.hpo) > 0,
        }
        losses["hpo"] = [loss for loss, is_used in used.items() if is_used or loss in losses.get("hpo", ())]
    return losses


def describe(people: Sequence[Losses]) -> dict[str, str]:
    """List each stage's losses as text. A loss that trained only some of the stage's people gets their number."""
    texts = {}
    for stage in ("sft", "hpo"):
        if trained := [losses[stage] for losses in people if stage in losses]:
            counts = Counter(loss for names in trained for loss in names)
            texts[stage] = ", ".join(
                loss if count == len(trained) else f"{loss} ({count} of {len(trained)} people)"
                for loss, count in counts.most_common()
            )
    return texts


def _logged_columns(run: Run, name: str, folder: str) -> set[str]:
    uri = training_uri(name, folder, "log.parquet")
    rows = storage.read_table(run.path(uri)) if run.has(uri) else []
    return {column for row in rows for column, value in row.items() if value is not None}
