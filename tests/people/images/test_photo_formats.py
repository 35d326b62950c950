"""Tests for photos from phones, cameras and editors: correct colour and depth, or an error that names the format."""

from __future__ import annotations

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import Image, ImageCms, TiffImagePlugin

from magicid.errors import PhotoError
from magicid.people.images import hdr
from magicid.people.images.photo_formats import PHOTO_ENDINGS, RAW_ENDINGS, has_ending
from magicid.people.images.photos import Copies, decode_photo
from magicid.recipe import Identities
from tests.people.images.encoded_photos import EXAMPLES, encoded, heic

LIMITS = Identities()
SCENE = np.dstack([*np.meshgrid(np.linspace(60, 220, 96), np.linspace(200, 90, 64)), np.full((64, 96), 120.0)])
PICTURE = Image.fromarray(SCENE.astype(np.uint8))  # smooth, so that every codec keeps it


def max_error(data: bytes, expected: Image.Image = PICTURE) -> float:
    """Return the largest difference between a decoded file and the expected picture, in 8-bit levels."""
    decoded = decode_photo(data, "photo", LIMITS).astype(float)
    return float(np.abs(decoded - np.asarray(expected)).max())


def wide_profile() -> bytes:
    """Build an ICC version 2 profile with Display P3 primaries and a gamma of 2.2."""

    def fixed(*values: float) -> bytes:
        return b"".join(struct.pack(">i", round(value * 65536)) for value in values)

    curve = b"curv" + bytes(4) + struct.pack(">IHH", 1, round(2.2 * 256), 0)
    tags = {
        b"desc": b"desc" + bytes(4) + struct.pack(">I", 5) + b"wide\0" + bytes(78 + 1),
        b"wtpt": b"XYZ " + bytes(4) + fixed(0.9642, 1, 0.8249),
        b"rXYZ": b"XYZ " + bytes(4) + fixed(0.5151, 0.2412, -0.0011),
        b"gXYZ": b"XYZ " + bytes(4) + fixed(0.2920, 0.6922, 0.0419),
        b"bXYZ": b"XYZ " + bytes(4) + fixed(0.1571, 0.0666, 0.7841),
        **dict.fromkeys((b"rTRC", b"gTRC", b"bTRC"), curve),
    }
    offset = 132 + 12 * len(tags)
    table = b""
    body = b""
    for name, value in tags.items():
        table += name + struct.pack(">II", offset + len(body), len(value))
        body += value + bytes(-len(value) % 4)
    size = struct.pack(">I", offset + len(body))
    head = size + bytes(4) + struct.pack(">I", 0x02200000) + b"mntrRGB XYZ " + bytes(12) + b"acsp" + bytes(28)
    return head + fixed(0.9642, 1, 0.8249) + bytes(48) + struct.pack(">I", len(tags)) + table + body


def test_heic_and_avif_are_read_upright() -> None:
    assert max_error(heic(PICTURE)) <= 6
    assert max_error(encoded(PICTURE, "AVIF", quality=95)) <= 6
    exif = Image.Exif()
    exif[0x0112] = 6
    turned = PICTURE.transpose(Image.Transpose.ROTATE_90)
    assert max_error(heic(turned, exif=exif.tobytes())) <= 6
    assert max_error(encoded(turned, "AVIF", quality=95, exif=exif.tobytes())) <= 6


def test_a_truncated_heic_is_corrupt_and_no_other_decoder_is_tried() -> None:
    with pytest.raises(PhotoError, match=r"^photo is (truncated or corrupt|not an image .* unsupported HEIF file)"):
        decode_photo(heic(PICTURE)[:400], "photo", LIMITS)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF", "WEBP", "HEIC"])
def test_a_colour_profile_is_converted_to_srgb(kind: str) -> None:
    profile = wide_profile()
    source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
    wide = ImageCms.profileToProfile(PICTURE, ImageCms.createProfile("sRGB"), source, renderingIntent=1)
    assert wide is not None
    assert np.abs(np.asarray(wide).astype(float) - np.asarray(PICTURE)).max() > 12
    data = heic(wide, icc_profile=profile) if kind == "HEIC" else encoded(wide, kind, icc_profile=profile, quality=97)
    assert max_error(data) <= 8


