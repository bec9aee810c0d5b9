"""The journal of a map: each of its saves holds the records that were added after the one before.

A thread answers the node, so that a long batch, or a rank that waits for another, does not delay a move.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
import time
from collections.abc import Iterator
from typing import Any, Callable, NamedTuple

from . import _fit, _gpus, _identity, _job, _program, _room, _store
from ._door import Door, note_unfinished_fit
from ._messages import TrainingError, explain, say, say_once

KIND = "map"
_FILE = "results"
_LENGTH_BYTES = 8
# Without a request, records are saved when they take this much memory, or after this time.
BUFFER_BYTES = 32 << 20
_INTERVAL_S = 300.0
_POLL_S = 0.05
_PROGRESS_INTERVAL_S = 2.0


class _Save(NamedTuple):
    number: int
    # The number of results in this save and all before it.
    step: int
    size: int


class Journal:
    def __init__(self, identity: _identity.Identity, progress: Callable[[int], dict[str, Any]]) -> None:
        """`progress` gets the number of saved results, and returns keys for the report. A thread calls it."""
        self.is_live = True
        self._progress = progress
        self._identity = identity
        self._store = _store.Store(identity.name)
        self._door = Door(identity.name, 0, 1)
        self._saves: list[_Save] = []
        # The index of a record's save, and its offset there.
        self._last_read = (0, 0)
        self._buffer = bytearray()
        self._needs: dict[str, Any] = {}
        self._saved_at = time.monotonic()
        self._pid = os.getpid()
        # Whoever answers a `leave` holds this until it is withdrawn, which stops the program at its next batch.
        self._lock = threading.RLock()
        self._closed = threading.Event()
        reason = self._find_saves()
        self.step = self._saves[-1].step if self._saves else 0
        if reason:
            say(f"the map is computed from item {self.step} on: {reason}")
        self._report_start(reason)
        _fit.live.append(self)
        # Later, Python may have stopped the thread while that holds the lock.
        atexit.register(self.close, finished=False)
        threading.Thread(target=self._keep_answering, name="gpunion-map", daemon=True).start()

    def records(self) -> Iterator[bytes]:
        for index, save in enumerate(list(self._saves)):
            with (self._store.committed(save.number) / _FILE).open("rb") as file:
                while length := int.from_bytes(file.read(_LENGTH_BYTES), "little"):
                    self._last_read = (index, file.tell() - _LENGTH_BYTES)
                    yield file.read(length)

    def forget_rest(self, step: int, reason: str) -> None:
        """Drops the record that `records` has yielded last, and all later ones. `step` results remain."""
        index, offset = self._last_read
        with self._lock:
            with (self._store.committed(self._saves[index].number) / _FILE).open("rb") as file:
                self._buffer = bytearray(file.read(offset))
            del self._saves[index:]
            self.step = step
            say(f"the map is computed from item {step} on: {reason}")
            self._save(finished=False)
            self._report_start(reason)

    def add(self, records: list[bytes], count: int) -> None:
        """`count` is the number of results in the records."""
        with self._lock:
            for record in records:
                self._buffer += len(record).to_bytes(_LENGTH_BYTES, "little") + record
            self.step += count
            if len(self._buffer) >= BUFFER_BYTES or time.monotonic() - self._saved_at >= _INTERVAL_S:
                self._save(finished=False)

    def close(self, *, finished: bool, reason: str = "") -> None:
        """Saves what was added. With a reason, the map goes on without a journal. It may be called again."""
        # A forked worker that drops the map must not write.
        if os.getpid() != self._pid or not self.is_live:
            return
        atexit.unregister(self.close)
        with self._lock:
            self.is_live = False
            self._closed.set()
            _fit.live.remove(self)
            try:
                if self._buffer or (finished and self.step):
                    self._save(finished=finished)
            except (OSError, TrainingError) as error:
                reason = reason or explain(error)
            if reason:
                say_once(f"this map's results are not saved from item {self._saved_step()} on: {reason}")
            elif not finished:
                note_unfinished_fit()
            self.report(state="declined" if reason else "done", request=None, reason=reason or None)

    def report(self, **changes: object) -> None:
        with self._lock:
            self._door.report(**self._progress(self.step), **changes)

    def _saved_step(self) -> int:
        return self._saves[-1].step if self._saves else 0

    def _find_saves(self) -> str:
        """Keeps the saves up to the first that cannot be used, and returns why that or a similar map's is not."""
        for number in reversed(self._store.numbers()):
            folder = self._store.committed(number)
            try:
                manifest = _store.read_manifest(folder)
                if manifest["first"] != self._saved_step():
                    raise TrainingError(f"a save before {folder} is missing")
                _store.verify(folder, manifest, 0, 1)
            except (OSError, TrainingError) as error:
                return explain(error)
            self._saves.append(_Save(number, manifest["step"], manifest["files"][_FILE][0]))
            self._needs = manifest["needs"]
        if self._saves:
            return ""
        slot = [f"${name}" for name in (*_program.TASK_VARIABLES, *_program.RANK_VARIABLES)]
        others = [
            manifest
            for manifest in self._store.other_manifests()
            if manifest["fit"].startswith(KIND)
            and all(manifest["parts"][name] == self._identity.parts[name] for name in slot)
        ]
        return _identity.difference(self._identity, others, KIND)

    def _report_start(self, reason: str) -> None:
        # Beside a later step, a reason would say that the state is incomplete.
        shown = reason if reason and not self.step else None
        self.report(state="training", resumed_step=self.step, saved_step=self.step or None, reason=shown)

    def _save(self, *, finished: bool) -> None:
        started = time.monotonic()
        room = _room.of_state_folder()
        if room is not None and 0 < room.size() < room.used_bytes() + len(self._buffer):
            raise TrainingError("the job has no more room for them on its node's disk; sbatch --tmp asks for more")
        # Others are damaged, or are newer than the checkpoint of memory from which this process continues.
        self._store.keep_only([save.number for save in self._saves])
        number = self._store.prepare()
        path = self._store.unfinished(number) / _FILE
        path.write_bytes(self._buffer)
        _store.sync(path)
        self._needs = _gpus.needs(self._needs)
        manifest = {
            **self._identity.for_manifest(),
            "attempt": _job.attempt(),
            "first": self._saved_step(),
            "step": self.step,
            "finished": finished,
            "needs": self._needs,
            "files": {_FILE: _store.measure(path)},
        }
        self._store.commit(number, manifest, ())
        self._saves.append(_Save(number, self.step, len(self._buffer)))
        self._buffer = bytearray()
        self._saved_at = time.monotonic()
        save_ms = round((self._saved_at - started) * 1000)
        total = sum(save.size for save in self._saves)
        self._door.report(saved_step=self.step, bytes=total, save_ms=save_ms, **self._needs)

    def _keep_answering(self) -> None:
        answered = 0
        reported_at = time.monotonic()
        while not self._closed.wait(_POLL_S):
            with self._lock, contextlib.suppress(OSError):
                if self.is_live:
                    if time.monotonic() - reported_at >= _PROGRESS_INTERVAL_S:
                        reported_at = time.monotonic()
                        self.report()
                    self._door.keep_report()
                    if self._door.request().number not in (0, answered):
                        answered = self._answer()

    def _answer(self) -> int:
        """Returns the number of the last request that it has answered."""
        try:
            if self._buffer or not self._saves:
                self._save(finished=False)
        except (OSError, TrainingError) as error:
            say_once(f"cannot save the map's results: {explain(error)}")
            request = self._door.request()
            self._door.report(state="failed", request=request.number, reason=explain(error))
            return request.number
        answered = None
        while (request := self._door.request()).leave or answered is None:
            if request.number != answered:
                answered = request.number
                self._door.report(state="saved", request=answered, saved_step=self.step, reason=None)
            self._door.keep_report()
            self._closed.wait(_POLL_S)
        return answered
