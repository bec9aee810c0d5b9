"""Keeps the files of a save within the room that the node offers on its own disk."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import time
from pathlib import Path
from typing import Any

from . import _files, _folders, _job

_RESERVATION_BYTES_MAX = 16 << 20
_RESERVATIONS_PER_ROOM = 64
_MEASURE_WAIT_S = 2.0


class Room:
    """The number of bytes that a folder may hold, which the node keeps current in a file."""

    def __init__(self, folder: Path, file: Path) -> None:
        self.folder = folder
        self._file = file

    def size(self) -> int:
        """Returns 0 until the node has measured it, which it does only after a fit has reported."""
        return int(self._file.read_text())

    def wait_until_measured(self) -> bool:
        deadline = time.monotonic() + _MEASURE_WAIT_S
        while self.size() == 0 and time.monotonic() < deadline:
            time.sleep(0.05)
        return self.size() > 0

    def write(self, path: Path, value: object) -> None:
        """Raises `OSError`, and leaves no file, if the value does not fit."""
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with _ReservingFile(path, self) as file:
                _files.dump(value, file)
                file.truncate()
        except OSError:
            with contextlib.suppress(OSError):
                path.unlink()
            raise

    def used_bytes(self) -> int:
        total = 0
        for parent, _, names in os.walk(self.folder):
            for name in names:
                # Another rank may have removed it.
                with contextlib.suppress(FileNotFoundError):
                    total += os.path.getsize(os.path.join(parent, name))
        return total

    def shortage(self) -> str:
        return (
            f"two saves must fit into the {self.size() >> 20} MiB that the job has left for them on its node's disk; "
            "sbatch --tmp asks for a node with more"
        )


def of_spool() -> Room | None:
    """The spool is a folder on the node's disk in which a save's files wait until they are in the state folder."""
    return _offered(Path(_job.variable("GPUN_TRAINING_DOOR"), "spool"), "spool-room")


def of_state_folder() -> Room | None:
    """Only a sealed job has it. Its node sends each save to the depot, which keeps the one before until then."""
    return _offered(Path(_job.state_path()), "state-room")


def _offered(folder: Path, name: str) -> Room | None:
    door = _job.variable("GPUN_TRAINING_DOOR")
    is_offered = os.path.exists(Path(door, name)) and _folders.is_chosen_by_node(_job.state_path(), door)
    return Room(folder, Path(door, name)) if is_offered else None


class _ReservingFile(io.BufferedWriter):
    """Grows before it is written, so that the ranks of a node see how much room the others need."""

    def __init__(self, path: Path, room: Room) -> None:
        super().__init__(io.FileIO(path, "w"))
        self._room = room
        self._reserved = 0

    def write(self, data: Any) -> int:
        end = self.tell() + memoryview(data).nbytes
        if end > self._reserved:
            size = self._room.size()
            self._reserved = end + min(size // _RESERVATIONS_PER_ROOM, _RESERVATION_BYTES_MAX)
            self.truncate(self._reserved)
            if self._room.used_bytes() > size:
                raise OSError(errno.ENOSPC, self._room.shortage())
        return super().write(data)
