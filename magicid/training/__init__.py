"""Training of a LoRA: supervised fine-tuning (SFT), then Hybrid Preference Optimization (HPO).

HPO is a variant of Diffusion-DPO. `sft` and `hpo` contain the two training loops, `losses` HPO's loss terms,
`objective` their list, `pairs` the data and its seeded order, `lora` the policy and reference adapters, `engine` the
optimizer step (plain PyTorch or DeepSpeed), and `checkpoint` the stored training state.
"""

__all__: list[str] = []  # Import from the submodules.
