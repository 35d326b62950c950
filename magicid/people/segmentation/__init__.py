"""Finds the masks that separate a person from the background of their photos."""
