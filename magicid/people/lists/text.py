"""Decode text files in UTF-8, in an encoding that a byte-order mark identifies, or in Excel's Windows-1252."""

from __future__ import annotations

import io
import json
import logging
import re

from magicid.errors import ManifestError

_SAVE_ACTION = 'save it as "CSV UTF-8"'
# Byte patterns which show that a file is not Windows-1252, whose letters start at 0xC0 with punctuation below: a
# punctuation byte after a letter, other than an apostrophe, dash or closing quote (Mac and DOS code pages); three
# accented letters in a row (Cyrillic, Greek); a byte that Windows-1252 does not define; or a UTF-8 sequence.
_OTHER_CODE_PAGE = re.compile(
    rb"[A-Za-z](?:[\x80-\x84\x86-\x91\x93\x98\x9a-\x9f]|[\x85\x94-\x97\x99][a-z]|\x92[a-rt-z])|[\xc0-\xff]{3}"
    rb"|[\x81\x8d\x8f\x90\x9d]|[\xc3-\xf4][\x80-\xbf]"
)
_log = logging.getLogger(__name__)


def open_text(data: bytes, shown: str, newline: str | None = None) -> io.TextIOWrapper:
    """Open a file's bytes as a text stream. `shown` is the file's name in messages.

    Raises:
        ManifestError: The encoding cannot be detected.
    """
    return io.TextIOWrapper(io.BytesIO(data), encoding=_detect_encoding(data, shown), newline=newline)


def _detect_encoding(data: bytes, shown: str) -> str:
    encoding = json.detect_encoding(data)  # from a byte-order mark, or from zero bytes among the first characters
    try:
        data.decode(encoding)
        return encoding
    except UnicodeDecodeError as error:
        if not encoding.startswith("utf-8"):
            raise ManifestError(
                f"{shown} is not valid {encoding.upper()} text: {error.reason}", _SAVE_ACTION
            ) from error
        foreign = _OTHER_CODE_PAGE.search(data)
        offset = foreign.start() if foreign else error.start
        line = data.count(b"\n", 0, offset) + 1
        context = data[max(data.rfind(b"\n", 0, offset) + 1, offset - 20) : offset + 20].partition(b"\n")[0].strip()
        if foreign:
            problem = f"{shown} is not UTF-8 text, and line {line} has an unknown encoding: {context!r}"
            raise ManifestError(problem, _SAVE_ACTION) from error
    sample = context.decode("cp1252")
    _log.warning("%s is not UTF-8 and is read as Windows-1252: %r; if that is wrong, %s", shown, sample, _SAVE_ACTION)
    return "cp1252"
