"""Reads manifests, takes stills from videos, checks, masks and captions photos, and records consent and blocks.

`permission` denies people who are taken down, blocked or without consent, and `taken_down` denies single photos.
"""
