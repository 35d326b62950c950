"""Cuts random API and replica hosts off the network, under steady requests.

Ray and PostgreSQL keep their default time limits. After a short cut, the host's processes continue with what they held.
After a long cut, Ray has given the host up, so it restarts and joins as a new node.
"""

from __future__ import annotations

import random
import shutil
import statistics
import time
from collections import Counter
from contextlib import suppress

import httpx
import pytest
import yaml

from magicid.adapters.provenance import Signer
from tests.hosts import join_ray, start_minio, start_postgres, start_ray, wait_for
from tests.hosts.cluster import RAYLET
from tests.hosts.host import ROOT
from tests.serve import people
from tests.serve.soak.report import trial
from tests.serve.soak.traffic import Traffic, video_body
from tests.soak_size import sized

pytestmark = [pytest.mark.soak, pytest.mark.timeout(4 * 3600)]

SHORT_CUT_S = 15
LONG_CUT_S = 90
CUTS = sized(full=[SHORT_CUT_S, LONG_CUT_S, SHORT_CUT_S] * 10, small=[SHORT_CUT_S, LONG_CUT_S])
MAX_GAP_S = 90
PATIENCE_S = 900
API_NODE, REPLICA_NODE = "--num-cpus=1", "--num-cpus=4 --num-gpus=1 --labels=ray.io/accelerator-type=H100"


class Endpoint:
    """The shipped `serve/config.yaml` on two API hosts and two replica hosts, with PostgreSQL and MinIO."""

    def __init__(self, network, folder) -> None:
        self.store = network.add("store")
        network.environment |= start_minio(self.store)
        database = start_postgres(self.store)
        self.head = network.add("head")
        client = network.add("client")
        self.api_hosts = [network.add(f"api-{number}") for number in (1, 2)]
        self.replica_hosts = [network.add(f"replica-{number}") for number in (1, 2)]
        self.hosts = [*self.api_hosts, *self.replica_hosts]
        Signer.self_made(str(folder / "signing"))
        for host in (self.head, *self.hosts):
            shutil.copytree(folder / "signing", host.data / "signing")
        upload = f"import fsspec; fsspec.filesystem('s3').put('{folder}/run', 'bucket/run', recursive=True)"
        client.run(f'python -c "{upload}"')
        key = client.run(f"magicid admin add team --max-open 1000 --requests-per-minute 99999 database={database}")
        start_ray(self.head)
        self.join_missing_hosts()
        config = yaml.safe_load((ROOT / "serve/config.yaml").read_text())
        config["applications"][0]["args"] |= {
            "recipe": people.RECIPE,
            "adapters": "s3://bucket/run",
            "database": database,
            "min_replicas": 2,
            "max_replicas": 2,
            "replica_gpus": 0,
            "threads": 1,
        }
        (self.head.data / "config.yaml").write_text(yaml.safe_dump(config))
        self.log = self.head.start("serve run config.yaml", "serve")
        headers = {"Authorization": f"Bearer {key.stdout.split()[-1]}", "Connection": "close"}
        ports = [network.forward(client, 8000, host.address) for host in self.api_hosts]
        self.clients = [
            httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=10) for port in ports
        ]

    def join_missing_hosts(self) -> None:
        for host in self.hosts:
            if not host.runs(RAYLET):
                host.kill()
                join_ray(self.head, host, API_NODE if host in self.api_hosts else REPLICA_NODE)

    def wait_until_restored(self) -> None:
        """Wait until both API hosts respond and both replicas run."""

        def is_restored() -> bool:
            self.join_missing_hosts()
            with suppress(httpx.TransportError):
                responses = [client.get("/readyz") for client in self.clients]
                return all(response.is_success and response.json()["replicas"] == 2 for response in responses)
            return False

        assert wait_for(is_restored, PATIENCE_S, 2), self.log.read_text()[-3000:]

    def request(self, method, path, **options) -> httpx.Response:
        """Return the first response that is not a server error."""
        for client in self.clients * 10:
            with suppress(httpx.TransportError):
                if not (response := client.request(method, path, **options)).is_server_error:
                    return response
            time.sleep(3)
        raise AssertionError(f"no API host answers {method} {path}")

    def finished_videos(self) -> list[dict]:
        """Wait until no video is queued or running, and return all of them."""
        assert wait_for(lambda: {video["status"] for video in self._videos()} <= {"completed", "failed"}, PATIENCE_S, 5)
        return self._videos()

    def _videos(self) -> list[dict]:
        videos = []
        page = {"has_more": True}
        while page["has_more"]:
            after = {"after": videos[-1]["id"]} if videos else {}
            page = self.request("GET", "/v1/videos", params={"limit": 100, **after}).json()
            videos += page["data"]
        return videos

    def stored_files(self, names) -> list[str]:
        """Return the bucket's objects that have one of these names in their path."""
        paths = map(str, (self.store.data / "s3/bucket").rglob("xl.meta"))
        return [path for path in paths if any(name in path for name in names)]


