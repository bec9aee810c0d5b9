"""`gpunion.map`: computes batches, records their results, and replays them when the job starts again.

A record also has a digest of its items, the random number generators that the call has advanced, and the files that it
has written. So the rest of the program finds what it would find after the call.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import os
import pickle
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any, Callable, NamedTuple

from . import _comparison, _digest, _fit, _folders, _generators, _gpus, _identity, _job, _stack, _writers
from ._function import Function
from ._journal import KIND, Journal
from ._messages import TrainingError, explain, say, say_once
from ._ranks import Ranks
from ._tensors import fingerprint, is_dense

# The variables are compared so seldom that it takes at most this part of the time.
_CHECKING_SHARE = 1 / 300
_UNCHECKED_BYTES_MAX = 8 << 20
# A rehearsal computes this many of the last saved batches again.
_COMPARED_BATCHES = 3

# The flags with which files were opened for writing since this was last emptied, by their paths.
_opened: dict[str, int] = {}
_is_watching = False


class _Record(NamedTuple):
    items: bytes
    results: Any
    generators: dict[str, Any]
    # The size of each file in the working folder that the call has written.
    files: dict[str, int]


class _Progress:
    def __init__(self, total: int | None) -> None:
        self.replayed = 0
        self.comparison: str | None = None
        self._total = total
        # When this attempt began to compute, and how many items it has computed since.
        self._started = 0.0
        self._computed = 0

    def add(self, count: int, started: float) -> None:
        self._started = self._started or started
        self._computed += count

    def keys(self, saved: int) -> dict[str, Any]:
        count, took_s = self._computed, time.monotonic() - self._started
        done = max(saved, self.replayed + count)
        left_s = round(max(self._total - done, 0) * took_s / count) if self._total is not None and count else None
        is_pending = _comparison.is_asked_for() and self.replayed < saved and not count
        comparison = _comparison.PENDING if is_pending else self.comparison
        return {"items_done": done, "items_total": self._total, "items_left_s": left_s, "comparison": comparison}


def pairs(function: Callable[[Any], Any], items: Iterable[Any], batch: int | None) -> Iterator[tuple[Any, Any]]:
    def compute(chunk: list[Any]) -> Any:
        # The function gets a list of its own, which it may sort or empty.
        results = [function(chunk[0])] if batch is None else function(list(chunk))
        if isinstance(results, Iterator):
            results = list(results)
        if not hasattr(results, "__len__") or isinstance(results, (str, dict)) or len(results) != len(chunk):
            raise ValueError(
                f"with batch=, the function must return a sequence of {len(chunk)} results, one for each item"
            )
        return results

    iterator = iter(items)
    run = _Run.begin(function, items, batch)
    is_finished = False
    try:
        while chunk := list(itertools.islice(iterator, batch or 1)):
            yield from zip(chunk, compute(chunk) if run is None else run.results(chunk, compute))
        is_finished = True
    except GeneratorExit:
        is_finished = _stack.is_leaving_loop()
        raise
    finally:
        if run is not None:
            run.end(is_finished)


class _Run:
    @staticmethod
    def begin(function: Callable[[Any], Any], items: Iterable[Any], batch: int | None) -> _Run | None:
        if not _job.active():
            return None
        if _fit.live:
            say_once("a map that runs during a training or another map in the same process is not saved by itself")
            return None
        try:
            reached = Function(function)
            identity = _identity.agree(KIND, lambda: {**reached.describe(), _identity.BATCH_SIZE: batch}, Ranks())
            progress = _Progress(_digest.length(items))
            return _Run(reached, Journal(identity, progress.keys), progress)
        except Exception as error:  # noqa: BLE001
            _fit.decline(KIND, explain(error), "map")
            return None

    def __init__(self, function: Function, journal: Journal, progress: _Progress) -> None:
        self._progress = progress
        self._is_rehearsal = _comparison.is_asked_for()
        self._function = function
        self._journal = journal
        self._saved: Iterator[bytes] | None = journal.records()
        self._numpy_reader = _generators.NumpyReader()
        # The records since the variables were last compared, and their numbers of results and bytes.
        self._unchecked: list[bytes] = []
        self._unchecked_count = self._unchecked_bytes = 0
        self._next_check = 0.0
        self._outputs = set(map(os.path.realpath, _folders.outputs(_job.variable("GPUN_TRAINING_DOOR"))))
        self._own_folders = (os.path.realpath(_job.state_path()), _job.variable("GPUN_TRAINING_DOOR"))
        _watch_files()
        _opened.update((writer.path, os.O_APPEND) for writer in _writers.of_this_process() if writer.appends)

    def results(self, chunk: list[Any], compute: Callable[[list[Any]], Any]) -> Any:
        record = None
        with self._guard():
            if self._journal.is_live:
                self._warn_of_appending()
                digest = _digest_of(chunk)
                record = self._next_record(digest)
                if record is None:
                    generators = self._capture_generators()
                    collectives = _count_collectives()
                elif not self._is_compared(chunk):
                    return self._replay(record, len(chunk))
        started = time.monotonic()
        results = compute(chunk)
        with self._guard():
            if record is not None:
                self._compare(record, results)
            elif self._journal.is_live:
                self._progress.add(len(chunk), started)
                if _count_collectives() != collectives:
                    raise TrainingError("its function communicates with other ranks; do that in the loop")
                after = self._capture_generators()
                changed = {name: state for name, state in after.items() if not _is_same(state, generators.get(name))}
                self._add(_dumps(tuple(_Record(digest, results, changed, self._written_files()))), len(chunk))
        return results

    def end(self, is_finished: bool) -> None:
        with self._guard():
            self._end_replay()
            if self._journal.is_live:
                self._warn_of_appending()
                self._check()
        self._journal.close(finished=is_finished)

    @contextlib.contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self._journal.close(finished=False, reason=explain(error))

    def _is_compared(self, chunk: list[Any]) -> bool:
        return self._is_rehearsal and self._journal.step - self._progress.replayed <= _COMPARED_BATCHES * len(chunk)

    def _compare(self, record: _Record, results: Any) -> None:
        self._take_opened()
        verdict = _comparison.of_results(record.results, results)
        self._progress.comparison = _comparison.worst([self._progress.comparison, verdict])
        self._progress.replayed += len(results)
        self._journal.report()

    def _replay(self, record: _Record, count: int) -> Any:
        if record.generators:
            _generators.restore({**self._capture_generators(), **record.generators}, self._function.generators)
        self._progress.replayed += count
        return record.results

    def _next_record(self, digest: bytes) -> _Record | None:
        saved = None if self._saved is None else next(self._saved, None)
        if saved is not None:
            record = _Record(*pickle.loads(saved))
            lost = [path for path, size in record.files.items() if _size(path) < size]
            if record.items == digest and not lost:
                return record
            reason = f"{lost[0]} has lost what the function wrote" if lost else "the saved results are for other items"
            self._journal.forget_rest(self._progress.replayed, reason)
        self._end_replay()
        return None

    def _end_replay(self) -> None:
        if self._saved is not None and (replayed := self._progress.replayed):
            first = "result is that" if replayed == 1 else f"{replayed} results are those"
            say(f"the map's first {first} of an earlier start, and took no time in this one")
        self._saved = None

    def _add(self, record: bytes, count: int) -> None:
        self._unchecked.append(record)
        self._unchecked_count += count
        self._unchecked_bytes += len(record)
        if time.monotonic() >= self._next_check or self._unchecked_bytes >= _UNCHECKED_BYTES_MAX:
            self._check()

    def _check(self) -> None:
        """A record reaches the journal only when it is known that its call has changed no variable."""
        started = time.monotonic()
        self._function.check_unchanged()
        self._next_check = started + (time.monotonic() - started) / _CHECKING_SHARE
        self._journal.add(self._unchecked, self._unchecked_count)
        self._unchecked = []
        self._unchecked_count = self._unchecked_bytes = 0

    def _capture_generators(self) -> dict[str, Any]:
        return _generators.capture(self._function.generators, self._numpy_reader)

    def _take_opened(self) -> dict[str, int]:
        opened = {os.path.realpath(path): _opened.pop(path) for path in list(_opened)}
        own = [path for path in opened if path not in self._outputs and not path.startswith(self._own_folders)]
        return {path: opened[path] for path in own if os.path.isfile(path)}

    def _written_files(self) -> dict[str, int]:
        """Libraries keep their caches elsewhere, or in hidden folders, and the next machine lacks those."""
        paths = [os.path.relpath(path) for path in self._take_opened()]
        return {path: _size(path) for path in paths if not any(part[:1] in "._" for part in path.split(os.sep))}

    def _warn_of_appending(self) -> None:
        for path, flags in self._take_opened().items():
            if flags & os.O_APPEND:
                say_once(
                    f"a second start repeats the loop for all results, so what it appends to {path} is there twice;"
                    ' open a file of results with "w", before the loop'
                )


def _watch_files() -> None:
    global _is_watching
    _opened.clear()
    if not _is_watching:
        _is_watching = True
        sys.addaudithook(_note_opening)


def _note_opening(event: str, arguments: tuple[Any, ...]) -> None:
    """Python calls this for many events. An exception would reach the program."""
    if event == "open" and _fit.live and isinstance(_fit.live[0], Journal):
        with contextlib.suppress(Exception):
            name, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR):
                _opened[os.path.abspath(os.fsdecode(name))] = flags


def _size(path: str) -> int:
    return os.path.getsize(path) if os.path.isfile(path) else -1


def _count_collectives() -> int:
    """After a restart the ranks would be at different items, and so at different collectives."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return 0
    return sum(group._get_sequence_number_for_group() for group in distributed.distributed_c10d._world.pg_map)


