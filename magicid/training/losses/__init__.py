"""The training losses, one per module. `magicid.training.objective` lists those that HPO uses."""
