"""The folder on the node's own disk in which a save's files wait until they are in the state folder."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import time
from pathlib import Path
from typing import Any

from . import _files, _folders, _job

_RESERVATION_BYTES = 16 << 20
_ROOM_WAIT_S = 2.0


def folder() -> Path | None:
    """Returns the folder that stands for the state folder, or `None` if the node offers none for it."""
    door = _job.variable("GPUN_TRAINING_DOOR")
    is_offered = os.path.exists(_room_file()) and _folders.is_chosen_by_node(_job.state_path(), door)
    return Path(door, "spool") if is_offered else None


def wait_for_room() -> None:
    """The node measures the room only after a fit has reported."""
    deadline = time.monotonic() + _ROOM_WAIT_S
    while folder() is not None and _room() == 0 and time.monotonic() < deadline:
        time.sleep(0.05)


def write(path: Path, value: object) -> bool:
    """Writes a file into the spool. Returns false if there is no room for it."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with _ReservingFile(io.FileIO(path, "w")) as file:
            _files.dump(value, file)
            file.truncate()
    except OSError:
        with contextlib.suppress(OSError):
            path.unlink()
        return False
    return True


class _ReservingFile(io.BufferedWriter):
    """Grows before it is written, so that the ranks of a node see how much room the others need."""

    _reserved = 0

    def write(self, data: Any) -> int:
        end = self.tell() + memoryview(data).nbytes
        if end > self._reserved:
            self._reserved = end + _RESERVATION_BYTES
            self.truncate(self._reserved)
            if _used_bytes() > _room():
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().write(data)


def _room() -> int:
    return int(_room_file().read_text())


def _room_file() -> Path:
    return Path(_job.variable("GPUN_TRAINING_DOOR"), "spool-room")


def _used_bytes() -> int:
    total = 0
    for parent, _, names in os.walk(_room_file().with_name("spool")):
        for name in names:
            # Another rank may have removed it.
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(os.path.join(parent, name))
    return total
