"""Validates model folders from file names, sizes and headers, without loading the weights."""
