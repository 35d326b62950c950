"""Follows docs/ray-cluster.md on separate hosts, with real photographs, a tiny Wan and logical GPUs."""

from __future__ import annotations

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import s3fs
import yaml

from tests.hosts import Host, Network, start_minio, start_postgres, wait_for
from tests.hosts.host import ROOT
from tests.hosts.ray_nodes import start_node, wait_for_job_server
from tests.programs import find_postgres
from tests.real_faces import PHOTOS, identity_folder
from tests.tiny_models import tiny_recipe, tiny_wan_folder

PAGE = ROOT / "docs/ray-cluster.md"
RECIPE, RECIPE_FILE, RUN = "wan-480p", "tiny.toml", "bucket/run-1"
# These hooks give random weights a face, let a replica use a logical GPU, and record the roles of a host's processes.
HOOKS = {"PYTHONPATH": f"{ROOT}/tests/ray_jobs/small_gpu:{ROOT}", "MAGICID_TEST_EVENTS": "/tmp"}
GPU_NODE, CPU_NODE = "--num-cpus=8 --num-gpus=1", "--num-cpus=1 --num-gpus=0"
SHORT_JOB = {
    "sampling.height": 96, "sampling.width": 96, "sampling.steps": 2, "identities.min_photos": 2,
    "identities.outlier_similarity": 0.3, "rewards.identity": "models/faces", "rewards.detection_size": 320,
    "rewards.motion": "world:motion", "rewards.semantics": "world:prompt", "prompts.name": "face-world",
    "repository.base_clips": 1, "repository.trained_clips": 2, "selection.static_pairs": 4,
    "selection.min_identity_gap": -2, "sft.steps": 2, "sft.batch_size": 2, "sft.min_likeness": 0,
    "sft.auto_caption": False, "hpo.steps": 2, "hpo.batch_size": 2, "hpo.rounds": 1, "hpo.validate_every": 0,
    "trainer.precision": "float32", "trainer.checkpoint_every": 1, "evaluation.clips": 0, "evaluation.identity": "",
    "backbone.max_sequence_length": 32,
    "resources.workers_per_slot": 2, "resources.generator.max_size": 1, "resources.identity.max_size": 1,
}  # fmt: skip


def commands(heading: str) -> str:
    """Return the shell commands of one section of the page. Only the recipe is replaced."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    (block,) = re.findall(r"```bash\n(.*?)\n```", section, re.S)
    return "set -e\n" + block.replace(RECIPE, RECIPE_FILE)


class ManualCluster:
    """A client, MinIO, PostgreSQL and a running Ray head, each on its own host.

    Args:
        folder: Where to create the models, of which each node gets its own copy.
        overrides: Recipe keys that replace those of `SHORT_JOB`.
        head_resources: Options of `ray start`. One CPU is enough for the API, but not for any stage of the job.

    Attributes:
        bucket: MinIO as a file system of the test's process.
    """

    def __init__(
        self, network: Network, folder: Path, overrides: dict[str, object] | None = None, head_resources: str = CPU_NODE
    ) -> None:
        self.network = network
        self._node_files = folder / "node"
        self.minio = network.add("minio")
        self.postgres = network.add("postgres")
        credentials = start_minio(self.minio)
        self.bucket = s3fs.S3FileSystem(
            endpoint_url=f"http://127.0.0.1:{network.forward(self.minio, 9000)}",
            use_listings_cache=False,
            key=credentials["AWS_ACCESS_KEY_ID"],
            secret=credentials["AWS_SECRET_ACCESS_KEY"],
        )
        start_postgres(self.postgres)
        self.postgres.run(f"{find_postgres()}/createdb -h /tmp -U magicid magicid")

        tiny_wan_folder(self._node_files / "models/wan")
        identity_folder(self._node_files / "models/faces")
        recipe = tiny_recipe(RECIPE, Path("models/wan"), **SHORT_JOB | (overrides or {}))
        (self._node_files / RECIPE_FILE).write_text(recipe.to_toml())

        network.environment |= credentials | HOOKS
        self.head = self._add_node("head")
        network.environment["HEAD"] = self.head.address
        self.client = network.add("client")
        start_node(self.head, f"{commands('Start the head')} {head_resources}")
        shutil.copytree(self.head.data / "signing", self._node_files / "signing")
        wait_for_job_server(self.head)

    def _add_node(self, name: str) -> Host:
        host = self.network.add(name)
        shutil.copytree(self._node_files, host.data, dirs_exist_ok=True)
        return host

    def add_workers(self, *names: str, resources: str = GPU_NODE) -> list[Host]:
        """Start new hosts, and let them join the cluster."""
        workers = [self._add_node(name) for name in names]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda host: start_node(host, f"{commands('Add the workers')} {resources}"), workers))
        return workers

    def upload_person(self) -> None:
        """Put two photographs into the bucket, with a manifest that calls their subject `ada`."""
        photos = ["photos/a1.jpg", "photos/a2.jpg"]
        for photo in photos:
            self.bucket.pipe(f"bucket/{photo}", (PHOTOS.parent / photo).read_bytes())
        row = {"id": "ada", "owner": "team-a", "consent": "form-1", "photos": photos}
        self.bucket.pipe("bucket/people.jsonl", json.dumps(row).encode())

    def deploy(self, **settings: object) -> httpx.Client:
        """Deploy serve/config.yaml with these further settings, and return `api(head)` once the endpoint is ready."""
        config = yaml.safe_load((ROOT / "serve/config.yaml").read_text())
        config["applications"][0]["args"] |= {"recipe": RECIPE_FILE, **settings}
        (self.client.data / "serve").mkdir()
        (self.client.data / "serve/config.yaml").write_text(yaml.safe_dump(config))
        self.client.run(commands("Serve"))
        api = self.api(self.head)

        def is_ready() -> bool:
            with suppress(httpx.TransportError):
                return api.get("/readyz").is_success
            return False

        assert wait_for(is_ready, 600, 2), self.serve_status()
        return api

    def api(self, node: Host) -> httpx.Client:
        """Return an HTTP client of team-a whose requests go from the client's host to a node's proxy."""
        port = self.network.forward(self.client, 8000, node.address)
        key = (self.client.data / "team-a.key").read_text()
        headers = {"Authorization": f"Bearer {key.strip()}"}
        api = httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60, trust_env=False)
        return self.network.enter_context(api)

    def serve_status(self) -> str:
        """Return Ray Serve's status, to explain a failure."""
        return self.client.run("serve status --address http://$HEAD:8265", check=False).stdout

    def hosts_running(self, title: str) -> list[Host]:
        """Return the hosts with a process whose title contains this text, such as `magicid:Api`."""
        return [host for host in self.network.hosts if host.runs(title)]
