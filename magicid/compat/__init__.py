"""Aliases and wrappers that keep released names working.

Every `import magicid` loads this file and `_old_names`, so they must not import the rest of the library.
"""
