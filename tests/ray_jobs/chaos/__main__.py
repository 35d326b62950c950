import sys
from pathlib import Path

from tests.ray_jobs.chaos.table import main

main(Path(sys.argv[1]), sys.argv[2:])
