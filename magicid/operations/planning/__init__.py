"""Estimates a run's time, memory and disk space, fits its settings to the GPUs, and rehearses it."""
