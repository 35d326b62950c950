"""Measures held-out clips, gives each adapter its verdict, and builds the report, comparisons and user studies.

The metrics use different networks from the rewards, so training never optimises against them.
"""
