"""One migration per schema change, numbered from the oldest."""
