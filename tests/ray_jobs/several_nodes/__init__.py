"""Tests that share one Ray cluster, whose workers are separate hosts with one logical GPU each."""
