"""Run this package's tests and all tests marked `gpu` on the simulated GPU. Arguments are passed to pytest."""

import sys

import pytest

from tests.gpu import gpu_test_files

sys.exit(pytest.main(["tests/simulated_gpu", *gpu_test_files(), "-m", "gpu", *sys.argv[1:]]))
