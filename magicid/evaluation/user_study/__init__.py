"""Builds a blinded human preference study as a static web page, and scores its answers."""
