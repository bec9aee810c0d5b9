"""Keeps saves out of folders that are removed with the container.

The node checks `GPUN_TRAINING_STATE` before the script starts, but a script can change it afterwards.
"""

from __future__ import annotations

import functools
import os
from pathlib import PurePath

# The node's list, beside the door. docs/users/training-protocol.md has its format.
_LIST = "training-folders"


@functools.lru_cache(maxsize=None)
def choose(named: str, door: str) -> str:
    """Returns `named` if it outlives the container, and else the node's folder. Raises `OSError` if neither does."""
    named = os.path.abspath(named)
    entries = _read_list(door)
    if not entries:
        return named
    for folder in [named, *(path for sign, path in entries if sign == "=")]:
        if _outlives_container(folder, entries):
            return folder
    raise OSError(f"{named} does not outlive the job's run; set GPUN_TRAINING_STATE to a folder that all nodes share")


def is_chosen_by_node(folder: str, door: str) -> bool:
    return ("=", folder) in _read_list(door)


def outputs(door: str) -> list[str]:
    """Returns the files of the job's standard output and error."""
    return [path for sign, path in _read_list(door) if sign == ">"]


def _read_list(door: str) -> list[tuple[str, str]]:
    try:
        with open(os.path.join(os.path.dirname(door), _LIST), "rb") as file:
            return [(entry[0], entry[1:]) for entry in os.fsdecode(file.read()).split("\0") if entry]
    except FileNotFoundError:
        return []


def _outlives_container(folder: str, entries: list[tuple[str, str]]) -> bool:
    real = PurePath(os.path.realpath(folder))
    signs = [sign for sign, path in entries if sign in "+-" and PurePath(path) in (real, *real.parents)]
    return signs[-1:] == ["+"]
