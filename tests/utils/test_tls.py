"""An error names a server's rejected certificate, and the variables that it recommends make a private CA work."""

import re
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import fsspec
import pytest

from magicid import recipe, storage
from magicid.clips.prompt_models import openai_model
from magicid.errors import MagicIDError
from magicid.models.download import packs
from magicid.videos.moderation.policy import Service
from magicid.videos.moderation.service import ServiceModerator

REQUESTS = {
    "s3": lambda url: storage.read_bytes("s3://bucket/file"),
    "file": packs.size,
    "moderation": lambda url: ServiceModerator(Service(url=url, timeout_s=30)).check_text("text"),
    "prompts": lambda url: openai_model(recipe.Prompts(url=url, model="any"))("text", 0),
}


class Denial(BaseHTTPRequestHandler):
    def deny(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.was_reached = True
        self.send_error(403)

    do_GET = do_HEAD = do_POST = deny


@pytest.fixture
def server(tmp_path):
    """A server with the self-signed certificate `tmp_path`/certificate."""
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-keyout", "key", "-out", "certificate"], cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Denial) as started:
        started.socket = context.wrap_socket(started.socket, server_side=True)
        started.was_reached = False
        threading.Thread(target=started.serve_forever, args=(0.01,), daemon=True).start()
        yield started
        started.shutdown()


@pytest.mark.parametrize("kind", REQUESTS)
def test_an_error_names_the_certificate_and_its_advice_helps(kind, server, tmp_path, monkeypatch):
    url = f"https://127.0.0.1:{server.server_port}"
    variables = {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": "a",
        "AWS_SECRET_ACCESS_KEY": "b",
        "AWS_MAX_ATTEMPTS": "1",
    }
    for name, text in variables.items():
        monkeypatch.setenv(name, text)

    def action():
        with pytest.raises(MagicIDError) as raised:
            REQUESTS[kind](url)
        fsspec.get_filesystem_class("s3").clear_instance_cache()
        return raised.value.action

    fsspec.get_filesystem_class("s3").clear_instance_cache()
    advice = action()
    assert re.match(r"the server's certificate was rejected \(self.signed certificate\)", advice)
    for name in re.findall(r"[A-Z]+_[A-Z_]+", advice):
        monkeypatch.setenv(name, str(tmp_path / "certificate"))
    assert "certificate" not in action()
    assert server.was_reached
