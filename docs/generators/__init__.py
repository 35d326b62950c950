"""Generates the manual's reference pages and tables from the code and from `docs/results/`."""
