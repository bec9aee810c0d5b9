"""Reads the inputs of a job that an earlier release has begun. Its seeds and saves depend on every detail here.

That release left host names and times out only of destinations: values whose name says that the run writes there.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence

from . import _inputs, _job, _stamps

_DESTINATION_NAME = re.compile(
    r"(.*\.)?((o|out|output|logs?|logging|save|results?|tensorboard|wandb)([-_]?(dir|folder|file|path|prefix|name))?"
    r"|(run|exp|experiment|work|default[-_]root)[-_.]?dir|(wandb[-_])?run[-_]?(name|id))",
    re.IGNORECASE,
)
_TIME_OF_DAY = re.compile(r"(?<![\d:])(?<!\d\.)([01]\d|2[0-3])(?:([-_:]?)([0-5]\d)\2([0-5]\d)|:([0-5]\d))(?![\d:])")
_DAY_S = 86400
_CLOCK_MARGIN_S = 5
# Six digits may be an ordinary number, so they are a time only this soon after the attempt's start or before now.
_DIGITS_WINDOW_S = 120


def find(text: str, hosts: Mapping[str, int], start: float, now: float) -> dict[str, str]:
    """Returns a placeholder for each host name in `text`, and for each time of day between `start` and `now`.

    `hosts` has each name's position in the job's list of nodes. Two nodes get different placeholders.
    """
    found = {name: f"HOST{place}" for name, place in hosts.items() if _stamps.has_word(text, name)}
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


def is_destination(name: str, value: str) -> bool:
    if not _DESTINATION_NAME.fullmatch(name.strip("-+\"' \t{")):
        return False
    now = time.time()
    dates = [date for date in _stamps.dates(value) if _stamps.steady_text(date, _job.first_start(), now) != date]
    stamps = [*dates, *find(value, _host_positions(), _job.attempt_start(), now)]
    # Only the container that runs the script had it.
    script = _job.script("slurmd_script")
    return not any(_stamps.has_word(script, stamp) for stamp in stamps)


def placeholders(pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Returns what stands for the host names and times of day in the options that say where the run writes.

    An argument may equal one of these by chance. It is therefore read in all attempts as it was read at first.
    """
    now = time.time()
    first_start = _job.first_start()
    arguments = [_stamps.steady_text(argument, first_start, now) for _, argument in pairs]
    destinations = [each for each, pair in zip(arguments, pairs) if is_destination(*pair)]
    hosts = _host_positions()
    start = _job.attempt_start()
    outputs = [each for each in destinations if not _inputs.is_input_file(each, first_start)]
    found = {each: find(each, hosts, start, now) for each in outputs}
    if any(found.values()):
        # Two commands of one attempt that differ only in such words may be different trainings.
        form = [_stamps.replace(each, found.get(each, {})) for each in arguments]
        name = f"command {_job.attempt()} {form}"
        own = _job.hash_text(repr(arguments))
        if _job.remember({name: own})[name] != own:
            found = {}
    proposals = {f"argument {each}": " ".join(map("=".join, found.get(each, {}).items())) for each in destinations}
    notes = [note.partition("=") for line in _job.remember(proposals).values() for note in line.split()]
    return {word: placeholder for word, _, placeholder in notes}


def _host_positions() -> dict[str, int]:
    """Returns the position of each of the job's nodes, by each of its known names."""
    positions = {name: place for place, name in enumerate(_stamps.node_names(_job.variable("SLURM_JOB_NODELIST")))}
    node = _job.variable("SLURMD_NODENAME")
    host = os.uname().nodename
    own = {name: positions.get(node, 0) for name in (node, host, host.partition(".")[0]) if name}
    return {**own, **positions}
