"""A video model that is defined outside `magicid`, and its tests."""
