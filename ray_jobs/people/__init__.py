"""Prepares people for training: detects changed manifest rows, and checks and captions photos in Ray Data actors."""
