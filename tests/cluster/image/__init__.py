"""`make test-image` executes cluster/Dockerfile without a registry, and makes a signed video in the result.

A minimal Debian stands in for the CUDA base, and links to this environment's packages stand in for the lock's
downloads. docs/runbook.md lists what this does not cover.
"""
