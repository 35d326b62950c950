"""Runs the whole job in the test's process, with stand-ins for Ray Data and the video model."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from magicid import recipe, storage
from magicid.runs.directory import Run
from magicid.videos._generation.request import GenerationResult
from ray_jobs import generate, video_pool
from ray_jobs.runtime import ray_data
from tests.serve import people


class Campaign:
    """A run with ada and bruno, and a destination. `while_making` is called with each video's request."""

    def __init__(self, folder):
        self.run = str(folder / "run")
        self.out = folder / "out"
        self.table = folder / "videos.csv"
        Run(self.run).open(recipe.load(people.RECIPE), people.base_sha256())
        self.versions = {
            name: people.publish(self.run, name, seed, "team").version for name, seed in (("ada", 1), ("bruno", 3))
        }
        self.made = []
        self.loaded = []
        self.while_making = lambda request: None

    def generate(self, *rows, header="person,prompt,file,seed,note", **options):
        self.table.write_text("\n".join([header, *rows, ""]))
        self.made.clear()
        options = {"requests": str(self.table), "maker": self.load} | options
        return generate.generate(self.run, str(self.out), **options).videos

    def load(self, run, settings, device, safeguards):
        self.loaded.append(settings)
        return self

    def make(self, video):
        self.while_making(video.request)
        self.made.append(video.request.prompt)
        return SimpleNamespace(mp4=video.to_json().encode(), result=GenerationResult(video.request.seed, 1, ()))

    def column(self, name):
        return [row[name] for row in storage.read_table(self.out / "results.parquet")]

    def files(self):
        return sorted(storage.list_relative(self.out / "videos"))


@pytest.fixture
def campaign(tmp_path, monkeypatch):
    def process(blocks, arguments, pool, check, known):
        actor = video_pool.GenerateVideos(**arguments)
        return (ray_data.unpack_block(actor(ray_data.pack_block(block))) for block in blocks)

    for name in ("connect", "fit_generator", "with_shared_gpus"):
        monkeypatch.setattr(video_pool, name, lambda settings, *_: settings)
    monkeypatch.setattr(video_pool, "checking_nodes", nullcontext)
    monkeypatch.setattr("ray.cluster_resources", dict)
    monkeypatch.setattr(video_pool, "_process_in_pool", process)
    monkeypatch.setattr(ray_data, "PAUSE_S", 0)
    return Campaign(tmp_path)
