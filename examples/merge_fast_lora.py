"""Write a copy of a run's base model whose weights include fast mode's distillation LoRA.

    python examples/merge_fast_lora.py RUN FOLDER

diffusers, SGLang and vLLM-Omni load FOLDER in place of the base model, and apply an exported adapter on top of it. The
script holds one transformer in host memory, which takes about 30 GB for Wan 14B.
"""

import argparse
import shutil
from pathlib import Path

import diffusers
import torch

from magicid import video_models
from magicid.clips import distillation
from magicid.errors import MagicIDError
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from magicid.runs.directory import Run


@torch.no_grad()
def merge(recipe: Recipe, out: Path) -> None:
    """Write the merged model to the new folder `out`, in the recipe's `backbone.dtype`."""
    model = video_models.get(recipe.backbone.kind)
    lora = distillation.read(recipe)
    base = resolve(recipe.backbone.path)
    shutil.copytree(base, out, ignore=lambda folder, names: model.experts if Path(folder) == base else ())
    for expert in model.experts:
        cls = getattr(diffusers, model.transformer)
        transformer = cls.from_pretrained(base / expert, torch_dtype=getattr(torch, recipe.backbone.dtype))
        for name, parameter in transformer.named_parameters(prefix=expert):
            layer, _, kind = name.rpartition(".")
            change = lora.tensors.get(f"{name}.lora_diff", torch.zeros(())).float()
            if (up := lora.tensors.get(f"{layer}.lora_B.{kind}")) is not None:
                down = lora.tensors[f"{layer}.lora_A.weight"].float()
                change = change + (up.float() if kind == "bias" else up.float() @ down)
            parameter.copy_(parameter.float() + recipe.fast.strength * change)
        transformer.save_pretrained(out / expert)
        del transformer


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", help="the run directory")
    parser.add_argument("folder", type=Path, help="a local folder that does not exist yet")
    options = parser.parse_args()
    try:
        merge(Run(options.run).recipe(), options.folder)
    except (MagicIDError, FileExistsError) as error:
        parser.exit(1, f"{error}\n")
