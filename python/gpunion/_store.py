"""A fit's checkpoints on disk.

`STATE/FIT/N.part` is a save in progress. It becomes the checkpoint `STATE/FIT/N` when it has a manifest with the size
and the checksum of every file. N counts saves. Names that begin with `rank-R.` are checked by rank R, all others by 0.
`STATE/FIT/frozen/N` has the frozen weights that save N was the first to hold. Later manifests refer to them too.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import Any

from . import _job
from ._messages import TrainingError

MANIFEST = "manifest.json"
FROZEN = "frozen"
_CHUNK_BYTES = 1 << 20


def own_name(rank: int, name: str) -> str:
    return f"rank-{rank}.{name}"


def own_file(folder: Path, rank: int, name: str) -> Path:
    return folder / own_name(rank, name)


def _checking_rank(name: str) -> int:
    match = re.match(r"rank-(\d+)\.", name)
    return int(match[1]) if match else 0


def verify(folder: Path, manifest: dict[str, Any], rank: int, size: int) -> None:
    for name, expected in manifest["files"].items():
        if _checking_rank(name) % size != rank:
            continue
        if not (folder / name).exists():
            raise TrainingError(f"the save of step {manifest['step']} has not arrived whole in {folder}")
        if measure(folder / name) != expected:
            raise TrainingError(f"{os.path.normpath(folder / name)} is damaged")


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

    def commit(self, number: int, manifest: dict[str, Any], spooled: Collection[str]) -> None:
        """The `spooled` files arrive later. Until they have, the checkpoint counts as damaged."""
        folder = self.unfinished(number)
        for name in manifest["files"]:
            if name not in spooled and not (folder / name).is_file():
                raise TrainingError(f"cannot see {folder / name}: all nodes must share the folder")
        path = folder / MANIFEST
        path.write_text(json.dumps({"checksum": _checksum(manifest), "manifest": manifest}), encoding="ascii")
        sync(path)
        sync(folder)
        # A save that would not be loaded must not be reported, as on a file system that gives files to another user.
        read_manifest(folder)
        folder.rename(self.committed(number))
        sync(self.folder)
        sync(self.folder.parent)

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
        self._remove_unneeded_weights()

    def _remove_unneeded_weights(self) -> None:
        if not (self.folder / FROZEN).exists():
            return
        # While a manifest cannot be read, it is not known which weights are needed.
        with contextlib.suppress(OSError, TrainingError):
            needed = {name for number in self.numbers() for name in read_manifest(self.committed(number))["files"]}
            for folder in self.folder.glob(f"{FROZEN}/*"):
                unneeded = [path for path in folder.iterdir() if f"../{path.relative_to(self.folder)}" not in needed]
                for path in unneeded:
                    path.unlink()
                if not any(folder.iterdir()):
                    folder.rmdir()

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


def measure(path: Path) -> list[int]:
    """Returns the size and the checksum of a file."""
    size = 0
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while chunk := file.read(_CHUNK_BYTES):
            size += len(chunk)
            checksum = zlib.crc32(chunk, checksum)
    return [size, checksum]


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        # Some network file systems cannot sync a folder.
        if not path.is_dir():
            raise
    finally:
        os.close(descriptor)
