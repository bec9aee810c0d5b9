"""Finds the host names and times of day that a script has put on a command line."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping

_TIME_OF_DAY = re.compile(r"(?<![\d:])(?<!\d\.)([01]\d|2[0-3])(?:([-_:]?)([0-5]\d)\2([0-5]\d)|:([0-5]\d))(?![\d:])")
_DAY_S = 86400
_CLOCK_MARGIN_S = 5
# Six digits may be an ordinary number, so they are a time only this soon after the attempt's start or before now.
_DIGITS_WINDOW_S = 120


def node_names(node_list: str) -> list[str]:
    """Expands a list such as `n[01-03,7],gpu1`."""
    return [name for item in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", node_list) for name in _expand(item)]


def find(text: str, hosts: Mapping[str, int], start: float, now: float) -> dict[str, str]:
    """Returns a placeholder for each host name in `text`, and for each time of day between `start` and `now`.

    `hosts` has each name's position in the job's list of nodes. Two nodes get different placeholders.
    """
    found = {name: f"HOST{place}" for name, place in hosts.items() if has_word(text, name)}
    for match in _TIME_OF_DAY.finditer(text):
        hour, separator, minute, second, last_minute = match.groups()
        clock = time.localtime(now)
        seconds_now = clock.tm_hour * 3600 + clock.tm_min * 60 + clock.tm_sec
        seconds = int(hour) * 3600 + int(minute or last_minute) * 60 + int(second or 0)
        age = (seconds_now - seconds + _CLOCK_MARGIN_S) % _DAY_S - _CLOCK_MARGIN_S
        after_start = now - age - start
        is_in_attempt = after_start >= -(_CLOCK_MARGIN_S if second else 60)
        if is_in_attempt and (separator != "" or min(age, after_start) <= _DIGITS_WINDOW_S):
            found[match[0]] = "TIME"
    return found


def replace(text: str, placeholders: Mapping[str, str]) -> str:
    for word in sorted(placeholders, key=len, reverse=True):
        pattern = rf"(?<!\d){re.escape(word)}(?!\d)" if placeholders[word] == "TIME" else _word(word)
        text = re.sub(pattern, placeholders[word], text)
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
