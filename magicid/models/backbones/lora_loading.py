"""Names a video model's LoRA tensors for publishing, and loads published LoRAs into its transformers."""

from __future__ import annotations

import torch
from torch import Tensor

from magicid.models.backbones import adapter_slot
from magicid.models.backbones.loading import LoadedPipeline


class LoraMixin(LoadedPipeline):
    """The methods of `PipelineBackbone` that select, export and load LoRA tensors."""

    def lora_target_modules(self) -> str:
        """Return a regular expression that matches the full names of the modules that the recipe's LoRA adapts."""
        modules = self.model.lora_target_modules(self.recipe.lora)
        return f"({'|'.join(self.model.experts)})\\.{modules}" if self._experts else modules

    def lora_state_dict(self, state: dict[str, Tensor], expert: int = 0) -> dict[str, Tensor]:
        """Rename PEFT's LoRA tensors to the names that the pipeline's `load_lora_weights` reads.

        The values are unchanged, because rank and alpha are stored in the file's metadata (`adapters.to_bytes`). For a
        model with several transformers, `expert` is the index of the one that the LoRA belongs to.
        """
        if self._experts is not None:  # The names already start with their expert.
            return {name.removeprefix("base_model.model."): tensor for name, tensor in state.items()}
        part = self.model.experts[expert]
        return {f"{part}.{name.removeprefix('base_model.model.')}": tensor for name, tensor in state.items()}

    def load_adapter(self, lora_state: dict[str, Tensor] | None, name: str = "default") -> None:
        """Make a published LoRA the only active adapter for sampling. None selects the base model.

        The LoRA's alpha is the recipe's `lora.alpha`. If the new adapter has the same modules and rank as the loaded
        adapter, its weights are copied in place.

        Raises:
            AdapterError: the tensors do not fit this transformer.
        """
        adapter_slot.unmerge(self._unmerged)
        first, *others = self.model.experts
        for part in self.model.experts:
            transformer = getattr(self.pipeline, part)
            if transformer is None:
                continue
            expert_state = {
                key.replace(part, first, 1): tensor
                for key, tensor in (lora_state or {}).items()
                if key.startswith(f"{part}.") or (part == first and key.split(".")[0] not in others)
            }
            used = lora_state is not None and (bool(expert_state) or part == first)
            adapter_slot.load(transformer, expert_state if used else None, name, self.recipe.lora.alpha)
            is_float32 = transformer.dtype == torch.float32 and not self.recipe.backbone.storage_dtype
            if used and self.device.type == "cpu" and is_float32:
                self._unmerged.update(adapter_slot.merge(transformer, name))