def with_h273_codes(picture: Image.Image, kind: str, primaries: int, transfer: int) -> bytes:
    """Encode a photo that declares its colours with H.273 codes."""
    if kind == "HEIF":
        return heic(picture, save_nclx_profile=True, color_primaries=primaries, transfer_characteristics=transfer)
    if kind == "PNG":
        data = encoded(picture, "PNG")
        chunk = b"cICP" + bytes([primaries, transfer, 0, 1])
        return data[:33] + struct.pack(">I", 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) + data[33:]
    data = encoded(picture, "AVIF", quality=100, subsampling="4:4:4")
    position = data.index(b"colrnclx") + 8
    return data[:position] + struct.pack(">HH", primaries, transfer) + data[position + 4 :]


@pytest.mark.parametrize("kind", ["PNG", "AVIF", "HEIF", "JPEG"])
def test_wide_colours_without_a_profile_are_converted_to_srgb(kind: str) -> None:
    to_xyz = np.array([[0.4124, 0.3576, 0.1805], [0.2126, 0.7152, 0.0722], [0.0193, 0.1192, 0.9505]])
    p3_to_xyz = np.array([[0.4866, 0.2657, 0.1982], [0.2290, 0.6917, 0.0793], [0.0, 0.0451, 1.0439]])
    adobe_to_xyz = np.array([[0.5767, 0.1856, 0.1882], [0.2973, 0.6274, 0.0753], [0.0270, 0.0707, 0.9911]])
    linear = np.where(SCENE / 255 <= 0.04045, SCENE / 255 / 12.92, ((SCENE / 255 + 0.055) / 1.055) ** 2.4)
    wide = linear @ (np.linalg.inv(adobe_to_xyz if kind == "JPEG" else p3_to_xyz) @ to_xyz).T
    value = wide ** (1 / 2.2) if kind == "JPEG" else 1.055 * wide ** (1 / 2.4) - 0.055
    picture = Image.fromarray(np.round(value * 255).astype(np.uint8))
    assert np.abs(np.asarray(picture).astype(float) - SCENE).max() > 12
    if kind != "JPEG":
        assert max_error(with_h273_codes(picture, kind, 12, 13)) <= 6
        return
    exif = Image.Exif()
    exif.get_ifd(0x8769)[0xA001] = 65535  # "uncalibrated"
    exif.get_ifd(0x8769)[0xA005] = {1: "R03"}
    assert max_error(encoded(picture, "JPEG", quality=97, exif=exif)) <= 8


@pytest.mark.parametrize("kind", ["PNG", "AVIF", "HEIF"])
@pytest.mark.parametrize("transfer", [16, 18])  # PQ, HLG
def test_hdr_stills_match_their_sdr_original(kind: str, transfer: int) -> None:
    linear = np.where(SCENE / 255 <= 0.04045, SCENE / 255 / 12.92, ((SCENE / 255 + 0.055) / 1.055) ** 2.4)
    if transfer == 16:
        power = (linear * 203 / 10_000) ** 0.1593017578125
        signal = ((0.8359375 + 18.8515625 * power) / (1 + 18.6875 * power)) ** 78.84375
    else:
        display = linear * 203 / 1000  # BT.2100's inverse OOTF follows, for a display of 1000 cd/m2.
        scene = display * (display @ [0.2126, 0.7152, 0.0722])[..., None] ** (-0.2 / 1.2)
        bright = 0.17883277 * np.log(np.maximum(12 * scene, 0.3) - 0.28466892) + 0.55991073
        signal = np.where(scene <= 1 / 12, np.sqrt(3 * scene), bright)
    picture = Image.fromarray(np.round(signal * 255).astype(np.uint8))
    assert max_error(with_h273_codes(picture, kind, 1, transfer)) < 16
    assert np.abs(np.asarray(picture).astype(float) - SCENE).max() > 30


def test_highlights_keep_their_order_and_hue() -> None:
    lamp = Image.fromarray(np.array([[[120, 120, 120], [150, 150, 150], [200, 180, 180], [255, 255, 255]]], np.uint8))
    mapped = np.asarray(hdr.tone_mapped(lamp, hdr.Signal(16, 9))).astype(int)[0]
    assert (np.diff(mapped[:, 0]) >= 0).all()
    assert mapped[2, 0] > mapped[2, 1] + 20


def test_a_transparent_picture_with_a_profile_gets_a_white_background() -> None:
    clear = PICTURE.convert("RGBA")
    clear.putalpha(0)
    assert (decode_photo(encoded(clear, "PNG", icc_profile=wide_profile()), "photo", LIMITS) == 255).all()


def test_a_profile_that_is_srgb_or_broken_changes_no_pixel() -> None:
    for profile in (ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes(), b"no profile"):
        assert max_error(encoded(PICTURE, "PNG", icc_profile=profile)) == 0


