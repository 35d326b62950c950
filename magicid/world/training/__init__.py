"""Trains the face world's networks, whose weights ship with the package."""
