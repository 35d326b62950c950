"""Clients that request videos and take-downs from several API hosts at a steady rate."""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import httpx

from tests.serve.served import prompt

PAUSE_S = 4.0  # between one client's videos


def video_body(person: str, number: int) -> dict[str, object]:
    return {"model": f"face-world:{person}", "prompt": prompt(number), "seed": number, "num_inference_steps": 1}


@dataclass
class Request:
    method: str
    path: str
    on_success: Callable[[httpx.Response], None]
    options: dict[str, object] = field(default_factory=dict)


class Traffic:
    """Runs one client per API host. Any client repeats an unanswered request, as behind a load balancer.

    Attributes:
        videos: The ids of the accepted videos.
        accepted_at: The `time.monotonic` at which each video was accepted, if that happened at its first request.
        taken_down: The paths whose DELETE the endpoint has confirmed.
        statuses: The number of responses with each status code. 0 stands for no response.
    """

    def __init__(self, clients: Sequence[httpx.Client], person: str) -> None:
        self.videos = []
        self.accepted_at = []
        self.taken_down = []
        self.statuses = Counter()
        self._clients = clients
        self._person = person
        self._numbers = itertools.count()
        self._unanswered = deque[Request]()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads = ThreadPoolExecutor()

    def __enter__(self) -> Traffic:
        self._running = [self._threads.submit(self._request_videos, client) for client in self._clients]
        return self

    def __exit__(self, kind, *_) -> None:
        self._stop.set()
        self._threads.shutdown()
        self.raise_errors()
        while self._unanswered and not kind:
            self._repeat_one(self._clients[0])

    def raise_errors(self) -> None:
        """Raise the error of a client that got a wrong response."""
        for future in self._running:
            if future.done():
                future.result()

    def take_down(self, client: httpx.Client, path: str) -> None:
        """Send a DELETE in the background."""
        request = Request("DELETE", path, lambda _: self.taken_down.append(path))
        self._running.append(self._threads.submit(self._send, client, request))

    def longest_gap_s(self, since: float) -> float:
        """Return the longest time without a newly accepted video, from `since` until now."""
        times = sorted([since, *(at for at in self.accepted_at if at > since), time.monotonic()])
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def _request_videos(self, client: httpx.Client) -> None:
        while not self._stop.wait(PAUSE_S):
            number = next(self._numbers)
            options = {"json": video_body(self._person, number), "headers": {"Idempotency-Key": f"video-{number}"}}
            request = Request("POST", "/v1/videos", lambda response: self.videos.append(response.json()["id"]), options)
            if self._send(client, request):
                self.accepted_at.append(time.monotonic())
                self._repeat_one(client)

    def _repeat_one(self, client: httpx.Client) -> None:
        with self._lock:
            request = self._unanswered.popleft() if self._unanswered else None
        if request:
            self._send(client, request, is_repeated=True)

    def _send(self, client: httpx.Client, request: Request, *, is_repeated: bool = False) -> bool:
        try:
            response = client.request(request.method, request.path, **request.options)
        except httpx.TransportError:
            response = httpx.Response(0)
        with self._lock:
            self.statuses[response.status_code] += 1
        is_already_deleted = is_repeated and (request.method, response.status_code) == ("DELETE", 404)
        if response.is_success or is_already_deleted:
            request.on_success(response)
            return True
        assert not response.is_client_error, response.text
        self._unanswered.append(request)
        return False