def test_cmyk_becomes_rgb() -> None:
    assert max_error(encoded(PICTURE.convert("CMYK"), "JPEG", quality=97)) <= 8
    assert max_error(encoded(PICTURE.convert("CMYK"), "TIFF")) <= 1


def test_16_bit_grey_tiffs_decode_in_both_polarities() -> None:
    grey = np.asarray(PICTURE)[..., 0]
    expected = Image.fromarray(np.repeat(grey[..., None], 3, axis=-1))
    deep = grey.astype(np.uint16) * 257
    assert max_error(encoded(Image.fromarray(deep), "TIFF"), expected) == 0
    white_is_zero = {262: 0}
    assert max_error(encoded(Image.fromarray(65535 - deep), "TIFF", tiffinfo=white_is_zero), expected) == 0


def tiff(**tags: int) -> bytes:
    info = TiffImagePlugin.ImageFileDirectory_v2()
    for name, value in tags.items():
        info[int(name[1:])] = value
    return encoded(PICTURE, "TIFF", tiffinfo=info)


@pytest.mark.parametrize(("kind", "message"), [(1, ""), (4, ""), (0, "has several pages")])  # preview, mask, page
def test_previews_may_follow_a_tiffs_first_page(kind: int, message: str) -> None:
    data = io.BytesIO()
    with TiffImagePlugin.AppendingTiffWriter(data) as pages:
        for picture, tags in ((PICTURE, {}), (PICTURE.resize((24, 16)), {254: kind})):
            picture.save(pages, "TIFF", tiffinfo=tags)
            pages.newFrame()
    if message:
        with pytest.raises(PhotoError, match=message):
            decode_photo(data.getvalue(), "photo", LIMITS)
    else:
        assert max_error(data.getvalue()) == 0


@pytest.mark.parametrize(
    ("data", "name", "message"),
    [
        (tiff(_254=1), "a.tif", "a camera's RAW file — export the photo"),
        (tiff(), "a.NEF", "a camera's RAW file"),
        (b"II*\0\x10\0\0\0CR\x02\0" + bytes(50), "a.cr2", "a camera's RAW file"),
        (b"\0\0\0\x18ftypcrx \0\0\0\x01crx isom" + bytes(50), "a.jpg", "a camera's RAW file"),
        (b"FUJIFILMCCD-RAW 0201" + bytes(50), "a.raf", "a camera's RAW file"),
        (b"\xff\x0a" + bytes(50), "a.jxl", "JPEG XL, which is not supported — save it as JPEG"),
        (
            b"\0\0\0\x14ftypqt  \0\0\0\0qt  " + bytes(50),
            "a.mov",
            "a video — extract photos with `magicid identities frames",
        ),
        (b"8BPS\0\x01" + bytes(50), "a.psd", "a Photoshop document"),
        (b"version https://git-lfs.github.com/spec/v1\noid", "a.png", "a git-lfs pointer.*git lfs pull"),
        (encoded(Image.fromarray(SCENE[..., 0].astype(np.float32)), "TIFF"), "a.tif", "a TIFF of floating-point"),
    ],
)
def test_unsupported_formats_are_rejected_by_name(data: bytes, name: str, message: str) -> None:
    with pytest.raises(PhotoError, match=rf"^{name} is {message}"):
        decode_photo(data, name, LIMITS)


def test_a_phones_largest_photos_pass_the_shipped_limit() -> None:
    assert LIMITS.max_megapixels * 1e6 >= 12_000 * 9_000


def test_one_photo_in_three_formats_is_detected_as_a_duplicate() -> None:
    photos = [Image.open(file).convert("RGB") for file in sorted((EXAMPLES / "ada").glob("*.png"))]
    first = photos[0]
    saved = [encoded(first, "PNG"), encoded(first, "JPEG", quality=92)]
    saved.append(encoded(first.resize((first.width * 2, first.height * 2)), "WEBP", quality=95))
    copies = Copies()
    duplicates = [copies.earlier(decode_photo(data, "x", LIMITS), str(number)) for number, data in enumerate(saved)]
    assert duplicates == [None, "0", "0"]
    assert [copies.earlier(np.asarray(photo), "other") for photo in photos[1:]] == [None] * (len(photos) - 1)


def test_extensions_match_in_any_case() -> None:
    assert has_ending("ada/IMG_1.HEIC", PHOTO_ENDINGS)
    assert has_ending("ada/_MG_1.Cr2", RAW_ENDINGS)
    assert not has_ending("ada/01", PHOTO_ENDINGS)
