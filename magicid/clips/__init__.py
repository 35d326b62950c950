"""Clips: planning which ones a run needs, their prompts, their generation and their MP4 encoding."""
