"""Downloads the published models that recipes use, and manages each node's model cache."""
