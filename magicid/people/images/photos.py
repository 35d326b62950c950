"""Decode untrusted reference photos safely: every limit is checked on the file's header before pixels are decoded."""

from __future__ import annotations

import io
import math
import warnings
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageCms, ImageOps, UnidentifiedImageError

from magicid import recipe
from magicid.errors import PhotoError
from magicid.people.images import hdr
from magicid.people.images.photo_formats import RAW, RAW_ENDINGS, READABLE, VIDEO, VIDEO_ENDINGS, format_of, has_ending
from magicid.storage import read_bytes

_UNSUPPORTED = "unsupported_format"
_REPLACE_ACTION = "replace it with a complete copy"
# The checks reduce a larger photo first. Its detail would reach neither a model nor a clip, but it costs many seconds.
MAX_CHECKED_PIXELS = 26e6
THUMBNAIL_PX = 16  # Duplicates are found by comparing thumbnails of this size.
# The mean difference between two thumbnails, as a fraction of their contrast. Copies of one photo differ by less, and
# different shots from one burst differ by more.
_DUPLICATE_THRESHOLD = 0.04
# The largest difference between two thumbnails of a face, as a fraction of their contrast. JPEG copies of 12 photos, at
# half the size or at quality 60, differed by up to 0.29. A slight simulated smile gave 0.48 or more.
_SAME_FACE_THRESHOLD = 0.4
_CENTRE = (0.25, 0.25, 0.75, 0.75)
# TIFF tags, and the tag values that mark files which Pillow would misread.
_SUBFILE = 254
_BITS = 258
_PHOTOMETRIC = 262
_PLANES = 284
_DNG = 50706
_PREVIEW = 1
_MASK = 4
_SEPARATE = 2
_SENSOR = (32803, 34892)
_WHITE_IS_ZERO = 0


