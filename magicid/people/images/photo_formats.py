"""Identify a photo's file format from its first bytes, so that only the matching decoder sees the data.

Unsupported formats are recognised too, so that the error can name the format instead of calling the file corrupt.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass

READABLE = "JPEG, PNG, HEIC, AVIF, WebP, TIFF or BMP"
PHOTO_ENDINGS = (
    *(".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".mpo", ".webp", ".bmp", ".tif", ".tiff", ".gif"),
    *(".heic", ".heif", ".hif", ".avif", ".jxl"),
)
RAW_ENDINGS = (
    *(".dng", ".cr2", ".cr3", ".crw", ".nef", ".nrw", ".arw", ".sr2", ".srf", ".raf", ".orf", ".rw2", ".pef", ".srw"),
    *(".3fr", ".fff", ".iiq", ".x3f", ".rwl", ".dcr", ".kdc", ".erf", ".mef", ".mos", ".mrw", ".gpr", ".raw"),
)
VIDEO_ENDINGS = (
    *(".mp4", ".mov", ".m4v", ".3gp", ".mkv", ".webm", ".avi"),
    *(".mts", ".m2ts", ".mpg", ".mpeg", ".wmv", ".flv", ".ogv", ".dv", ".mxf"),
)


@dataclass(frozen=True, slots=True)
class Format:
    """A file format that a photo may be in.

    Attributes:
        decoder: The name of the Pillow decoder. It is empty if the format is not supported.
        is_a: For an unsupported format, its description in the error message, such as "a video".
        action: For an unsupported format, what the user should do.
    """

    decoder: str = ""
    is_a: str = ""
    action: str = f"save it as {READABLE}"


RAW = Format(is_a="a camera's RAW file", action="export the photo as JPEG, TIFF or PNG")
VIDEO = Format(
    is_a="a video", action="extract photos with `magicid identities frames VIDEO --out FOLDER --recipe RECIPE`"
)
_JXL = Format(is_a="JPEG XL, which is not supported")
_JPEG_2000 = Format(is_a="JPEG 2000, which is not supported")
_SIGNATURES = (
    (b"\xff\xd8\xff", Format("JPEG")),
    (b"\x89PNG\r\n\x1a\n", Format("PNG")),
    (b"GIF8", Format("GIF")),
    (b"BM", Format("BMP")),
    (b"FUJIFILMCCD-RAW", RAW),
    (b"FOVb", RAW),  # Sigma
    (b"\0MRM", RAW),  # Minolta
    (b"IIRO", RAW),  # Olympus, like the next two
    (b"IIRS", RAW),
    (b"MMOR", RAW),
    (b"IIU\0", RAW),  # Panasonic and Leica
    (b"II*\0", Format("TIFF")),
    (b"MM\0*", Format("TIFF")),
    (b"II+\0", Format("TIFF")),
    (b"MM\0+", Format("TIFF")),
    (b"\xff\x0a", _JXL),
    (b"\0\0\0\x0cJXL ", _JXL),
    (b"\0\0\0\x0cjP  ", _JPEG_2000),
    (b"\xff\x4f\xff\x51", _JPEG_2000),
    (b"8BPS", Format(is_a="a Photoshop document")),
    (b"%PDF", Format(is_a="not an image but a PDF")),
    (b"\x76\x2f\x31\x01", Format(is_a="OpenEXR, which is not supported")),
    (b"PK\x03\x04", Format(is_a="a zip archive", action="unpack it and give the photos in it")),
    (b"\x1a\x45\xdf\xa3", VIDEO),
    (b"version https://git-lfs", Format(is_a="a git-lfs pointer, not the photo", action="run `git lfs pull`")),
)


def format_of(data: bytes) -> Format | None:
    """Return the format whose signature the data starts with, or None if the signature is unknown."""
    if data[:4] == b"RIFF":
        return Format("WEBP") if data[8:12] == b"WEBP" else VIDEO
    if data[4:8] == b"ftyp":
        return _format_from_brands(data)
    if data[:4] in (b"II*\0", b"MM\0*") and data[8:10] == b"CR":  # Canon
        return RAW
    return next((file_format for signature, file_format in _SIGNATURES if data.startswith(signature)), None)


def has_ending(name: str, endings: tuple[str, ...]) -> bool:
    """Return whether a file name has one of these extensions, ignoring case."""
    return posixpath.splitext(name)[1].lower() in endings


def _format_from_brands(data: bytes) -> Format:
    """Distinguish HEIF, AVIF, RAW and video files, which share a container, by the brands in the `ftyp` box."""
    box = data[8 : min(int.from_bytes(data[:4], "big"), 256)]
    brands = {box[:4], *(box[start : start + 4] for start in range(8, len(box) - 3, 4))}
    if b"crx " in brands:
        return RAW
    if brands & {b"avif", b"avis"}:
        return Format("AVIF")
    if brands & {b"heic", b"heix", b"heim", b"heis", b"hevc", b"hevx", b"mif1", b"msf1"}:
        return Format("HEIF")
    return VIDEO
