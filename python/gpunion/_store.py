"""A fit's checkpoints on disk.

`STATE/FIT/N.part` is a save in progress. It becomes the checkpoint `STATE/FIT/N` when it has a manifest with the size
and the checksum of every file. N counts saves. Names that begin with `rank-R.` are checked by rank R, all others by 0.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import zlib
from pathlib import Path
from typing import Any, NamedTuple

from . import _job
from ._messages import TrainingError

MANIFEST = "manifest.json"
_CHUNK_BYTES = 1 << 20


class Checkpoint(NamedTuple):
    folder: Path
    step: int
    # Whether this is the result of a fit that ran to its end.
    finished: bool


def own_file(folder: Path, rank: int, name: str) -> Path:
    return folder / f"rank-{rank}.{name}"


def checking_rank(name: str) -> int:
    match = re.match(r"rank-(\d+)\.", name)
    return int(match[1]) if match else 0


def seal(folder: Path, rank: int) -> dict[str, list[int]]:
    """Writes a rank's files through to the disk, and returns the size and the checksum of each."""
    files = {}
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder).as_posix()
        if checking_rank(name) == rank:
            _sync(path)
            if path.is_file():
                files[name] = _measure(path)
    return files


def verify(folder: Path, files: dict[str, list[int]], rank: int) -> None:
    for name, expected in files.items():
        if checking_rank(name) == rank and _measure(folder / name) != expected:
            raise TrainingError(f"{folder / name} is damaged")


def read_manifest(folder: Path) -> dict[str, Any]:
    path = folder / MANIFEST
    # Loading a checkpoint can run code, and other users may be able to write to the work folder.
    if any(part.stat().st_uid != os.geteuid() for part in (folder.parent, folder, path)):
        raise TrainingError(f"{folder} belongs to another user")
    with contextlib.suppress(ValueError, KeyError, TypeError):
        document = json.loads(path.read_bytes())
        manifest: dict[str, Any] = document["manifest"]
        if document["checksum"] == _checksum(manifest):
            return manifest
    raise TrainingError(f"{path} is damaged")


class Store:
    """The folder of one fit. Only rank 0 calls the methods that change it."""

    def __init__(self, fit: str) -> None:
        self.folder = Path(_job.state_path(), fit)

    def committed(self, number: int) -> Path:
        return self.folder / str(number)

    def unfinished(self, number: int) -> Path:
        return self.folder / f"{number}.part"

    def numbers(self) -> list[int]:
        """Returns the numbers of the checkpoints, newest first."""
        return sorted((int(path.name) for path in self.folder.glob("*") if path.name.isdigit()), reverse=True)

    def prepare(self) -> int:
        """Makes an empty folder for the next save, and returns its number."""
        _job.state_folder()
        self.folder.mkdir(mode=0o700, exist_ok=True)
        self.remove_unfinished()
        number = max(self.numbers(), default=0) + 1
        self.unfinished(number).mkdir()
        return number

    def commit(self, number: int, manifest: dict[str, Any]) -> None:
        folder = self.unfinished(number)
        for name in manifest["files"]:
            if not (folder / name).is_file():
                raise TrainingError(f"cannot see {folder / name}: all nodes must share the folder")
        path = folder / MANIFEST
        path.write_text(json.dumps({"checksum": _checksum(manifest), "manifest": manifest}), encoding="ascii")
        _sync(path)
        _sync(folder)
        # A save that would not be loaded must not be reported, as on a file system that gives files to another user.
        read_manifest(folder)
        folder.rename(self.committed(number))
        _sync(self.folder)
        _sync(self.folder.parent)

    def keep_only(self, numbers: list[int]) -> None:
        for number in self.numbers():
            if number not in numbers:
                # The rename keeps a checkpoint that is half removed from counting as a damaged one.
                with contextlib.suppress(OSError):
                    self.committed(number).rename(self.unfinished(number))
        self.remove_unfinished()

    def remove_unfinished(self) -> None:
        for path in self.folder.glob("*.part"):
            shutil.rmtree(path, ignore_errors=True)

    def other_manifests(self) -> list[dict[str, Any]]:
        """Returns the newest manifest of each other fit in the state folder."""
        manifests = []
        for folder in sorted(self.folder.parent.glob("*")):
            if folder != self.folder:
                other = Store(folder.name)
                with contextlib.suppress(OSError, TrainingError, IndexError):
                    manifests.append(read_manifest(other.committed(other.numbers()[0])))
        return manifests


def _checksum(manifest: object) -> int:
    return zlib.crc32(json.dumps(manifest, sort_keys=True).encode())


def _measure(path: Path) -> list[int]:
    size = 0
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while chunk := file.read(_CHUNK_BYTES):
            size += len(chunk)
            checksum = zlib.crc32(chunk, checksum)
    return [size, checksum]


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        # Some network file systems cannot sync a folder.
        if not path.is_dir():
            raise
    finally:
        os.close(descriptor)
