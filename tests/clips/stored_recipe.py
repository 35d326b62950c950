"""A recipe as an earlier release stored it in a run."""

from __future__ import annotations

STORED_RECIPE = """
name = "stored"
backbone = { kind = "wan", path = "models/Wan2.1-T2V-14B-Diffusers" }
sampling = { frames = 61, height = 480, width = 832 }
rewards = { identity = "a", motion = "b", semantics = "c" }
selection = { motion_tolerance = 20 }
"""
