"""Saves a training's logs with it, because a script that starts again empties those that it opens with `>` or "w".

A log is a file that a process of the job has open for writing at a save, or to which a rank has appended since its
first fit began. The job's own output is left out.
"""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple

from . import _folders, _job, _store, _writers
from ._checkpoint import Checkpoint
from ._messages import guard, say, say_once

# The most that text files which are open from their start add to a save.
BYTES_MAX = 512 << 20
# The same for all other logs, which a later attempt seldom empties.
OTHER_BYTES_MAX = 32 << 20
_APPENDED_MAX = 128
_INDEX = "logs"
_CHUNK_BYTES = 1 << 20
_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)

_is_watching = False
# The paths that were appended to, with the latest at the end.
_appended: dict[str, None] = {}
# The logs that were open at the save and that this attempt has yet to open, each with the path for its contents.
_unopened: dict[str, str] = {}


class _Entry(NamedTuple):
    path: str
    size: int
    # Whether it was open without `O_APPEND`.
    is_from_start: bool
    is_copied: bool


def watch() -> None:
    """Begins to note the files that this process appends to."""
    global _is_watching
    if not _is_watching:
        _is_watching = True
        sys.addaudithook(_note_opening)


def follow(path: str) -> None:
    path = os.path.abspath(path)
    _appended[path] = _appended.pop(path, None)
    if len(_appended) > _APPENDED_MAX:
        del _appended[next(iter(_appended))]


def find() -> dict[str, bool]:
    """Flushes the logs that this rank knows of, and returns for each whether it is open from its start."""
    own = _writers.of_this_process()
    _flush(own)
    foreign = _writers.of_other_programs()
    _writers.wait_for_pipes(foreign)
    logs = dict.fromkeys(map(os.path.realpath, list(_appended)), False)
    for writer in [*own, *foreign]:
        # A database or a mapped array is open for reading too.
        with contextlib.suppress(OSError):
            if not writer.reads or _is_text(writer.path):
                logs[writer.path] = logs.get(writer.path, False) or not writer.appends
    door = _job.variable("GPUN_TRAINING_DOOR")
    excluded = tuple(os.path.realpath(folder) + os.sep for folder in (_job.state_path(), door, "/dev", "/proc", "/sys"))
    outputs = set(map(os.path.realpath, _folders.outputs(door)))
    paths = filter(os.path.isfile, logs.keys() - outputs)
    return {path: logs[path] for path in paths if not path.startswith(excluded)}


def save(folder: Path, rank: int, found: Sequence[dict[str, bool]]) -> None:
    """Copies this rank's logs into a save, except those of a lower rank. `found` has each rank's result of `find`."""
    sizes = []
    for path in set(found[rank]).difference(*found[:rank]):
        with contextlib.suppress(OSError):
            sizes.append((os.path.getsize(path), path, found[rank][path] and _is_text(path)))
    room = {True: BYTES_MAX, False: OTHER_BYTES_MAX}
    entries: list[_Entry] = []
    for size, path, is_main in sorted(sizes):
        is_copied = size <= room[is_main] and _copy_start(path, _copy_path(folder, rank, len(entries)), size)
        entries.append(_Entry(path, size, found[rank][path], is_copied))
        room[is_main] -= size
        if is_main and not is_copied:
            say_once(f"{path} cannot be saved with the training, so a restart may empty it; append to it instead")
    _store.own_file(folder, rank, _INDEX).write_text(json.dumps(entries), encoding="ascii")


