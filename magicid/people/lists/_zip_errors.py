"""The signs of a damaged or encrypted ZIP file, which may be an archive of photos or a workbook."""

from __future__ import annotations

import struct
import zipfile
import zlib

ENCRYPTED_FLAG = 0x1
# zipfile raises all of these for a damaged archive, including NotImplementedError for an unknown version or flag.
ZIP_DAMAGE = (zipfile.BadZipFile, zlib.error, struct.error, EOFError, NotImplementedError, ValueError, OSError)
