"""Deletes a person from a run directory."""
