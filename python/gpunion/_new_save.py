"""One save, from the writing of its files to its commit.

The training stands still only while the files are written, to the node's spool if that has room, and without a sync.
They are then in the page cache as far as the job's memory allows. A thread measures the files of a large save, copies
them to the state folder and syncs them. If the job leaves, they stay in the spool, and the node copies them later.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable

from . import _files, _gpus, _logs, _room, _store, _tensor_files
from ._checkpoint import State
from ._messages import guard
from ._ranks import Ranks
from ._store import Store

# A smaller save is committed before the next step.
LARGE_BYTES = 32 << 20
_WRITING_THREADS = 4
_CHUNK_BYTES = 1 << 20
# A copy is synced this often, so that little is left to wait for when it has to stop.
_SYNC_BYTES = 32 << 20


class Files:
    """The files that one rank writes for a folder of the store."""

    def __init__(self, folder: Path, rank: int) -> None:
        self.folder = folder
        # Where each file is now, by its path relative to `folder`.
        self.paths: dict[str, Path] = {}
        self.spool_room = room = _room.of_spool()
        self.spool = room.folder / folder.parent.name / _store.own_name(rank, folder.name) if room else None
        state_room = _room.of_state_folder()
        self._state_room = state_room if state_room is not None and state_room.wait_until_measured() else None

    def write(self, name: str, value: Any) -> None:
        if Path(name).name.startswith(_tensor_files.FROZEN_PREFIX):
            value = list(map(_tensor_files.alone, value))
        if self.spool is not None and self.spool_room is not None:
            self.paths[name] = self.spool / Path(name).name
            with contextlib.suppress(OSError):
                self.spool_room.write(self.paths[name], value)
                return
        self.paths[name] = self.destination(name)
        if self._state_room is not None:
            self._state_room.write(self.paths[name], value)
            return
        with self.paths[name].open("wb") as file:
            _files.dump(value, file)

    def destination(self, name: str) -> Path:
        return _with_parents(self.folder / name)

    def is_spooled(self, name: str) -> bool:
        return self.paths[name].parent == self.spool

    def empty_spool(self) -> None:
        if self.spool is not None:
            shutil.rmtree(self.spool, ignore_errors=True)


class Save:
    """All ranks call the constructor, `write` and `commit` together. If these fail on one rank, they raise on all."""

    def __init__(self, store: Store, ranks: Ranks, step: int, stored: Mapping[str, list[int]]) -> None:
        """`stored` has the files of the previous save."""
        self.step = step
        self.started = time.monotonic()
        self.number = ranks.first(store.prepare)
        self.is_large = False
        self.is_partial = False
        self.rank_counts: set[int] = set()
        # Whether any rank has left files for its node to copy, and where this rank has.
        self.is_spooled = False
        self._handed_over: list[Path] = []
        self._store = store
        self._ranks = ranks
        self._stored = stored
        self._files = Files(store.unfinished(self.number), ranks.rank)
        self._measures: dict[str, list[int]] = {}
        self._failure: Exception | None = None
        self._stops_copying = threading.Event()
        self._thread = threading.Thread(target=self._seal, name="gpunion-save", daemon=True)

    def write(self, capture: Callable[[], State], *, is_leaving: bool) -> None:
        """Returns when the training may change its state again."""
        values: dict[str, Any] = {}

        def take_state() -> list[Any]:
            # This may contain collectives of the program, so nothing that can fail on one rank comes before it.
            state = capture()
            values.update(state.files)
            self._add_frozen(values)
            return [list(values), list(state.rank_counts), state.is_partial]

        names, counts, are_partial = zip(*self._ranks.each(take_state))
        self.is_partial = any(are_partial)
        self.rank_counts = set(counts[0]).intersection(*counts)
        own = sorted(set(values).difference(*names[: self._ranks.rank]))
        self.is_large = sum(self._ranks.each(lambda: self._write_files(own, values, is_leaving))) >= LARGE_BYTES
        self._write_logs()
        if not self.is_large:
            self._seal()
            return
        if is_leaving:
            self.stop_copying()
        self._thread.start()

    def is_busy(self, wait_s: float | None = 0) -> bool:
        if self._thread.is_alive():
            self._thread.join(wait_s)
        return self._thread.is_alive()

    def stop_copying(self) -> None:
        """Leaves in the spool what is still there."""
        self._stops_copying.set()

    def commit(self, manifest: dict[str, Any]) -> None:
        """Adds the files to the manifest, and makes the save a checkpoint. No rank may be busy."""
        measures, spooled = zip(*self._ranks.each(self._sealed_files))
        manifest["files"] = {name: each for share in measures for name, each in share.items()}
        self.is_spooled = any(spooled)
        self._ranks.first(lambda: self._store.commit(self.number, manifest, set().union(*spooled)))
        if self.is_spooled:
            self._ranks.each(self._hand_over)

    def close(self) -> None:
        self.stop_copying()
        self.is_busy(wait_s=None)
        self._files.empty_spool()

    def withdraw(self) -> None:
        """Removes the files that were left for the node. After a restore from memory they are gone already."""
        for path in self._handed_over:
            path.unlink(missing_ok=True)

    def _add_frozen(self, values: dict[str, Any]) -> None:
        stored = {Path(path).name: path for path in self._stored}
        for name, weights in _tensor_files.of(values).items():
            if name in stored and os.path.isfile(os.path.normpath(self._files.folder / stored[name])):
                self._measures[stored[name]] = self._stored[stored[name]]
            else:
                values[f"../{_store.FROZEN}/{self.number}/{name}"] = weights

    def _write_files(self, names: list[str], values: dict[str, Any], is_leaving: bool) -> int:
        # By this file rank 0 knows that it sees the folder that this rank wrote to.
        self._files.destination(_store.own_name(self._ranks.rank, "present")).touch()
        parts = [part for name in names for part in _tensor_files.split(name, values[name]).items()]
        # Each thread holds a copy in host memory of the tensor that it is writing.
        one_large_tensor = threading.Lock()

        def write(part: tuple[str, Any]) -> None:
            with one_large_tensor if _tensor_files.has_large_tensor(part) else contextlib.nullcontext():
                self._files.write(*part)
            if is_leaving:
                self._measure_and_sync(part[0])

        pool = ThreadPoolExecutor(_WRITING_THREADS, initializer=_gpus.prepare_for_threads())
        # The threads share this setting of PyTorch, and must not take it back from each other.
        with _files.without_checksums(), pool:
            list(pool.map(write, parts))
        return sum(path.stat().st_size for path in self._files.paths.values())

    def _write_logs(self) -> None:
        own: dict[str, bool] = {}
        with guard("find the training's logs"):
            own = _logs.find()
        found = self._ranks.gather(own)
        self._ranks.each(lambda: _logs.save(self._files.folder, self._ranks.rank, found))

    def _seal(self) -> None:
        files = self._files
        try:
            files.paths.update((path.name, path) for path in files.folder.glob(_store.own_name(self._ranks.rank, "*")))
            for name in list(files.paths):
                if name not in self._measures:
                    self._measure_and_sync(name)
                if files.is_spooled(name) and not self._stops_copying.is_set():
                    self._copy(name)
            for folder in {path.parent for path in files.paths.values()} - {files.spool, files.folder}:
                _store.sync(folder)
        except Exception as error:  # noqa: BLE001
            self._failure = error

    def _measure_and_sync(self, name: str) -> None:
        self._measures[name] = _store.measure(self._files.paths[name])
        if not self._files.is_spooled(name):
            _store.sync(self._files.paths[name])

    def _copy(self, name: str) -> None:
        destination = self._files.destination(name)
        size = self._measures[name][0]
        copied = 0
        # A worker that a loader forks meanwhile could flush a buffer a second time.
        with self._files.paths[name].open("rb", buffering=0) as source, destination.open("wb", buffering=0) as copy:
            while not self._stops_copying.is_set() and (chunk := os.pread(source.fileno(), _CHUNK_BYTES, copied)):
                copied += copy.write(chunk)
                if copied % _SYNC_BYTES == 0:
                    os.fsync(copy.fileno())
        if copied < size:
            destination.unlink()
            return
        _store.sync(destination)
        # Such a worker would also keep the file's room.
        os.truncate(self._files.paths[name], 0)
        self._files.paths[name] = destination

    def _sealed_files(self) -> list[Any]:
        if self._failure is not None:
            raise self._failure
        return [self._measures, list(filter(self._files.is_spooled, self._files.paths))]

    def _hand_over(self) -> None:
        """Gives the spooled files the paths that they are to have in the state folder."""
        for name in filter(self._files.is_spooled, self._files.paths):
            path = self._files.paths[name]
            self._handed_over.append(_with_parents(path.parent.with_name(str(self.number)) / name))
            path.rename(self._handed_over[-1])


def _with_parents(path: Path) -> Path:
    path = Path(os.path.normpath(path))
    path.parent.mkdir(parents=True, exist_ok=True)
    return path
