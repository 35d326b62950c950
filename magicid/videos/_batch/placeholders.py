"""Fills the placeholders of a row's prompts and file name with its own cells, as a mail merge does."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from magicid.clips.prompts import TOKEN
from magicid.errors import ManifestError
from magicid.people.lists._cells import visible_value
from magicid.videos._batch.table import Row, column_name
from magicid.videos._delivery.names import as_name_part
from magicid.videos._generation.request import PinnedVideo

_SPELLINGS = ("{{{x}}}", "{{x}}", "${x}", "{x}", "«x»", "<<x>>", "[[x]]", "*|x|*", "%%x%%")
_PLACEHOLDER = re.compile("|".join(re.escape(each).replace("x", "([^{}«»<>]{1,200}?)") for each in _SPELLINGS))
_WORD_FIELD = re.compile(r"^\s*MERGEFIELD\s+|\\\*\s*MERGEFORMAT\s*$")
# Unicode reserves this code point for internal use. It hides a value's braces while the class words are filled in.
_HIDDEN_BRACE = "\ufdd0"


class Placeholders:
    """The placeholders of one table.

    Attributes:
        used: The headers of the columns that a placeholder has named.
        unknown: The first line of each placeholder that names no column.
    """

    def __init__(self, rows: Iterable[Row]) -> None:
        self.used: set[str] = set()
        self.unknown: dict[str, int] = {}
        self._headers = defaultdict(list)
        for header in dict.fromkeys(header for row in rows for header in row.cells):
            self._headers[_normalize_name(header)].append(header)

    def fill(self, row: Row) -> Row:
        """Return the row with its values in place, or with a `problem`, and update `used` and `unknown`.

        Braces within the values stay hidden until the row's checked video is passed to `restore_request_braces`.
        """
        try:
            row = replace(row, file=self._fill_text(row.file, row, is_file=True))
            row = replace(row, prompt=self._fill_text(row.prompt, row))
            negative = row.options.get("negative_prompt")
            if negative:
                row = replace(row, options={**row.options, "negative_prompt": self._fill_text(negative, row)})
        except ManifestError as error:
            return replace(row, problem=row.problem or str(error))
        return row

    def _fill_text(self, text: str, row: Row, *, is_file: bool = False) -> str:
        def value_of(match: re.Match[str]) -> str:
            placeholder = match[0]
            name = _WORD_FIELD.sub("", next(filter(None, match.groups()))).strip()
            if _normalize_name(name) == TOKEN.strip("{}") and not is_file:
                return TOKEN
            header = self._header_for(name)
            if header is None:
                self.unknown.setdefault(placeholder, row.line)
                return placeholder
            self.used.add(header)
            value = " ".join((visible_value("", row.cells.get(header), []) or "").split())
            value = as_name_part(value) if is_file else value.replace("{", _HIDDEN_BRACE)
            if not value:
                problem = f"{placeholder} has no value, because the cell in the column {header} is empty or unusable"
                raise ManifestError(problem, "fill in that cell")
            is_price = placeholder.startswith("$") and value[0].isdigit() and not is_file
            return f"${value}" if is_price else value

        return _PLACEHOLDER.sub(value_of, text)

    def _header_for(self, name: str) -> str | None:
        headers = self._headers.get(_normalize_name(name), [])
        if name in headers:
            return name
        if len(headers) > 1:
            raise ManifestError(f"the placeholder {name} fits the columns {' and '.join(headers)}", "rename one")
        return headers[0] if headers else None


def restore_braces(prompt: str) -> str:
    """Return a filled prompt with the braces of its values."""
    return prompt.replace(_HIDDEN_BRACE, "{")


def restore_request_braces(video: PinnedVideo) -> PinnedVideo:
    """Return the video of a filled row with the braces of its values."""
    prompt = video.request.prompt
    negative = video.request.negative_prompt
    if _HIDDEN_BRACE not in f"{prompt}{negative}":
        return video
    request = replace(
        video.request, prompt=restore_braces(prompt), negative_prompt=negative and restore_braces(negative)
    )
    return replace(video, request=request)


def _normalize_name(name: str) -> str:
    return column_name(unicodedata.normalize("NFC", name))
