"""A stand-in for a company's package mirror, with its own certificate authority and a password."""

from __future__ import annotations

import base64
import hashlib
import io
import ipaddress
import ssl
import threading
import zipfile
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from magicid.adapters import certificates

USER = "builder"
PASSWORD = "mirror-secret"


def wheel(name: str, version: str, files: dict[str, str]) -> bytes:
    """Return a wheel with these files, all of which are executable."""
    metadata = {
        f"{name}-{version}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{name}-{version}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{name}-{version}.dist-info/RECORD": "",
    }
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, text in (files | metadata).items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = 0o100755 << 16
            archive.writestr(entry, text)
    return buffer.getvalue()


def write_certificates(authority_file: Path, server_file: Path) -> None:
    """Write a new authority's certificate, and the key and certificate of a server on 127.0.0.1."""
    authority_key = ec.generate_private_key(ec.SECP256R1())
    server_key = ec.generate_private_key(ec.SECP256R1())
    issuer = authority_key.public_key()
    authority = (
        certificates._certificate_builder(certificates._ROOT_SUBJECT, issuer, issuer)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(certificates._key_usage(key_cert_sign=True), critical=True)
        .sign(authority_key, hashes.SHA256())
    )
    server = (
        certificates._certificate_builder("mirror", server_key.public_key(), issuer)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key = server_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    authority_file.write_bytes(authority.public_bytes(pem))
    server_file.write_bytes(key + server.public_bytes(pem))


class Mirror(ThreadingHTTPServer):
    """Serves `files` over HTTPS. Those below /simple/ need the password.

    Attributes:
        requests: The paths that were served.
        command_lines: The words on the command lines of this process's descendants, sampled at every request.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.authority = folder / "authority.pem"
        write_certificates(self.authority, folder / "server.pem")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(folder / "server.pem")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.index_url = f"https://{USER}:{PASSWORD}@127.0.0.1:{self.server_port}/simple/"
        self.files: dict[str, bytes] = {}
        self.requests: list[str] = []
        self.command_lines: set[str] = set()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def add_package(self, name: str, version: str, files: dict[str, str]) -> str:
        """Publish a wheel, and return its line for a lock file."""
        file_name = f"{name}-{version}-py3-none-any.whl"
        content = wheel(name, version, files)
        self.files[f"/simple/{name}/{file_name}"] = content
        self.files[f"/simple/{name}/"] = f'<a href="{file_name}">{file_name}</a>'.encode()
        return f"{name}=={version} --hash=sha256:{hashlib.sha256(content).hexdigest()}\n"


class _Handler(BaseHTTPRequestHandler):
    server: Mirror

    def do_GET(self) -> None:
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                self.server.command_lines.update(process.cmdline())
        credentials = f"Basic {base64.b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"
        is_denied = self.path.startswith("/simple/") and self.headers.get("Authorization") != credentials
        content = b"" if is_denied else self.server.files.get(self.path, b"")
        self.send_response(401 if is_denied else 200 if content else 404)
        self.send_header("Content-Type", "text/html" if self.path.endswith("/") else "application/octet-stream")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if content and self.command == "GET":
            self.server.requests.append(self.path)
            self.wfile.write(content)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass
