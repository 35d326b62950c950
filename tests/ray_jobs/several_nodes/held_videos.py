"""Runs the batch job with the real model, but holds some finished videos before they are written."""

import os
import socket
import sys
import time
from pathlib import Path

from ray_jobs.generate import generate
from ray_jobs.video_pool import load_maker


class HoldingMaker:
    """Holds each video in the forest until the file `release` exists, and names its host in `held-<person>`."""

    def __init__(self, run, *arguments):
        self._maker = load_maker(run, *arguments)
        self._folder = Path(run).parent
        with (self._folder / "loads").open("a") as loads:
            print(f"{socket.gethostname()}:{os.getpid()}", file=loads)

    def make(self, video):
        made = self._maker.make(video)
        if "forest" in video.request.prompt:
            (self._folder / f"held-{video.adapters[0].identity_id}").write_text(socket.gethostname())
            while not (self._folder / "release").exists():
                time.sleep(0.1)
        return made


if __name__ == "__main__":
    run, requests, out = sys.argv[1:]
    two_gpus = {"resources.generator.gpus": 1, "resources.generator.max_size": 2}
    generate(run, out, requests=requests, overrides=two_gpus, maker=HoldingMaker)
