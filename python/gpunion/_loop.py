"""One fit of a plain loop.

A save happens inside an epoch, before a batch. A later attempt runs the top of that epoch again, so the objects are
loaded twice: before the epoch, for the code at its top, and again when the loop over the batches begins. Only then is
the data known. If it is not the data of the save, the objects get their first state back and the epochs start over.
"""

from __future__ import annotations

import functools
import io
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import _digest, _files, _fit, _generators, _place
from ._fit import Fit
from ._messages import TrainingError, explain, guard
from ._objects import Objects
from ._optimizers import OptimizerWatch
from ._place import Place

_KIND = "loop"
_END = object()


class _Pass(NamedTuple):
    """One loop over `batches`."""

    # How many such loops came before it in its epoch.
    number: int
    place: Place
    accumulate: int
    # Whether a boundary comes after the fetch of its batch. Only that fetch tells whether a stream has ended.
    ahead: bool


class Loop:
    @staticmethod
    def begin(values: Sequence[object], epochs: range, only_loader: object) -> Loop | None:
        generators = [value for value in values if _generators.is_generator(value)]
        made: list[Objects] = []

        def describe() -> dict[str, object]:
            made.append(Objects([value for value in values if not _generators.is_generator(value)]))
            return {
                "the objects of gpunion.resume": made[0].describe(),
                "the epochs": epochs,
                "the data": None if only_loader is None else _describe_data(only_loader),
            }

        fit = _fit.begin(_KIND, describe)
        if fit is None:
            return None
        return Loop(fit, made[0], generators, epochs, OptimizerWatch(values) if fit.rank == 0 else None)

    def __init__(
        self, fit: Fit, objects: Objects, generators: list[Any], epochs: range, watch: OptimizerWatch | None
    ) -> None:
        self._fit = fit
        self._watch = watch
        self._objects = objects
        self._generators = generators
        self._epochs = epochs
        self._index = 0
        self._step = 0
        self._passes = 0
        self._is_in_pass = False
        self._lengths_checked = False
        self._top: dict[str, Any] = {}
        self._places: dict[int, Place] = {}
        # What was loaded, until the loop is back at its place.
        self._saved: dict[str, Any] | None = None
        # The saved state of loaders that this attempt has not seen yet, by the number of their pass.
        self._saved_loaders: dict[int, dict[str, Any]] = {}
        self._snapshot: tuple[list[io.BytesIO], dict[str, Any]] | None = None
        self._first_loaders: list[tuple[Any, dict[str, Any]]] = []
        self._starts_over = False

    def epochs(self) -> Iterator[int]:
        self._load()
        # An epoch without batches, as in training on the full data, is one step.
        is_step = self._step > 0 and self._saved is None
        while self._index < len(self._epochs):
            if is_step:
                self._fit.boundary(self._step, functools.partial(self._write, None))
            with guard("note the state of the random number generators"):
                self._top = _generators.capture(self._generators)
            self._passes = 0
            step_before = self._step
            yield self._epochs[self._index]
            if self._saved is not None:
                self._fit.start_over("the epoch did not reach the loop over the batches in which it was saved")
                self._starts_over = True
            if self._starts_over:
                self._roll_back()
                is_step = False
                continue
            is_step = self._step == step_before and self._passes == 0
            if is_step:
                self._step += 1
            self._index += 1
        self.finish()

    def batches(self, loader: Any, accumulate: int) -> Iterator[Any]:
        if self._is_in_pass:
            self.abandon("two loops over run.batches run at once; use it for one loader, or for the zip of several")
        if self._starts_over or (not self._fit.live and self._saved is None):
            yield from loader
            return
        number = self._passes
        self._passes += 1
        if self._saved is not None and number < self._saved["pass"]:
            return
        current = self._begin_pass(number, loader, accumulate)
        self._is_in_pass = True
        try:
            if self._saved is None:
                current.place.begin_epoch()
                iterator = iter(loader)
            else:
                iterator = self._return_to_place(current)
            if self._starts_over:
                # The rest of the epoch may need the variables that a step sets. That step is undone afterwards.
                yield from itertools.islice(loader, accumulate)
                return
            yield from self._iterate(current, iterator)
        finally:
            self._is_in_pass = False

    def finish(self) -> None:
        self._fit.finish(self._step, functools.partial(self._write, None))

    def abandon(self, reason: str) -> None:
        self._fit.abandon(reason)

    def close(self) -> None:
        self._fit.close()
        if self._watch is not None:
            self._watch.close()

    def _begin_pass(self, number: int, loader: Any, accumulate: int) -> _Pass:
        length = _digest.length(loader)
        if not self._lengths_checked:
            self._lengths_checked = True
            if len(set(self._fit.gather(length))) > 1:
                self.abandon("its ranks have different numbers of batches")
        place = next((place for place in self._places.values() if place.loader is loader), None)
        saved = self._saved_loaders.pop(number, None)
        if place is None:
            place = Place(loader, self._generators)
            if saved is not None:
                with guard("restore a loader"):
                    self._resume_loader(number, loader, saved)
        self._places[number] = place
        has_exact_length = length is not None and not _digest.is_stream(getattr(loader, "dataset", None))
        return _Pass(number, place, accumulate, ahead=not has_exact_length)

    def _resume_loader(self, number: int, loader: Any, saved: dict[str, Any]) -> None:
        if self._saved is not None:
            self._first_loaders.append((loader, _capture_loader(loader)))
        if _place.has_persistent_workers(loader) and (self._saved is None or self._saved["pass"] != number):
            # Only a loader's first iterator draws a seed for persistent workers, and an earlier attempt drew it.
            with _generators.preserved(self._generators):
                next(iter(loader), None)
        _restore_loader(loader, saved)

    def _iterate(self, current: _Pass, iterator: Iterator[Any]) -> Iterator[Any]:
        """No boundary comes after the last batch: the code below the loop may need the variables that a batch sets."""
        place = current.place
        length = _digest.length(place.loader) or 0
        write = functools.partial(self._write, current)
        fetch_next = functools.partial(next, iterator, _END)
        if self._watch is not None:
            self._watch.begin_pass(current.accumulate)
        while True:
            begins_step = place.fetched % current.accumulate == 0
            if begins_step and not current.ahead and place.fetched < length:
                self._fit.boundary(self._step, write)
            batch = place.fetch(fetch_next)
            if batch is _END:
                if current.ahead:
                    # A rank whose stream is longer must learn of this end before this one waits for it in DDP's `Join`.
                    self._fit.gather(None)
                return
            if begins_step:
                if current.ahead:
                    self._fit.boundary(self._step, write, may_be_uneven=True)
                self._step += 1
            yield batch
            if self._watch is not None:
                self._watch.note_batch()

    def _write(self, current: _Pass | None, folder: Path) -> None:
        now = _generators.capture(self._generators)
        try:
            # An epoch may end with gradients that belong to the next one's first step.
            states = self._objects.capture(gradients=current is not None and current.accumulate > 1)
            _generators.restore(now, self._generators)
            others = {number: _capture_loader(place.loader) for number, place in self._places.items()}
            saved = {"index": self._index, "top": now, "pass": None, "loaders": {**self._saved_loaders, **others}}
            if current is not None:
                saved["top"] = self._top
                saved["pass"] = current.number
                saved["place"] = current.place.state(ahead=current.ahead)
                saved["data"] = [*_describe_data(current.place.loader, in_save=True), current.accumulate]
            saved["files"] = self._objects.write(folder, states, shared=self._fit.size > 1)
            _files.write(self._fit.own_file(folder, _KIND), saved)
        finally:
            _generators.restore(now, self._generators)

    def _load(self) -> None:
        checkpoint = self._fit.checkpoint
        if checkpoint is None:
            return
        saved: dict[str, Any] = {}

        def prepare() -> None:
            self._snapshot = (self._objects.snapshot(), _generators.capture(self._generators))
            saved.update(_files.read(self._fit.own_file(checkpoint.folder, _KIND)))

        def load() -> None:
            self._objects.read(checkpoint.folder, saved["files"])
            _generators.restore(saved["top"], self._generators)

        if not (self._fit.try_load(prepare) and self._fit.try_load(load)):
            self._roll_back()
            return
        self._step = checkpoint.step
        self._index = len(self._epochs) if checkpoint.finished else saved["index"]
        self._saved_loaders = saved["loaders"]
        if saved["pass"] is None:
            self._snapshot = None
            self._fit.resumed()
        else:
            self._saved = saved

    def _return_to_place(self, current: _Pass) -> Iterator[Any]:
        """Loads the objects again and returns the loader's iterator at the saved place, or sets `_starts_over`."""
        saved = self._saved
        checkpoint = self._fit.checkpoint
        assert saved is not None and checkpoint is not None
        self._saved = None
        loader = current.place.loader
        iterators: list[Iterator[Any]] = []

        def load() -> None:
            self._objects.read(checkpoint.folder, saved["files"])
            data = [*_describe_data(loader), current.accumulate]
            if any(then is not None and then != now for then, now in zip(saved["data"], data)):
                raise TrainingError("it was saved with other data")

        def replay() -> None:
            skipping = functools.partial(_place.skipping_loader, loader)
            iterators.append(current.place.replay(saved["place"], skipping=skipping))

        if not (self._fit.try_load(load) and self._fit.try_load(replay)):
            self._starts_over = True
            return iter(())
        self._snapshot = None
        self._fit.resumed()
        return iterators[0]

    def _roll_back(self) -> None:
        if self._snapshot is not None:
            objects, generators = self._snapshot
            try:
                self._objects.roll_back(objects)
                _generators.restore(generators, self._generators)
                for loader, first in self._first_loaders:
                    _restore_loader(loader, first)
            except Exception as error:  # noqa: BLE001
                self.abandon(f"its objects may hold a part of the checkpoint, which cannot be undone: {explain(error)}")
        self._snapshot = None
        self._saved = None
        self._saved_loaders = {}
        self._starts_over = False
        self._index = 0
        self._step = 0


def _describe_data(loader: Any, *, in_save: bool = False) -> list[object]:
    """Returns properties of the data. Those that are not known are `None`."""
    return [_digest.length(loader), *_digest.data(getattr(loader, "dataset", loader), in_save=in_save)]


def _capture_loader(loader: object) -> dict[str, Any]:
    """Returns what a loader carries from one epoch to the next: its generators, and Accelerate's count of epochs."""
    generators = [_generators.get_state(generator) for generator in _generators.of_loader(loader)]
    iteration = getattr(loader, "iteration", None) if hasattr(loader, "set_epoch") else None
    return {"generators": generators, "iteration": iteration}


def _restore_loader(loader: Any, saved: dict[str, Any]) -> None:
    for generator, state in zip(_generators.of_loader(loader), saved["generators"]):
        _generators.set_state(generator, state)
    if isinstance(saved["iteration"], int):
        loader.set_epoch(saved["iteration"])