def test_cuts_lose_no_video_and_undo_no_take_down(network, tmp_path) -> None:
    # With each cut, a completed video is taken down: alternately with its person, and alone.
    shown = [f"leaving-{number:02}" if number % 2 else "ada" for number in range(len(CUTS))]
    leaving = sorted({*shown} - {"ada"})
    for seed, name in enumerate(["ada", *leaving]):
        people.publish(str(tmp_path / "run"), name, seed, "team")
    endpoint = Endpoint(network, tmp_path)
    dice = random.Random(30)
    endpoint.wait_until_restored()
    video_by_path = {}
    for number, name in enumerate(shown):
        options = {"json": video_body(name, number), "headers": {"Idempotency-Key": f"deleted-{number}"}}
        video = endpoint.request("POST", "/v1/videos", **options).raise_for_status().json()["id"]
        video_by_path[f"/v1/videos/{video}" if name == "ada" else f"/v1/identities/{name}"] = video
    assert {video["status"] for video in endpoint.finished_videos()} == {"completed"}
    deleted_names = [*leaving, *video_by_path.values()]
    assert all(endpoint.stored_files([name]) for name in deleted_names)

    def check_take_downs() -> None:
        for path in list(traffic.taken_down):
            assert endpoint.request("GET", f"/v1/videos/{video_by_path[path]}/content").status_code in (403, 404)
            if (name := path.rpartition("/")[2]) in leaving:
                assert endpoint.request("POST", "/v1/videos", json=video_body(name, 0)).status_code in (403, 404)

    with trial(f"{len(CUTS)} cuts of API and replica hosts") as measurements:
        gaps = []
        victims = Counter()
        with Traffic(endpoint.clients, "ada") as traffic:
            for seconds, path in zip(CUTS, video_by_path, strict=True):
                host = dice.choice(endpoint.hosts)
                time.sleep(dice.uniform(0, 4))
                traffic.take_down(dice.choice(endpoint.clients), path)
                cut_at = time.monotonic()
                network.cut(host)
                # The host stays away until the others accept a video, so that its return cannot be what repairs them.
                end = cut_at + seconds
                assert wait_for(lambda end=end: max(traffic.accepted_at, default=0) > end, PATIENCE_S)
                network.heal()
                if seconds == LONG_CUT_S:
                    time.sleep(5)  # Its outdated processes can reach the database and the bucket again.
                    host.kill()
                endpoint.wait_until_restored()
                gaps.append(traffic.longest_gap_s(cut_at))
                victims[f"{host.name.partition('-')[0]} for {seconds} s"] += 1
                print(f"cut {len(gaps)}: {host.name} for {seconds} s, gap {gaps[-1]:.0f} s, {dict(traffic.statuses)}")
                traffic.raise_errors()
                check_take_downs()
        videos = endpoint.finished_videos()
        measurements |= {
            "cuts": dict(victims),
            "videos": len(traffic.videos),
            "videos by attempts": dict(Counter(video["attempt"] for video in videos)),
            "responses": dict(traffic.statuses),
            "median gap in s": round(statistics.median(gaps)),
            "longest gap in s": round(max(gaps)),
        }
        assert sorted(traffic.taken_down) == sorted(video_by_path)
        check_take_downs()
        assert wait_for(lambda: not endpoint.stored_files(deleted_names), 300, 5), endpoint.stored_files(deleted_names)
        statuses = sorted((video["id"], video["status"]) for video in endpoint.finished_videos())
        assert statuses == sorted((video, "completed") for video in traffic.videos)
        for video in traffic.videos:
            assert endpoint.request("GET", f"/v1/videos/{video}/content").content[4:8] == b"ftyp"
        (usage,) = endpoint.request("GET", "/v1/usage").json()["data"]
        assert usage["videos"] == len(traffic.videos) + len(video_by_path)
        assert max(gaps) <= MAX_GAP_S
