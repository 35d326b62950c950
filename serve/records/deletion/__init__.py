"""Records the take-downs and the pending removals of the endpoint."""
