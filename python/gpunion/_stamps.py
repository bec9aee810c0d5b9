"""Finds and replaces host names, times and random names in texts."""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Mapping

_TEMPORARY_NAME = re.compile(r"\btmp\.[A-Za-z0-9]{10}\b|(?<=/)tmp[a-z0-9_]{8}\b")
_ADDRESS = re.compile(r"\btcp://\S+")
_SECONDS = re.compile(r"(?<!\d)(\d{10})(?:\.?\d{3,9})?(?!\d)")
_DATE = re.compile(
    r"(?<!\d)(20\d\d)[-_./]?(\d\d)[-_./]?(\d\d)(?:[-_T /]?(\d\d)[-_:.h]?(\d\d)(?:[-_:.m]?(\d\d))?)?(?!\d)"
)
# Time zones and the clocks of nodes may differ.
_DATE_MARGIN_S = 86400
_CLOCK_MARGIN_S = 600
# The clocks of one job's nodes and of the controller agree better.
_ATTEMPT_MARGIN_S = 60

# Formats are those of `date`. In addition, `%?` is any separator or none.
_FULL_FORMATS = ("%Y%?%m%?%d%?%H%?%M%?%S", "%Y%?%m%?%d%?%H%?%M")
_DATE_DEFAULTS = ("%a %b %e %T %Z %Y", "%a %b %e %r %Z %Y", "%F")
_ABBREVIATIONS = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y", "%r": "%I:%M:%S %p"}
_FIELD = r"%[-\d]?[YymdeHIMSNFTRrDbBaApjZz?]"
_FORMAT = re.compile(rf"{_FIELD}(?:[-\w:./ @]{{0,4}}{_FIELD})*")
# Times are compared by the minute.
_UNCOMPARED_FIELDS = {"S": r"[0-5]?\d", "N": r"\d+", "?": "[-_:./ Thm]?"}


def node_names(node_list: str) -> list[str]:
    """Expands a list such as `n[01-03,7],gpu1`."""
    return [name for item in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", node_list) for name in _expand(item)]


def time_formats(script: str) -> list[str]:
    """Returns the formats in which a script may write the time, and those that nothing but a time has."""
    found = _FORMAT.findall(script)
    if re.search(r"\bdate\b(?!.*\+)", script):
        found += _DATE_DEFAULTS
    expanded = [re.sub("%.", lambda field: _ABBREVIATIONS.get(field[0], field[0]), each) for each in found]
    # A single field, such as the year, looks like any other number.
    formats = [each for each in expanded if each.count("%") > 1]
    if re.search(r"[+(][\"']?[-\w]*%s|EPOCH(SECONDS|REALTIME)", script):
        formats.append("%s")
    return [*formats, *_FULL_FORMATS]


def times(text: str, time_format: str, start: float, now: float) -> list[str]:
    """Returns what a clock may have written into `text` between `start` and `now`, in local time or in UTC."""
    first = int(start) - _ATTEMPT_MARGIN_S
    last = int(now) + _ATTEMPT_MARGIN_S
    if time_format == "%s":
        return [match[0] for match in _SECONDS.finditer(text) if first <= int(match[1]) <= last]
    pattern, fields = _parse_format(time_format)
    minutes = range(first // 60, last // 60 + 1)
    return [match[1] for match in pattern.finditer(text) if "|".join(match.groups()[1:]) in _readings(fields, minutes)]


def dates(text: str) -> list[str]:
    """Returns what looks like a date or a Unix time."""
    return [match[0] for pattern in (_SECONDS, _DATE) for match in pattern.finditer(text)]


def steady_text(text: str, start: float, now: float) -> str:
    """Removes temporary names, addresses, and time stamps from the job's first `start` until `now`."""

    def steady_seconds(match: re.Match[str]) -> str:
        return "TIME" if start - _CLOCK_MARGIN_S <= int(match[1]) <= now + _CLOCK_MARGIN_S else match[0]

    def steady_date(match: re.Match[str]) -> str:
        year, month, day, hour, minute, second = (int(field or 0) for field in match.groups())
        if not (1 <= month <= 12 and 1 <= day <= 31):
            return match[0]
        moment = time.mktime((year, month, day, hour, minute, second, 0, 0, -1))
        return "TIME" if start - _DATE_MARGIN_S <= moment <= now + _DATE_MARGIN_S else match[0]

    return _DATE.sub(steady_date, _SECONDS.sub(steady_seconds, without_random_names(text)))


def without_random_names(text: str) -> str:
    return _ADDRESS.sub("ADDRESS", _TEMPORARY_NAME.sub("TEMPORARY", text))


def replace(text: str, placeholders: Mapping[str, str]) -> str:
    for word in sorted(placeholders, key=len, reverse=True):
        pattern = rf"(?<!\d){re.escape(word)}(?!\d)" if placeholders[word] == "TIME" else _word(word)
        text = re.sub(pattern, placeholders[word].replace("\\", r"\\"), text)
    return text


def has_word(text: str, word: str) -> bool:
    return word in text and re.search(_word(word), text) is not None


def _word(word: str) -> str:
    return rf"(?<![A-Za-z0-9]){re.escape(word)}(?![A-Za-z0-9])"


def _expand(item: str) -> list[str]:
    match = re.fullmatch(r"([^\[]*)\[(\d+(?:-\d+)?(?:,\d+(?:-\d+)?)*)\](.*)", item)
    if match is None:
        return [item]
    names: list[str] = []
    for span in match[2].split(","):
        first, _, last = span.partition("-")
        for number in range(int(first), int(last or first) + 1):
            names.extend(f"{match[1]}{number:0{len(first)}}{rest}" for rest in _expand(match[3]))
    return names


@functools.lru_cache(maxsize=None)
def _parse_format(time_format: str) -> tuple[re.Pattern[str], str]:
    """Returns a pattern, and the format of its groups after the first, which is the whole time. Matches may overlap."""
    pattern = ""
    fields = []
    for piece in re.split(f"({_FIELD})", time_format):
        if not piece.startswith("%"):
            pattern += re.escape(piece)
        elif piece[-1] in _UNCOMPARED_FIELDS:
            pattern += _UNCOMPARED_FIELDS[piece[-1]]
        else:
            fields.append(piece)
            # On this day, a field without leading zeros has one digit.
            sample = time.strftime(piece, time.gmtime(3600))
            is_padded = sample.isdigit() and len(sample) > 1
            pattern += rf"(\d{{{len(sample)}}})" if is_padded else r"([A-Z][A-Za-z]+|[-+]\d+| ?\d\d?)"
    return re.compile(rf"(?<!\d)(?<!\b0\.)(?=({pattern})(?!\d))"), "|".join(fields)


@functools.lru_cache(maxsize=None)
def _readings(fields: str, minutes: range) -> set[str]:
    return {time.strftime(fields, zone(minute * 60)) for minute in minutes for zone in (time.localtime, time.gmtime)}
