"""Plans a pilot: its variants, the work that they can reuse, their cost and their recipe files."""
