"""The loss terms of HPO, one per module. `magicid.training.objective` lists those that a recipe uses."""
