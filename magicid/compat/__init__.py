"""Aliases and wrappers that keep released names working. The job uses none of them."""
