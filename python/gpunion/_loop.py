"""One fit of a plain loop.

A save happens inside an epoch, before a batch. A later attempt runs the top of that epoch again, so the objects are
loaded twice: before the epoch, for the code at its top, and again when the loop over the batches begins. Only then is
the data known. If it is not the data of the save, the objects get their first state back and the epochs start over.
The loop's own variables are loaded with the objects.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Callable, NamedTuple

from . import _continuation, _counters, _digest, _files, _fit, _generators, _place, _stack
from ._checkpoint import Checkpoint, State
from ._fit import Fit
from ._loading import Loading
from ._messages import TrainingError, explain, guard, say_once
from ._objects import Objects
from ._optimizers import OptimizerWatch
from ._place import Place
from ._variables import Saved, Variables

KIND = "loop"
_END = object()
_ALL_VARIABLES = "the loop's variables"
_REMEDY = (
    "the result may differ from that of an undisturbed run, unless you pass such values to gpunion.resume, in a dict"
    " or as objects with state_dict() and load_state_dict()"
)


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
        made: list[Objects] = []

        def describe() -> dict[str, object]:
            made.append(Objects([value for value in values if not _generators.is_generator(value)]))
            return {
                _continuation.OBJECTS: made[0].describe(),
                _continuation.EPOCHS: epochs,
                "the data": None if only_loader is None else describe_data(only_loader),
            }

        fit = _fit.begin(KIND, describe, epochs=epochs)
        if fit is None:
            return None
        return Loop(fit, values, made[0], epochs)

    def __init__(self, fit: Fit, values: Sequence[object], objects: Objects, epochs: range) -> None:
        self._fit = fit
        values = [*values, *objects.parts_of_engines()]
        self._watch = OptimizerWatch(values) if fit.rank == 0 else None
        self._objects = objects
        self._generators = [value for value in values if _generators.is_generator(value)]
        self._variables: Variables | None = None
        with guard("follow the loop's variables"):
            self._variables = Variables(values, will_load=fit.checkpoint is not None)
            self._generators += self._variables.generators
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
        self._loading: Loading | None = None
        self._first_variables = Saved()
        # The names of what is not as it was at the save.
        self._missing: list[str] = []
        self._first_loaders: list[tuple[Any, dict[str, Any]]] = []
        self._starts_over = False

    def epochs(self) -> Iterator[int]:
        self._load()
        # An epoch without batches, as in training on the full data, is one step.
        is_step = self._fit.checkpoint is not None and self._step > 0 and self._saved is None
        while self._index < len(self._epochs):
            if is_step:
                self._boundary(None)
            with guard("note the state of the random number generators"):
                self._top = _generators.capture(self._generators)
            self._passes = 0
            # An epoch that is one step must not pay for a look at the variables.
            self._follow(lambda variables: variables.begin_epoch(may_have_batches=not self._has_only_steps()))
            step_before = self._step
            yield self._epochs[self._index]
            if self._saved is not None:
                assert self._loading is not None
                self._loading.give_up("the epoch did not reach the loop over the batches in which it was saved")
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
        self._follow(Variables.begin_pass)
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
            self._follow(Variables.end_pass)

    def finish(self) -> None:
        self._fit.finish(self._step, functools.partial(self._state, None, finished=True))

    def abandon(self, reason: str) -> None:
        self._fit.abandon(reason)

    def close(self) -> None:
        self._fit.close(is_wanted=_stack.is_leaving_loop())
        if self._watch is not None:
            self._watch.close()

    def _has_only_steps(self) -> bool:
        return self._step > 0 and not self._places and self._saved is None

    def _follow(self, action: Callable[[Variables], object]) -> None:
        """After a failure here the training is saved without its variables."""
        if self._variables is not None:
            try:
                action(self._variables)
            except Exception as error:  # noqa: BLE001
                self._variables = None
                say_once(f"cannot follow the loop's variables: {explain(error)}")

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
            self._first_loaders.append((loader, capture_loader(loader)))
        if _place.has_persistent_workers(loader) and (self._saved is None or self._saved["pass"] != number):
            start_workers(loader, self._generators)
        restore_loader(loader, saved)

    def _iterate(self, current: _Pass, iterator: Iterator[Any]) -> Iterator[Any]:
        """No boundary comes after the last batch: the code below the loop may need the variables that a batch sets."""
        place = current.place
        length = _digest.length(place.loader) or 0
        fetch_next = functools.partial(next, iterator, _END)
        if self._watch is not None:
            self._watch.begin_pass(current.accumulate)
        while True:
            begins_step = place.fetched % current.accumulate == 0
            if begins_step and not current.ahead and place.fetched < length:
                self._boundary(current)
            batch = place.fetch(fetch_next)
            if batch is _END:
                if current.ahead:
                    # A rank whose stream is longer must learn of this end before this one waits for it in DDP's `Join`.
                    self._fit.gather(None)
                return
            if begins_step:
                if current.ahead:
                    self._boundary(current, may_be_uneven=True)
                self._step += 1
            yield batch
            self._follow(Variables.end_step)
            if self._watch is not None:
                self._watch.note_batch()

    def _boundary(self, current: _Pass | None, *, may_be_uneven: bool = False) -> None:
        if not self._objects.is_within_step():
            self._fit.boundary(self._step, functools.partial(self._state, current), may_be_uneven=may_be_uneven)

    def _state(self, current: _Pass | None, *, finished: bool = False) -> State:
        now = _generators.capture(self._generators)
        try:
            # An epoch may end with gradients that belong to the next one's first step.
            has_gradients = current is not None and current.accumulate > 1
            files = self._objects.capture(gradients=has_gradients, shared=self._fit.size > 1)
            _generators.restore(now, self._generators)
            others = {number: capture_loader(place.loader) for number, place in self._places.items()}
            saved = {"index": self._index, "top": now, "pass": None, "loaders": {**self._saved_loaders, **others}}
            saved["epochs left"] = len(self._epochs) - self._index
            self._follow(lambda variables: saved.update(variables=self._capture(variables, finished)))
            if not finished:
                with guard("read the count of enumerate"):
                    saved["counters"] = _counters.capture()
            if current is not None:
                saved["top"] = self._top
                saved["pass"] = current.number
                saved["place"] = current.place.state(ahead=current.ahead)
                saved["data"] = [*describe_data(current.place.loader, in_save=True), current.accumulate]
            variables = saved.get("variables")
            is_partial = not isinstance(variables, Saved) or bool(variables.at_risk())
            return State({**files, self._fit.own_name(KIND): {**saved, "files": list(files)}}, is_partial=is_partial)
        finally:
            _generators.restore(now, self._generators)

    def _capture(self, variables: Variables, finished: bool) -> Saved:
        saved = variables.capture([place.loader for place in self._places.values()], finished=finished)
        if saved.at_risk() and not finished and self._fit.rank == 0:
            say_once(f"the loop may change {', '.join(saved.at_risk())}, which cannot be saved; {_REMEDY}")
        return saved

    def _restore_variables(self, saved: dict[str, Any], *, at_top: bool = False) -> list[str]:
        """Returns the names of those that are not back. A save of an older version holds none."""
        missing = [[_ALL_VARIABLES]]
        if "variables" in saved:
            self._follow(lambda variables: missing.append(variables.restore(saved["variables"], at_top=at_top)))
        return missing[-1]

    def _advance_counters(self, count: int) -> None:
        with guard("advance enumerate"):
            self._missing += _counters.advance(count)

    def _report_resumption(self, saved: dict[str, Any]) -> None:
        self._missing += self._restore_variables(saved)
        if "counters" in saved:
            with guard("advance enumerate"):
                self._missing += _counters.restore(saved["counters"])
        self._end_loading()
        self._fit.resumed(sorted(set(self._missing).union(*self._fit.gather(self._missing))), _REMEDY)

    def _end_loading(self) -> None:
        if self._loading is not None:
            self._loading.close()
        self._first_variables = Saved()
        self._follow(Variables.end_loading)

    def _load(self) -> None:
        checkpoint = self._fit.checkpoint
        if checkpoint is None:
            return
        loading = self._loading = Loading(self._fit)
        saved: dict[str, Any] = {}

        def prepare() -> None:
            saved.update(_files.unmapped(checkpoint.read_own(KIND)))
            self._follow(take_snapshot)

        def take_snapshot(variables: Variables) -> None:
            self._first_variables = variables.snapshot(saved.get("variables", Saved()))

        def load() -> None:
            self._objects.load(loading.checkpoint, saved["files"])
            _generators.restore(saved["top"], self._generators)

        if not loading.attempt(prepare, only_reads=True):
            self._roll_back()
            return
        index = len(self._epochs) - saved["epochs left"] if "epochs left" in saved else saved["index"]
        if index < 0 and not checkpoint.finished:
            self._fit.start_over(f"the program's own checkpoint is newer than the one of step {checkpoint.step}")
            self._end_loading()
            return
        loading.keep_first_state(self._first_state)
        if not loading.attempt(load):
            self._roll_back()
            return
        self._step = checkpoint.step
        self._index = len(self._epochs) if checkpoint.finished else index
        self._saved_loaders = saved["loaders"]
        self._advance_counters(0 if checkpoint.finished else index)
        if saved["pass"] is None:
            self._report_resumption(saved)
        else:
            self._restore_variables(saved, at_top=True)
            self._saved = saved

    def _return_to_place(self, current: _Pass) -> Iterator[Any]:
        """Loads the objects again and returns the loader's iterator at the saved place, or sets `_starts_over`."""
        saved = self._saved
        loading = self._loading
        assert saved is not None and loading is not None
        self._saved = None
        loader = current.place.loader
        iterators: list[Iterator[Any]] = []

        def load() -> None:
            self._objects.load(loading.checkpoint, saved["files"])
            self._restore_variables(saved)
            data = [*describe_data(loader), current.accumulate]
            if not all(map(_is_same_data, saved["data"], data)):
                raise TrainingError("it was saved with other data")

        def replay() -> None:
            skipping = functools.partial(_place.skipping_loader, loader)
            iterators.append(current.place.replay(saved["place"], skipping=skipping))

        if not (loading.attempt(load) and loading.attempt(replay)):
            self._starts_over = True
            return iter(())
        # The variables are restored once more, because reading the data again may have changed them.
        self._report_resumption(saved)
        return iterators[0]

    def _first_state(self) -> dict[str, Any]:
        files = self._objects.capture(gradients=True, shared=False)
        return {**files, KIND: (list(files), _generators.capture(self._generators))}

    def _load_first_state(self, first_state: Checkpoint) -> None:
        names, generators = first_state.read(KIND)
        self._objects.forget_numbers()
        self._objects.load(first_state, names)
        _generators.restore(generators, self._generators)
        self._follow(lambda variables: variables.restore(self._first_variables))
        for loader, first in self._first_loaders:
            restore_loader(loader, first)

    def _roll_back(self) -> None:
        assert self._loading is not None
        self._loading.undo(self._load_first_state)
        self._end_loading()
        # An `enumerate` around the epochs has counted the one that is undone.
        self._advance_counters(-self._index - 1 if self._starts_over else 0)
        self._missing = []
        self._saved = None
        self._saved_loaders = {}
        self._starts_over = False
        self._index = 0
        self._step = 0


