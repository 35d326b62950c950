"""Parse dates as people and spreadsheets write them: `2027/03/05`, `05.03.2027`, `5-Mar-27`, `March 5, 2027 6 pm`."""

from __future__ import annotations

import re
import unicodedata
from contextlib import suppress
from datetime import datetime, timedelta

# One line per month, without accents. Abbreviations that are also words ("out", "set", "ago") are omitted.
_MONTH_NAMES = """january jan januar janner janvier janv enero ene gennaio gen janeiro januari
february feb februar fevrier fevr febrero febbraio fevereiro fev februari
march mar marz mrz mars marzo marco maart mrt
april apr avril avr abril abr aprile
may mai mayo maggio mag maio mei maj
june jun juni juin junio giugno giu junho
july jul juli juillet juil julio luglio lug julho
august aug aout agosto augustus augusti
september sep sept septembre septiembre settembre setembro
october oct oktober okt octobre octubre ottobre ott outubro
november nov novembre noviembre novembro
december dec dezember dez decembre diciembre dic dicembre dezembro desember des"""
MONTHS = {name: number for number, line in enumerate(_MONTH_NAMES.splitlines(), start=1) for name in line.split()}
_CLOCK = re.compile(
    r"[t,\s]+(?:at )?(\d\d?)(?::(\d\d)(?::(\d\d)(?:\.\d+)?)?|(?=\s?[ap]m))\s?([ap]m)?\s?(z|utc|gmt|[+-]\d\d:?\d\d)?"
)
_WEEKDAY = re.compile(r"(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ")
_FILLER = re.compile(r"(?<=\d)(?:st|nd|rd|th)\b|\b(?:of|de|del)\b")  # 5th of March, 5 de marzo
_FORMATS = ("%Y-%m-%d", "%d-%m-%Y", "%d-%m-%y", "%m-%d-%Y", "%m-%d-%y", "%y-%m-%d")
# Only this many formats are tried for dates with dots (05.03.2027 is always day first) or with a month name.
_UNAMBIGUOUS_FORMATS = 3
_SPREADSHEET_EPOCH = datetime(1899, 12, 30)  # Spreadsheets store a date as the days since this one.
_MIN_TWO_DIGIT_YEAR = 2020  # A two-digit year is accepted only from this year on.
_SERIAL_DAYS = range(20_000, 80_000)  # 1954 to 2119


def readings(text: str) -> list[datetime]:
    """Return every datetime that a text could mean, earliest first.

    The list is empty if the text is not a date, and has several entries if the order of day and month is ambiguous. A
    text without a time zone gives naive datetimes.
    """
    normalized = unicodedata.normalize("NFKD", text).casefold()
    normalized = "".join(letter for letter in normalized if not unicodedata.combining(letter)).strip()
    if re.fullmatch(r"\d{5}([.,]\d+)?", normalized):
        days = float(normalized.replace(",", "."))
        return [_SPREADSHEET_EPOCH + timedelta(seconds=round(days * 86400))] if int(days) in _SERIAL_DAYS else []
    clock = re.search(f"{_CLOCK.pattern}$", normalized)
    day = _FILLER.sub(" ", _WEEKDAY.sub("", normalized[: clock.start()] if clock else normalized))
    words = re.findall(r"\d+|[^\W\d_]+", day.replace("年", "-").replace("月", "-").replace("日", ""))
    if len(words) != 3 or not re.fullmatch(r"[\w\s./,-]+", day):
        return []
    months = [MONTHS[word] for word in words if word in MONTHS]
    numbers = [word for word in words if word.isdecimal()]
    if months:
        numbers.insert(1, str(months[0]))
    candidates = set()
    for date_format in _FORMATS[: _UNAMBIGUOUS_FORMATS if months or "." in day else None]:
        with suppress(ValueError):
            date = datetime.strptime("-".join(numbers), date_format)
            if date.year >= _MIN_TWO_DIGIT_YEAR or "%Y" in date_format:
                candidates.add(datetime.fromisoformat(f"{date:%Y-%m-%d}{_iso_time(clock)}"))
    return sorted(candidates)


def _iso_time(clock: re.Match[str] | None) -> str:
    if clock is None:
        return ""
    hour, minute, second, am_pm, zone = clock.groups()
    if am_pm:
        hour = str(int(hour) % 12 + 12 * (am_pm == "pm"))
    zone = {"z": "+00:00", "utc": "+00:00", "gmt": "+00:00", None: ""}.get(zone, zone)
    return f"T{hour:0>2}:{minute or '00'}:{second or '00'}{zone}"
