"""Wrappers that keep released functions working. The job uses none of them, and `magicid.moved` maps their paths."""

# That module's old names point into this package, so it must be loaded before the wrappers that import it.
import magicid.training.hpo  # noqa: F401
