"""Compares runs, versions and evaluated clips with a baseline, for `magicid compare` and the pilot."""