def describe_data(loader: Any, *, in_save: bool = False) -> list[object]:
    """Returns properties of the data. Those that are not known are `None`."""
    return [_digest.length(loader), *_digest.data(getattr(loader, "dataset", loader), in_save=in_save)]


def _is_same_data(saved: object, present: object) -> bool:
    if saved is None or _digest.digest(saved) == _digest.digest(present):
        return True
    return _digest.fingerprint(saved).matches(_digest.fingerprint(present))


def capture_loader(loader: object) -> dict[str, Any]:
    """Returns what a loader carries from one epoch to the next: its generators, and Accelerate's count of epochs."""
    generators = [_generators.get_state(generator) for generator in _generators.of_loader(loader)]
    iteration = getattr(loader, "iteration", None) if hasattr(loader, "set_epoch") else None
    return {"generators": generators, "iteration": iteration}


def start_workers(loader: Any, generators: Sequence[Any] = ()) -> None:
    """Only a loader's first iterator draws a seed for persistent workers, and an earlier attempt drew it."""
    with _generators.preserved(generators):
        next(iter(loader), None)


def restore_loader(loader: Any, saved: dict[str, Any]) -> None:
    for generator, state in zip(_generators.of_loader(loader), saved["generators"]):
        _generators.set_state(generator, state)
    if isinstance(saved["iteration"], int):
        loader.set_epoch(saved["iteration"])
