"""Finds, downloads, validates and hashes the weights of the models that a recipe names."""
