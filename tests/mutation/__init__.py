"""`make mutants`: measures which share of a random sample of mutants the tests catch."""
