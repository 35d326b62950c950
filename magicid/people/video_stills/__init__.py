"""Takes stills from a person's video, which then serve as their photos."""
