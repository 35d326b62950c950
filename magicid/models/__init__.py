"""Loads and runs the video model (`backbones`), and finds, downloads, validates and hashes all models' weights."""
