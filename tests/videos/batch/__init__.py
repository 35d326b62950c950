"""The batch job without Ray. tests/head and tests/ray_jobs/several_nodes run it on clusters."""
