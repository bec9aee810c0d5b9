"""Finds the files that the job's processes on this node have open for writing."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from time import monotonic, sleep
from typing import NamedTuple

from . import _door, _job

_PIPE_WAIT_S = 2.0
_PIPE_POLL_S = 0.005


class Writer(NamedTuple):
    pid: str
    path: str
    descriptor: int
    appends: bool
    reads: bool


def of_this_process() -> list[Writer]:
    return _of("self")


def of_other_programs() -> list[Writer]:
    """Returns those of programs such as `tee` and `srun`, without the files that any training has open itself."""
    variable = os.fsencode(f"GPUN_TRAINING_DOOR={_job.variable('GPUN_TRAINING_DOOR')}")
    writers = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if variable in Path("/proc", pid, "environ").read_bytes().split(b"\0"):
                writers += _of(pid)
    of_trainings = {writer.path for pid in ["self", *_door.reporting_pids()] for writer in _of(pid)}
    return [writer for writer in writers if writer.path not in of_trainings]


def wait_for_pipes(writers: Sequence[Writer]) -> None:
    """Gives programs such as `tee` a moment to write what was piped to them."""
    deadline = monotonic() + _PIPE_WAIT_S
    while any(_has_piped_input(writer.pid) for writer in writers) and monotonic() < deadline:
        sleep(_PIPE_POLL_S)


def _has_piped_input(pid: str) -> bool:
    """A write to a pipe wakes its reader at once, and the reader sleeps again when it has passed everything on."""
    with contextlib.suppress(OSError):
        state = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()[0]
        return state in (b"R", b"D") and Path("/proc", pid, "fd/0").is_fifo()
    return False


def _of(pid: str) -> list[Writer]:
    """A process may close a file or end at any time."""
    writers = []
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                path = os.readlink(f"/proc/{pid}/fd/{descriptor}")
                if os.path.isabs(path) and os.path.isfile(path):
                    flags = int(Path(f"/proc/{pid}/fdinfo/{descriptor}").read_text().split("flags:")[1].split()[0], 8)
                    if flags & (os.O_WRONLY | os.O_RDWR):
                        appends, reads = bool(flags & os.O_APPEND), bool(flags & os.O_RDWR)
                        writers.append(Writer(pid, path, int(descriptor), appends, reads))
    return writers
