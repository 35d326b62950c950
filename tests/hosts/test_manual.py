"""The commands of docs/ray-cluster.md train, serve and delete a person on hosts that share no disk.

The hosts are Linux namespaces, with logical GPUs, a tiny Wan model and a MinIO bucket. `commands` returns the shell
commands under one heading of that page. After the deletion, every host is searched for bytes of the person, ada.
"""

from __future__ import annotations

import io
import json
from contextlib import suppress
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from magicid.clips.mp4 import decode_mp4
from tests.hosts import Network, wait_for
from tests.hosts.manual import RECIPE, RUN, ManualCluster, commands
from tests.hosts.stores import MINIO_TRASH_S

pytestmark = [pytest.mark.distributed, pytest.mark.process_timing, pytest.mark.xdist_group("ray-2")]

PERSONAL_FILES = {
    "original photos": "bucket/photos/*.jpg",
    "checked photos": f"{RUN}/identities/ada/photo-?.png",
    "embeddings": f"{RUN}/identities/ada/identity.parquet",
    "clips": f"{RUN}/personal/ada/*.mp4",
    "latents": f"{RUN}/personal/ada/*[!t].safetensors",  # `-text` files hold only a caption's embedding.
    "training weights": f"{RUN}/training/ada/**/*.safetensors",
    "adapter": f"{RUN}/adapters/ada/*/*.safetensors",
    "served video": "bucket/clips/**/*.mp4",
}


def excerpt(content):
    """Return the most varied 64 bytes of a file's second half, which identify a copy under any name."""
    parts = (content[start : start + 64] for start in range(len(content) // 2, len(content), 64))
    return max(parts, key=lambda part: len(set(part)))


def personal_excerpts(bucket):
    """Return an excerpt of each of the person's files, by kind. Embeddings are also included as arrays and as text."""
    found = {kind: [excerpt(bucket.cat(file)) for file in bucket.glob(files)] for kind, files in PERSONAL_FILES.items()}
    # After two steps, the adapter's clip can have the bytes of the base model's one clip, which belongs to no person.
    (base_clip,) = map(bucket.cat, bucket.glob(f"{RUN}/clips/*/*.mp4"))
    found["clips"] = [part for part in found["clips"] if part not in base_clip]
    (identity,) = pq.read_table(io.BytesIO(bucket.cat(PERSONAL_FILES["embeddings"]))).to_pylist()
    for embedding in identity["references"]:
        found["embeddings"] += [np.array(embedding[:8], dtype).tobytes() for dtype in ("float32", "float64")]
        found["embeddings"].append(repr(embedding[0]).encode())
    return found


def scan(hosts, excerpts):
    """Return the kind, host and path of every file that contains an excerpt, in all folders that a host can write."""
    found = []
    for host in hosts:
        for file in host.files():
            with suppress(FileNotFoundError):
                content = file.read_bytes()
                kinds = [kind for kind, parts in excerpts.items() if any(part in content for part in parts)]
                found += [(kind, host.name, str(file)) for kind in kinds]
    return found


@pytest.mark.timeout(2400)
def test_a_person_is_trained_served_and_deleted_on_separate_hosts(tmp_path):
    with Network() as network:
        cluster = ManualCluster(network, tmp_path)
        client = cluster.client
        head = cluster.head
        bucket = cluster.bucket
        workers = cluster.add_workers("node-a", "node-b")

        report = client.run(commands("Check the nodes")).stdout
        for node in (head, *workers):
            assert sum(node.name in row and node.address in row for row in report.splitlines()) == 1, report

        cluster.upload_person()
        output = client.run(commands("Train"), timeout=1500).stdout
        assert bucket.exists(f"{RUN}/training/ada/hpo/log.parquet"), output
        ranks = [len(list(node.disk.glob("tmp/trainer.*"))) for node in (head, *workers)]
        assert ranks == [0, 2, 2], "each worker runs one rank of SFT and one of HPO"

        api = cluster.deploy(api_replicas=1, min_replicas=1)
        created = api.post("/v1/videos", json={"model": f"{RECIPE}:ada", "prompt": "a person nods"})
        assert created.is_success, created.text
        path = f"/v1/videos/{created.json()['id']}"
        assert wait_for(lambda: api.get(path).json()["status"] in ("completed", "failed"), 600), cluster.serve_status()
        video = api.get(path).json()
        (adapter,) = bucket.glob(PERSONAL_FILES["adapter"])
        assert (video["status"], video["lora_version"]) == ("completed", Path(adapter).parent.name), video
        assert decode_mp4(api.get(f"{path}/content").content)[0].shape == (5, 96, 96, 3)
        assert cluster.hosts_running("magicid:Api") == cluster.hosts_running("magicid:Dispatcher") == [head]
        (replica,) = cluster.hosts_running("magicid:Engine")
        assert replica in workers

        excerpts = personal_excerpts(bucket)
        assert {kind for kind, _, _ in scan(network.hosts, excerpts)} == set(PERSONAL_FILES)
        bucket.rm(["bucket/people.jsonl", *bucket.glob(PERSONAL_FILES["original photos"])])
        deletion = json.loads(client.run(commands("Delete a person")).stdout)
        assert deletion["status"] == "complete", deletion
        assert api.get(f"{path}/content").status_code == 404
        wait_for(lambda: not scan([cluster.minio], excerpts), MINIO_TRASH_S + 60, 2)
        assert scan(network.hosts, excerpts) == []
