"""Checks text and images against an operator's policy, with local classifiers or a moderation service."""
