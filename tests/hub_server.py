"""A small local server that implements the Hugging Face Hub protocol and also serves plain files.

Each folder `root/OWNER/NAME` is a repository with one commit. Files in `root/packs` are served under /packs.
"""

from __future__ import annotations

import base64
import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

COMMIT = "c0ffee" + "0" * 34
LARGE = (".safetensors", ".bin", ".onnx")  # These are LFS files, which have a SHA-256.


@dataclass
class HubServer:
    """The server's address, request log and injected faults.

    Attributes:
        requests: The method, path and Range header of every request.
        truncate_at: If set, the next larger response breaks off after this many bytes.
        stall_until: If set, the truncated response's connection stays open until this event is set.
        error_statuses: Maps path prefixes to the HTTP error status to return.
        private: Whether each repository that a client created is private.
    """

    root: Path
    url: str = ""
    requests: list[tuple[str, str, str | None]] = field(default_factory=list)
    truncate_at: int = 0
    stall_until: threading.Event | None = None
    error_statuses: dict[str, int] = field(default_factory=dict)
    private: dict[str, bool] = field(default_factory=dict)

    def downloads(self) -> list[str]:
        """Return the paths of the files that were downloaded with GET requests."""
        return [path for method, path, _ in self.requests if method == "GET" and not path.startswith("api/")]


@contextmanager
def hub_server(root: Path) -> Iterator[HubServer]:
    """Run the server on a free loopback port and yield its state."""
    state = HubServer(root)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *arguments: object) -> None:
            pass

        def do_HEAD(self) -> None:
            self.do_GET()

        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path).strip("/")
            state.requests.append((self.command, path, self.headers.get("Range")))
            parts = path.split("/")
            for start, status in state.error_statuses.items():
                if path.startswith(start):
                    return self.respond(status, b"", {})
            if parts[:2] == ["api", "models"] and (root / parts[2] / parts[3]).is_dir():
                self.send_repository_info(f"{parts[2]}/{parts[3]}", (parts[4:] or ["revision"])[0])
            elif len(parts) > 4 and parts[2] == "resolve":
                self.send_file(root / parts[0] / parts[1] / "/".join(parts[4:]), {"X-Repo-Commit": COMMIT})
            else:
                self.send_file(root / path, {})

        def do_POST(self) -> None:
            """Handle repository creation and commits. All files are uploaded inline, without LFS."""
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            parts = unquote(urlsplit(self.path).path).strip("/").split("/")
            state.requests.append(("POST", "/".join(parts), None))
            if parts[:2] == ["api", "repos"]:
                request = json.loads(body)
                repository = f"{request['organization']}/{request['name']}"
                state.private.setdefault(repository, request.get("visibility") == "private")
                (root / repository).mkdir(parents=True, exist_ok=True)
                payload: dict[str, object] = {"url": f"{state.url}/{request['organization']}/{request['name']}"}
            elif parts[4:5] == ["preupload"]:
                files = [{"path": file["path"]} for file in json.loads(body)["files"]]
                payload = {"files": [{**file, "uploadMode": "regular", "shouldIgnore": False} for file in files]}
            elif parts[4:5] == ["commit"]:
                for line in map(json.loads, body.splitlines()):
                    if line["key"] == "file":
                        file = root / parts[2] / parts[3] / line["value"]["path"]
                        file.parent.mkdir(parents=True, exist_ok=True)
                        file.write_bytes(base64.b64decode(line["value"]["content"]))
                payload = {
                    "commitUrl": f"{state.url}/{parts[2]}/{parts[3]}/commit/{COMMIT}",
                    "commitOid": COMMIT,
                    "success": True,
                }
            else:
                payload = {"errors": [], "warnings": []}  # The response to model card validation.
            self.respond(200, json.dumps(payload).encode(), {"Content-Type": "application/json"})

        def send_repository_info(self, repository: str, endpoint: str) -> None:
            folder = root / repository
            files = sorted(file for file in folder.rglob("*") if file.is_file())
            names = [str(file.relative_to(folder)) for file in files]
            if endpoint == "revision":
                payload: object = {
                    "id": repository,
                    "sha": COMMIT,
                    "private": state.private.get(repository, False),
                    "siblings": [{"rfilename": name} for name in names],
                }
            else:
                payload = [entry(file, name) for file, name in zip(files, names)]
            self.respond(200, json.dumps(payload).encode(), {"Content-Type": "application/json"})

        def send_file(self, file: Path, headers: dict[str, str]) -> None:
            if not file.is_file():
                return self.respond(404, b"", {})
            data = file.read_bytes()
            headers["ETag"] = f'"{digest(file)}"'
            if (byte_range := self.headers.get("Range")) is None:
                return self.respond(200, data, headers)
            start = int(byte_range.removeprefix("bytes=").split("-")[0])
            if start >= len(data):
                return self.respond(416, b"", headers)
            headers["Content-Range"] = f"bytes {start}-{len(data) - 1}/{len(data)}"
            return self.respond(206, data[start:], headers)

        def respond(self, status: int, data: bytes, headers: dict[str, str]) -> None:
            self.send_response(status)
            for name, value in {**headers, "Content-Length": str(len(data))}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command == "HEAD":
                return
            if state.truncate_at and len(data) > state.truncate_at:
                self.wfile.write(data[: state.truncate_at])
                state.truncate_at = 0
                self.close_connection = True
                if state.stall_until:
                    state.stall_until.wait(60)
                return
            self.wfile.write(data)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    state.url = f"http://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield state
    finally:
        server.shutdown()
        server.server_close()


def entry(file: Path, name: str) -> dict[str, object]:
    """Return a file's entry in the /tree response."""
    size = file.stat().st_size
    info: dict[str, object] = {"type": "file", "path": name, "size": size, "oid": digest(file)[:40]}
    if name.endswith(LARGE):
        info["lfs"] = {"oid": digest(file), "size": size, "pointerSize": 134}
    return info


def digest(file: Path) -> str:
    """Return a file's SHA-256, truncated to the length of a git hash unless it is an LFS file."""
    sha256 = hashlib.sha256(file.read_bytes()).hexdigest()
    return sha256 if file.name.endswith(LARGE) else sha256[:40]
