"""Saves what a loop has written to files that the program opens with mode "w" before it.

A later attempt empties such a file when it opens it again, and would then write only the rest of the log.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import weakref
from typing import Any

# The most that all files together add to a save.
BYTES_MAX = 64 << 20
# Each of these may have one of the later kinds below it, into which it flushes.
_KINDS = (io.TextIOWrapper, io.BufferedWriter, io.FileIO)


class Logs:
    """The files that are open for writing from their start. Make it when the fit begins."""

    def __init__(self) -> None:
        # A file may be held by a `csv.writer` or a handler of `logging`, and by no variable of the program.
        files = [each for each in gc.get_objects() if type(each) in _KINDS]
        self._files: dict[str, list[weakref.ref[Any]]] = {}
        for file in sorted(files, key=lambda each: _KINDS.index(type(each))):
            with contextlib.suppress(OSError, ValueError, AttributeError):
                if file.mode.startswith("w") and isinstance(file.name, (str, os.PathLike)) and _is_at_its_path(file):
                    self._files.setdefault(os.path.abspath(file.name), []).append(weakref.ref(file))

    def capture(self) -> dict[str, bytes | None]:
        """Returns the contents by path. They are `None` if the file is too large or cannot be read."""
        contents: dict[str, bytes | None] = {}
        room = BYTES_MAX
        for path in self._files:
            contents[path] = None
            with contextlib.suppress(OSError):
                self._flush(path)
                if os.path.getsize(path) <= room:
                    with open(path, "rb") as file:
                        contents[path] = file.read(room)
                        room -= file.tell()
        return contents

    def restore(self, contents: dict[str, bytes | None]) -> list[str]:
        """Writes the contents into the files that are open again, and returns the paths of those that lack theirs."""
        return [path for path in sorted(contents.keys() & self._files.keys()) if not self._write(path, contents[path])]

    def _write(self, path: str, data: bytes | None) -> bool:
        if data is None:
            return False
        try:
            files = self._flush(path)
            with open(path, "wb") as copy:
                copy.write(data)
            for file in files:
                file.seek(0, os.SEEK_END)
        except OSError:
            return False
        return True

    def _flush(self, path: str) -> list[Any]:
        """Returns the objects that still have the file open."""
        files = [file for file in (get() for get in self._files[path]) if file is not None and not file.closed]
        for file in files:
            file.flush()
        return files


def _is_at_its_path(file: Any) -> bool:
    """Returns false for a standard stream or a device, and for a path that now leads to another file."""
    is_own = file.fileno() > 2 and os.path.isfile(file.name) and not os.path.abspath(file.name).startswith("/dev/")
    return is_own and os.path.samestat(os.fstat(file.fileno()), os.stat(file.name))
