"""Builds ZIP files of photos, and manifests that name them."""

from __future__ import annotations

import io
import zipfile

from magicid import storage
from magicid.people.manifests import read_manifest


def zipped(files, method=zipfile.ZIP_DEFLATED):
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", method) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return data.getvalue()


def write_manifest(folder, archive, cell="ada.zip", status="granted"):
    storage.write_bytes(f"{folder}/ada.zip", archive)
    rows = f'id,photos,consent_status,consent\nada,"{cell}",{status},form-1\nbo,bo.png,granted,form-2\n'
    storage.write_bytes(f"{folder}/people.csv", rows.encode())
    return f"{folder}/people.csv"


def read_ada(folder, archive, cell="ada.zip"):
    (ada, _), rejected = read_manifest(write_manifest(folder, archive, cell))
    assert rejected == []
    return ada
