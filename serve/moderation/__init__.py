"""Applies the operator's moderation policy to the endpoint's prompts, captions, photos and clips."""
