"""The inference server: serves all published adapters of a run behind one HTTP API, on Ray Serve."""