def _is_same(one: Any, other: Any) -> bool:
    if one is other:
        return True
    if is_dense(one):
        return is_dense(other) and bool(one.equal(other))
    if isinstance(one, list):
        return isinstance(other, list) and len(one) == len(other) and all(map(_is_same, one, other))
    try:
        return bool(one == other)
    except ValueError:
        # A state holds an array.
        return pickle.dumps(one) == pickle.dumps(other)


def _digest_of(chunk: list[Any]) -> bytes:
    buffer = io.BytesIO()
    pickler = _ItemPickler(buffer, protocol=4)
    # The memo would tell equal objects from identical ones.
    pickler.fast = True
    pickler.dump(chunk)
    return hashlib.blake2b(buffer.getbuffer(), digest_size=16).digest()


class _ItemPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        return (str, (fingerprint(value),)) if is_dense(value) else NotImplemented


def _dumps(value: object) -> bytes:
    buffer = io.BytesIO()
    _ResultPickler(buffer, protocol=4).dump(value)
    return buffer.getvalue()


class _ResultPickler(pickle.Pickler):
    """A tensor's own way is slow, takes the whole memory of which it is a view, and needs the same GPU again."""

    def reducer_override(self, value: Any) -> Any:
        if not is_dense(value):
            return NotImplemented
        data = bytearray(value.numel() * value.element_size())
        _view(data, value.dtype, value.shape).copy_(value.detach())
        return _tensor, (data, value.dtype, tuple(value.shape), value.device.index if value.is_cuda else None)


def _view(data: bytearray, dtype: Any, shape: Any) -> Any:
    torch = __import__("torch")
    return torch.frombuffer(data, dtype=dtype).view(shape) if data else torch.empty(shape, dtype=dtype)


def _tensor(data: bytearray, dtype: Any, shape: Any, saved_gpu: int | None) -> Any:
    """Journals name this function."""
    tensor = _view(data, dtype, shape)
    gpu = None if saved_gpu is None else _gpus.index_for(saved_gpu)
    return tensor.to("cpu" if gpu is None else f"cuda:{gpu}", copy=True)
