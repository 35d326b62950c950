"""Writes and checks the captions of a person's photos."""
