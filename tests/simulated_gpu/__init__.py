"""Tests of GPU behaviour on a simulated device. They run in a process of their own: `make test-simulated-gpu`."""
