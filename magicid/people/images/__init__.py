"""Decodes a person's photos, finds their faces, and chooses the photos to train on."""