def decode_photo(data: bytes, name: str, limits: recipe.Identities, max_pixels: float = math.inf) -> NDArray[np.uint8]:
    """Decode a photo to uint8 sRGB pixels (H, W, 3). EXIF orientation is applied, and transparent areas turn white.

    Args:
        data: The file's bytes. They determine the format; the file extension is not trusted.
        name: The photo's name in error messages.
        max_pixels: The sides of a photo with more pixels are halved until it has at most about this many.

    Raises:
        PhotoError: The file is empty, has too many bytes or pixels, is not a supported image, or is animated, truncated
            or corrupt.
    """
    check_size(len(data), name, limits)
    file_format = format_of(data)
    if file_format is not None and not file_format.decoder:
        raise PhotoError(f"{name} is {file_format.is_a}", file_format.action, _UNSUPPORTED)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Pillow warns about unusual files; real problems raise errors below.
        try:
            if file_format is None:
                raise UnidentifiedImageError
            with _open(data, file_format.decoder) as image:
                _check_header(image, name, limits)
                if (factor := _reduction(image, max_pixels)) > 1:  # A JPEG can skip most of its decoding.
                    image.draft(None, (max(1, image.width // factor), max(1, image.height // factor)))
                image.load()
                return _upright_rgb(image, hdr.signal(image, data), max_pixels)
        except PhotoError:
            raise
        except UnidentifiedImageError as error:
            raise _unreadable_error(data, name, file_format.decoder if file_format else "") from error
        except Image.DecompressionBombError as error:
            raise _too_many_pixels(name, limits) from error
        except Exception as error:  # decoders of broken files raise a dozen different types
            raise PhotoError(f"{name} is truncated or corrupt: {error}", _REPLACE_ACTION, "corrupt_file") from error


def check_size(size: int, name: str, limits: recipe.Identities) -> None:
    """Check a file's size in bytes. Raises PhotoError if the file is empty or larger than `max_megabytes`."""
    if size == 0:
        raise PhotoError(f"{name} is empty", _REPLACE_ACTION, "empty_file")
    if size > limits.max_megabytes * 1e6:
        raise PhotoError(
            f"{name} has {size / 1e6:.1f} MB, more than {limits.max_megabytes:g}",
            VIDEO.action
            if has_ending(name, VIDEO_ENDINGS)
            else "give a smaller file, or raise identities.max_megabytes",
            "file_too_large",
        )


@dataclass(frozen=True)
class FaceThumbnail:
    """A face's box (x1, y1, x2, y2), in fractions of the photo's sides, and a tiny grey copy (16, 16) of that box."""

    box: tuple[float, ...]
    pixels: NDArray[np.uint8]

    @classmethod
    def from_image(cls, image: Image.Image, box: tuple[float, ...]) -> FaceThumbnail:
        """Make the thumbnail of a box in a photo."""
        x1, y1, x2, y2 = np.clip(box, 0, 1) * np.tile(image.size, 2)
        small = image.resize((THUMBNAIL_PX, THUMBNAIL_PX), Image.Resampling.BICUBIC, (x1, y1, x2, y2))
        return cls(box, np.asarray(small.convert("L")))

    def appears_in(self, image: Image.Image) -> bool:
        """Return whether another photo is the same within this box. Detected boxes differ even between copies."""
        difference = np.abs(self.from_image(image, self.box).pixels.astype(np.float32) - self.pixels).max()
        return float(difference) < _SAME_FACE_THRESHOLD * max(float(self.pixels.std()), 1.0)


@dataclass(frozen=True)
class Thumbnail:
    """A photo's aspect ratio (width over height) and tiny RGB copy (16, 16, 3), by which duplicates are found."""

    aspect: float
    pixels: NDArray[np.uint8]
    face: FaceThumbnail | None = None  # Earlier versions stored uploads without it.

    def matches(self, other: Thumbnail) -> bool:
        """Return whether both thumbnails show the same picture as a whole, in which an expression hardly counts."""
        contrast = max(float(self.pixels.std()), 1.0)
        difference = float(np.abs(other.pixels.astype(np.float32) - self.pixels).mean())
        return abs(self.aspect / other.aspect - 1) < 0.02 and difference < _DUPLICATE_THRESHOLD * contrast


class Copies:
    """Detects duplicate photos, even if they differ in format, size or quality. A new expression makes a new photo.

    Attributes:
        seen: The name and thumbnail of each distinct photo so far, oldest first.
    """

    def __init__(self, seen: Iterable[tuple[str, Thumbnail]] = ()) -> None:
        self.seen = list(seen)

    def earlier(self, pixels: NDArray[np.uint8], name: str, face_box: NDArray[np.float32] | None = None) -> str | None:
        """Return the name of an earlier photo that shows the same picture. If there is none, remember this photo.

        Args:
            pixels: An RGB image (H, W, 3).
            face_box: The face's x1, y1, x2, y2 in pixels. By default, the face is assumed to be in the centre.
        """
        image = Image.fromarray(pixels)
        small = image.resize((THUMBNAIL_PX, THUMBNAIL_PX), Image.Resampling.BICUBIC)
        box = _CENTRE if face_box is None else tuple((face_box / np.tile(image.size, 2)).tolist())
        thumbnail = Thumbnail(image.width / image.height, np.asarray(small), FaceThumbnail.from_image(image, box))
        for earlier_name, earlier in self.seen:
            if earlier.matches(thumbnail) and (earlier.face is None or earlier.face.appears_in(image)):
                return earlier_name
        self.seen.append((name, thumbnail))
        return None


def _open(data: bytes, decoder: str) -> Image.Image:
    if decoder != "HEIF":
        return Image.open(io.BytesIO(data), formats=(decoder,))
    # Not registered with Pillow, which would then try it on every image in the process.
    from pillow_heif import HeifImageFile

    try:
        return HeifImageFile(io.BytesIO(data))
    except SyntaxError as error:  # Pillow's decoders raise this for a file of another format.
        raise UnidentifiedImageError(str(error)) from error


def _check_header(image: Image.Image, name: str, limits: recipe.Identities) -> None:
    """Reject oversized, animated and unsupported images from their header alone, before any pixels are decoded."""
    if image.width * image.height > limits.max_megapixels * 1e6:
        raise _too_many_pixels(name, limits, f" ({image.width}x{image.height})")
    if image.format == "TIFF":
        _check_tiff(image, name)
    is_still = image.format in ("MPO", "HEIF")  # Phones append previews, depth maps or burst shots to a still photo.
    if not is_still and any(not _is_preview(image, page) for page in range(1, getattr(image, "n_frames", 1))):
        raise PhotoError(f"{name} is animated, or has several pages", "give one still photo per file", "animated")


def _is_preview(image: Image.Image, page: int) -> bool:
    """Return whether a later page of a TIFF is a preview or a mask of the first page."""
    if image.format != "TIFF":
        return False
    image.seek(page)
    kind = image.tag_v2.get(_SUBFILE, 0)  # type: ignore[attr-defined]
    image.seek(0)
    return bool(kind & (_PREVIEW | _MASK))


def _check_tiff(image: Image.Image, name: str) -> None:
    """Reject TIFFs that Pillow opens but misreads: RAW previews, planar 16-bit data and unusual bit depths."""
    tags = image.tag_v2  # type: ignore[attr-defined]
    preview = tags.get(_SUBFILE, 0) & _PREVIEW
    if _DNG in tags or preview or tags.get(_PHOTOMETRIC) in _SENSOR or has_ending(name, RAW_ENDINGS):
        raise PhotoError(f"{name} is {RAW.is_a}", RAW.action, _UNSUPPORTED)
    bits = set(tags.get(_BITS, (1,)))
    planes = tags.get(_PLANES) == _SEPARATE and len(tags.get(_BITS, (1,))) > 1
    if image.mode == "F" or not bits <= {1, 2, 4, 8, 16} or (planes and max(bits) > 8):
        kind = "floating-point numbers" if image.mode == "F" else f"{max(bits)} bits per channel in an unusual layout"
        problem = f"{name} is a TIFF of {kind}, which is not supported"
        raise PhotoError(problem, "save it with 8 bits per channel", _UNSUPPORTED)


def _unreadable_error(data: bytes, name: str, decoder: str) -> PhotoError:
    """Return the error that explains why no decoder accepts a file."""
    if _is_text(data):
        return PhotoError(f"{name} is text, not an image", f"give a photo as {READABLE}", _UNSUPPORTED)
    if has_ending(name, RAW_ENDINGS):
        return PhotoError(f"{name} is {RAW.is_a}", RAW.action, _UNSUPPORTED)
    if decoder:
        problem = f"{name} is not an image that can be read: it is a corrupt or unsupported {decoder} file"
        return PhotoError(problem, "save it again with 8 bits per channel, or as JPEG or PNG", "corrupt_file")
    return PhotoError(f"{name} is not an image that can be read", f"give a photo as {READABLE}", _UNSUPPORTED)


def _too_many_pixels(name: str, limits: recipe.Identities, size: str = "") -> PhotoError:
    pillow_limit = 2 * (Image.MAX_IMAGE_PIXELS or 0) / 1e6  # in megapixels; no recipe can raise it
    if limits.max_megapixels > pillow_limit:
        return PhotoError(
            f"{name}{size} has more than {pillow_limit:.0f} megapixels", "give a smaller photo", "too_many_pixels"
        )
    return PhotoError(
        f"{name}{size} has more than {limits.max_megapixels:g} megapixels",
        "give a smaller photo, or raise identities.max_megapixels",
        "too_many_pixels",
    )


def _reduction(image: Image.Image, max_pixels: float) -> int:
    """Return the smallest power of two by which an image's sides must be divided to leave at most `max_pixels`."""
    factor = 1
    while image.width * image.height > max_pixels * factor**2:
        factor *= 2
    return factor


def _upright_rgb(image: Image.Image, colour_signal: hdr.Signal | None, max_pixels: float) -> NDArray[np.uint8]:
    ImageOps.exif_transpose(image, in_place=True)  # Work in place, because a copy of a phone's photo can take 250 MB.
    if image.mode.startswith("I"):
        grey = np.asarray(image).astype(np.float64)  # Pillow keeps 16-bit grey as I;16 or I
        if image.format == "TIFF" and image.tag_v2.get(_PHOTOMETRIC) == _WHITE_IS_ZERO:  # type: ignore[attr-defined]
            grey = 65535 - grey
        return _rgb_pixels(
            Image.fromarray(np.clip(np.round(grey * (255 / 65535)), 0, 255).astype(np.uint8)), max_pixels
        )
    if image.has_transparency_data:
        image = image.convert("RGBA")
    upright = hdr.tone_mapped(image, colour_signal) if colour_signal else _apply_icc_profile(image)
    if upright.has_transparency_data:
        upright = Image.alpha_composite(Image.new("RGBA", upright.size, "white"), upright.convert("RGBA"))
    return _rgb_pixels(upright, max_pixels)


def _rgb_pixels(image: Image.Image, max_pixels: float) -> NDArray[np.uint8]:
    rgb = image if image.mode == "RGB" else image.convert("RGB")
    factor = _reduction(rgb, max_pixels)
    return np.array(rgb.reduce(factor) if factor > 1 else rgb)


def _apply_icc_profile(image: Image.Image) -> Image.Image:
    """Convert an image from its ICC profile to sRGB, which the models expect.

    This matters because phones often use Display P3, and cameras often use Adobe RGB.
    """
    if not image.info.get("icc_profile"):
        return image
    try:
        source = ImageCms.ImageCmsProfile(io.BytesIO(image.info["icc_profile"]))
        if "sRGB" in ImageCms.getProfileDescription(source):
            return image
        space = source.profile.xcolor_space.strip()
        if space == "RGB" and image.mode != "RGBA":
            image = image.convert("RGB")
        converted = ImageCms.profileToProfile(
            image,
            source,
            ImageCms.createProfile("sRGB"),
            renderingIntent=ImageCms.Intent.RELATIVE_COLORIMETRIC,
            outputMode="RGBA" if image.mode == "RGBA" else "RGB",
            flags=ImageCms.Flags.BLACKPOINTCOMPENSATION,
        )
    except ImageCms.PyCMSError, OSError, ValueError:  # The profile is corrupt or does not match the image mode.
        return image
    return converted if converted is not None else image


def _is_text(data: bytes) -> bool:
    try:
        text = data[:4096].decode("utf-8", errors="strict" if len(data) <= 4096 else "ignore")
    except UnicodeDecodeError:
        return False
    return all(character.isprintable() or character.isspace() for character in text)


def read_image(location: str) -> NDArray[np.uint8]:
    """Read a trusted image that a run wrote, as RGB (H, W, 3). Raises StorageError if it is missing."""
    return np.asarray(Image.open(io.BytesIO(read_bytes(location))).convert("RGB"))
