"""Convert HDR and wide-gamut photos to sRGB when they declare their colours with H.273 codes or EXIF tags.

Without this conversion, HDR stills lose half of their contrast, and wide-gamut photos without an ICC profile show pale
skin.
"""

from __future__ import annotations

import io
import re
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageCms

_PQ, _HLG = 16, 18  # transfer characteristics of H.273
_GAMMA = 4  # Gamma 2.2. Every other transfer code is treated as the sRGB curve.
_ADOBE = -1  # Adobe RGB, which has no H.273 code
_EXIF = 0x8769
_COLOUR_SPACE = 0xA001
_INTEROPERABILITY = 0xA005
_TO_709 = {  # For each H.273 primaries code, the matrix from linear RGB to linear sRGB.
    _ADOBE: ((1.3984, -0.3984, 0.0), (0.0, 1.0, 0.0), (0.0, -0.0429, 1.0429)),
    9: ((1.6605, -0.5876, -0.0728), (-0.1246, 1.1329, -0.0083), (-0.0182, -0.1006, 1.1187)),  # BT.2020
    12: ((1.2249, -0.2247, 0.0), (-0.0420, 1.0419, 0.0), (-0.0197, -0.0786, 1.0979)),  # Display P3
}
_REFERENCE_WHITE = 203.0  # cd/m2, from BT.2408
_HLG_GAMMA = 1.2  # The system gamma of BT.2100 for a display of 1000 cd/m2, which shows reference white at 203.
_LUMINANCE = np.array([0.2126, 0.7152, 0.0722], np.float32)  # of linear sRGB
_KNEE = 0.75  # Light above this fraction of reference white is compressed, so that lamps and skies keep their detail.
_PIXELS_PER_CHUNK = 1 << 20  # A whole large photo would need gigabytes as floats.


@dataclass(frozen=True)
class Signal:
    """A photo's colour encoding, as H.273 codes for its transfer characteristics and primaries."""

    transfer: int
    primaries: int


def signal(image: Image.Image, data: bytes) -> Signal | None:
    """Return the colour encoding that a photo declares, or None if it is sRGB or an ICC profile describes it.

    An HDR photo that consists of an SDR image and a gain map also returns None, because only the SDR image is read.
    """
    codes: tuple[int, ...] = ()
    if nclx := image.info.get("nclx_profile"):  # HEIF files
        codes = (nclx["color_primaries"], nclx["transfer_characteristics"])
    elif image.format == "AVIF" and b"tmap" not in data[:4096]:
        match = re.search(rb"colrnclx(..)(..)", data[:4096], re.DOTALL)
        codes = tuple(int.from_bytes(part, "big") for part in match.groups()) if match else ()
    elif image.format == "PNG":
        match = re.search(rb"\0\0\0\x04cICP(.)(.)", data[: max(0, data.find(b"IDAT"))], re.DOTALL)
        codes = (match[1][0], match[2][0]) if match else ()
    is_hdr = codes[1:] in ((_PQ,), (_HLG,))
    if not is_hdr and (profile := image.info.get("icc_profile")):
        transfer = {"PQ": _PQ, "HLG": _HLG}.get(_transfer_in_profile_name(profile))
        return Signal(transfer, 9) if transfer else None
    if not codes and _is_adobe(image):
        codes = (_ADOBE, _GAMMA)
    return signal_from_codes(*codes) if codes else None


def signal_from_codes(primaries: int, transfer: int) -> Signal | None:
    """Return the colour encoding that two H.273 codes describe, or None if it needs no conversion to sRGB."""
    return Signal(transfer, primaries) if transfer in (_PQ, _HLG) or primaries in _TO_709 else None


def tone_mapped(image: Image.Image, known: Signal) -> Image.Image:
    """Convert an image from the encoding `known` to sRGB(A), compressing HDR highlights and preserving darker tones."""
    alpha = image.getchannel("A") if "A" in image.getbands() else None
    pixels = np.array(image.convert("RGB"))
    light = _linear_light_table(known.transfer)
    flat = pixels.reshape(-1, 3)
    for start in range(0, len(flat), _PIXELS_PER_CHUNK):
        chunk = light[flat[start : start + _PIXELS_PER_CHUNK]]
        if known.primaries in _TO_709:
            chunk = chunk @ np.array(_TO_709[known.primaries], np.float32).T
        if known.transfer == _HLG:  # HLG encodes the scene's light, which a display shows with more contrast.
            chunk *= (chunk @ _LUMINANCE).clip(0)[:, None] ** (_HLG_GAMMA - 1)
        flat[start : start + _PIXELS_PER_CHUNK] = _encode_srgb(chunk, _KNEE if known.transfer in (_PQ, _HLG) else 1.0)
    mapped = Image.fromarray(pixels)
    if alpha is not None:
        mapped.putalpha(alpha)
    return mapped


def _linear_light_table(transfer: int) -> NDArray[np.float32]:
    """Return a (256,) lookup table from 8-bit values to linear light, where 1 is reference white."""
    value = np.arange(256) / 255
    if transfer == _PQ:
        power = value ** (1 / 78.84375)
        light = (np.maximum(power - 0.8359375, 0) / (18.8515625 - 18.6875 * power)) ** (1 / 0.1593017578125)
        return (light * 10_000 / _REFERENCE_WHITE).astype(np.float32)
    if transfer != _HLG:
        curve = np.where(value <= 0.04045, value / 12.92, ((value + 0.055) / 1.055) ** 2.4)
        return (value**2.2 if transfer == _GAMMA else curve).astype(np.float32)
    light = np.where(value <= 0.5, value**2 / 3, (np.exp((value - 0.55991073) / 0.17883277) + 0.28466892) / 12)
    return (light / 0.265).astype(np.float32)  # Reference white is at 75% of the HLG signal.


def _encode_srgb(light: NDArray[np.float32], knee: float) -> NDArray[np.uint8]:
    """Encode N linear RGB pixels (N, 3) as 8-bit sRGB, compressing brightness above `knee` without changing hue."""
    if knee < 1:
        brightest = np.maximum(light.max(axis=1, keepdims=True), 1e-6)
        compressed = knee + (1 - knee) * (1 - np.exp(-(brightest - knee) / (1 - knee)))
        light = light * np.where(brightest > knee, compressed / brightest, 1)
    light = np.clip(light, 0, 1)
    value = np.where(light <= 0.0031308, 12.92 * light, 1.055 * light ** (1 / 2.4) - 0.055)
    return np.round(value * 255).astype(np.uint8)


def _is_adobe(image: Image.Image) -> bool:
    """Return whether EXIF declares Adobe RGB, by its colour space code or by the index R03 that cameras write."""
    with suppress(Exception):  # Corrupt EXIF data declares no colour space.
        exif = image.getexif()
        return exif.get_ifd(_EXIF).get(_COLOUR_SPACE) == 2 or exif.get_ifd(_INTEROPERABILITY).get(1) == "R03"
    return False


def _transfer_in_profile_name(profile: bytes) -> str:
    """Return "PQ" or "HLG" if an ICC profile's description contains that word, and "" otherwise."""
    try:
        match = re.search(
            r"\b(PQ|HLG)\b", ImageCms.getProfileDescription(ImageCms.ImageCmsProfile(io.BytesIO(profile)))
        )
    except ImageCms.PyCMSError, OSError, ValueError:
        return ""
    return match[1] if match else ""