def restore(checkpoint: Checkpoint, rank: int, renamed: Callable[[str], str]) -> None:
    """Gives each log that this attempt has emptied its contents back, or puts them beside it."""
    index = _store.own_file(checkpoint.folder, rank, _INDEX)
    if not index.exists():
        return
    own = _writers.of_this_process()
    _flush(own)
    positioned = [writer for writer in own if not writer.appends]
    foreign = {writer.path for writer in _writers.of_other_programs() if not writer.appends}
    # A line that is said now could be in a log that is restored later.
    remarks = []
    for number, entry in enumerate(_Entry(*each) for each in json.loads(index.read_bytes())):
        path = renamed(entry.path)
        if not os.path.isdir(os.path.dirname(path)):
            continue
        descriptors = [writer.descriptor for writer in positioned if writer.path == path]
        aside = f"{path}.until-step-{checkpoint.step}"
        with guard(f"restore {path}"):
            if entry.is_copied:
                copy = _copy_path(checkpoint.folder, rank, number)
                remarks.append(_put_back(copy, path, descriptors, foreign, aside))
            elif os.path.exists(path) and os.path.getsize(path) < entry.size:
                remarks.append(f"{path} has been emptied, and its earlier {entry.size} bytes were too many to save")
            if not entry.is_from_start:
                follow(path)
            elif not descriptors and path not in foreign:
                _unopened[path] = aside
    for remark in filter(None, remarks):
        say(remark)


def _put_back(copy: Path, path: str, descriptors: Sequence[int], foreign: set[str], aside: str) -> str:
    """Returns what the user must be told. `descriptors` are those of this process that write from the file's start."""
    present = path if os.path.exists(path) else os.devnull
    if _begins_with(present, copy):
        return ""
    # Another program's position in the file cannot be moved, and what differs in a closed file may be somebody's edit.
    # An archive or a compressed stream cannot be continued by a new writer.
    may_replace = bool(descriptors) or (path not in foreign and _begins_with(copy, present))
    if not (may_replace and _is_text(copy)):
        return put_aside(copy, path, aside)
    shutil.copyfile(copy, path)
    for descriptor in descriptors:
        os.lseek(descriptor, 0, os.SEEK_END)
    return ""


def put_aside(contents: Path | str, path: str, aside: str) -> str:
    # Another fit may have resumed at the same step.
    while os.path.exists(aside) and not _begins_with(contents, aside):
        aside += "+"
    shutil.copyfile(contents, aside)
    if os.path.exists(path):
        shutil.copymode(path, aside)
    return f"{path} has been written anew; what it held before is in {os.path.basename(aside)}"


def _note_opening(event: str, arguments: tuple[Any, ...]) -> None:
    """Python calls this before it opens a file, and for many other events. An exception would reach the program."""
    if event == "open":
        with contextlib.suppress(Exception):
            name, _, flags = arguments
            if flags & os.O_APPEND:
                follow(os.fsdecode(name))
            elif flags & os.O_TRUNC and _unopened:
                path = os.path.realpath(os.fsdecode(name))
                say(put_aside(path, path, _unopened.pop(path)))


def _flush(writers: Sequence[_writers.Writer]) -> None:
    descriptors = {writer.descriptor for writer in writers} - {1, 2}
    # A file may be held by a `csv.writer` or a handler of `logging`, and by no variable of the program.
    files = [each for each in gc.get_objects() if type(each) in _BUFFERED] if descriptors else []
    for file in [sys.stdout, sys.stderr, *files]:
        with contextlib.suppress(Exception):
            if file in (sys.stdout, sys.stderr) or file.fileno() in descriptors:
                file.flush()


def _copy_path(folder: Path, rank: int, number: int) -> Path:
    return _store.own_file(folder, rank, f"log-{number}")


def _copy_start(path: str, target: Path, size: int) -> bool:
    """Returns false if that has failed. Another process may still be writing to the file."""
    try:
        with open(path, "rb") as source, target.open("wb") as copy:
            while chunk := source.read(min(_CHUNK_BYTES, size - copy.tell())):
                copy.write(chunk)
    except OSError:
        target.unlink(missing_ok=True)
        return False
    return True


def _is_text(path: Path | str) -> bool:
    with open(path, "rb") as file:
        return b"\0" not in file.read(_CHUNK_BYTES)


def _begins_with(path: Path | str, start: Path | str) -> bool:
    with open(path, "rb") as whole, open(start, "rb") as part:
        while chunk := part.read(_CHUNK_BYTES):
            if whole.read(len(chunk)) != chunk:
                return False
    return True
