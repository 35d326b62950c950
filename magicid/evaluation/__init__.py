"""Measures generated clips and turns the measurements into tables and figures.

The metrics use different networks from the rewards, so training never optimises against them.
"""
