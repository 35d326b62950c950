"""Evaluation of clips with networks that training never optimises against, and the resulting tables and figures."""
