"""Plans the clips that a run needs, writes their prompts, generates and steers them, and encodes them as MP4."""
