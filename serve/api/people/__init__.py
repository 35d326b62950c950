"""The routes that enrol, train, verify, block and delete people, and that report their verdicts."""
