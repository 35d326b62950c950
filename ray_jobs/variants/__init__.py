"""Runs the training job for one variant of a pilot, apart from the people's own trainings."""
