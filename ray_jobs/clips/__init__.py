"""Generates and scores clips with Ray Data. `passes.py` builds the pipeline, and `stages.py` defines its actors."""
