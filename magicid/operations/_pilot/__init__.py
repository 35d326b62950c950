"""Plans a pilot (its variants, their shared work, their cost and their recipe files), and recommends a variant."""
