"""Wrappers that keep released functions working. The job uses none of them, and `magicid.moved` maps their paths."""
