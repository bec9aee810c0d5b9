"""A script's own loop over epochs, which `python -m gpunion` attaches. Each epoch is one step of a plain loop.

The script names no objects, so all that its variables hold are saved. Where a plain loop only warns, this one declines.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from . import _continuation, _fit, _job, _loop, _model_files, _stack
from ._checkpoint import State
from ._marks import Marker
from ._messages import TrainingError, guard
from ._objects import Objects, has_state
from ._optimizers import saved_optimizers
from ._patches import replaced
from ._plain import Repeatable
from ._tensors import is_instance, is_torch
from ._variables import Saved, Variables

# A node that wants the job to leave waits for the end of a shorter epoch. Longer ones are saved without a request.
SHORT_EPOCH_S = 25.0
_SAVING_SHARE_MAX = 0.05
_CONTAINER_ITEMS_MAX = 64
_FILES = "written files"
# Python's audit events whose second argument is a file that gets another's contents.
_COPYING_EVENTS = ("os.rename", "os.link", "shutil.copyfile")


def attached(epochs: range) -> Iterable[int]:
    return Repeatable(functools.partial(_iterate, epochs), epochs)


def _iterate(epochs: range) -> Iterator[int]:
    loop = None
    with guard("attach the loop over the epochs"):
        loop = _EpochLoop.begin_in_script(epochs)
    if loop is None:
        yield from epochs
        return
    try:
        yield from loop.epochs()
    finally:
        loop.close()


class _Loader:
    """Gives what a loader carries from one epoch to the next the methods of other objects."""

    def __init__(self, loader: object) -> None:
        self.state_dict = functools.partial(_loop.capture_loader, loader)
        self.load_state_dict = functools.partial(_loop.restore_loader, loader)


def _find_objects() -> tuple[list[Any], list[Any]]:
    """Returns the objects with a state and the loaders among the script's variables, in the order of their names."""
    found: list[Any] = []
    for _, value in sorted(_stack.Stack().values.items()):
        items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        if len(items) <= _CONTAINER_ITEMS_MAX:
            found += [each.scaler if is_instance(each, "accelerate", "Accelerator") else each for each in items]
    found = list({id(each): each for each in found}.values())
    loaders = [each for each in found if isinstance(each, sys.modules["torch"].utils.data.DataLoader)]
    modules = [each for each in found if is_torch(each, "Module")]
    others = {id(each) for each in loaders} | {id(part) for each in modules for part in list(each.modules())[1:]}
    objects = [each for each in found if id(each) not in others and not isinstance(each, type) and has_state(each)]
    known = {id(parameter) for module in modules for parameter in module.parameters()}
    trained = [each for one in saved_optimizers(objects) for group in one.param_groups for each in group["params"]]
    return [*objects, *{id(each): each for each in trained if id(each) not in known}.values()], loaders


class _EpochLoop(_loop.Loop):
    @staticmethod
    def begin_in_script(epochs: range) -> _EpochLoop | None:
        values, loaders = _find_objects() if "torch" in sys.modules else ([], [])
        if not any(is_torch(each, "Module") or is_torch(each, "Tensor") for each in values):
            _fit.decline(_loop.KIND, "no variable of the script holds a PyTorch model when its loop over epochs begins")
            return None
        values += map(_Loader, loaders)
        objects = Objects(values)

        def describe() -> dict[str, object]:
            data = list(map(_loop.describe_data, loaders))
            return {_continuation.OBJECTS: objects.describe(), _continuation.EPOCHS: epochs, "the data": data}

        fit = _fit.begin(_loop.KIND, describe, epochs=epochs)
        return None if fit is None else _EpochLoop(fit, values, objects, epochs)

    def __init__(self, fit: _fit.Fit, values: Sequence[Any], objects: Objects, epochs: range) -> None:
        super().__init__(fit, values, objects, epochs)
        fit.waits_for_saves = True
        # Its warnings tell the user to pass objects to `resume`.
        if self._watch is not None:
            self._watch.close()
        self._values = values
        self._saved_optimizers = list(saved_optimizers(values))
        self._first_weights = self._mark_weights()
        self._is_checked = False
        self._obstacles: set[str] = set()
        # The files that `torch.save` has written and their copies, and those of them that a save holds.
        self._models: set[str] = set()
        self._written: list[str] = []
        self._own_folders = (os.path.abspath(_job.state_path()), _job.variable("GPUN_TRAINING_DOOR"))
        self._epoch_began = self._saved_at = time.monotonic()
        self._epoch_s = self._save_s = 0.0
        torch = sys.modules["torch"]
        hook = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self._on_optimizer_step)
        fit.until_end.callback(hook.remove)
        fit.until_end.enter_context(replaced(torch, "save", self._noting(torch.save)))
        fit.until_end.enter_context(_watching_copies(self))

    def finish(self) -> None:
        self._check()
        super().finish()

    def note_copy(self, source: Any, target: object) -> None:
        if os.path.abspath(source) in self._models:
            self._note_written(target)

    def _note_written(self, path: Any) -> None:
        is_of_program = isinstance(path, (str, os.PathLike)) and not os.path.abspath(path).startswith(self._own_folders)
        if is_of_program and self._index < len(self._epochs) and self._fit.rank == 0:
            self._models.add(os.path.abspath(path))
            self._written = _model_files.with_written(self._written, path, self._epochs[self._index])

    def _noting(self, save: Any) -> Any:
        @functools.wraps(save)
        def noting_save(obj: object, f: Any, *args: Any, **kwargs: Any) -> Any:
            self._note_written(f if isinstance(f, (str, os.PathLike)) else getattr(f, "name", None))
            return save(obj, f, *args, **kwargs)

        return noting_save

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        if optimizer not in self._saved_optimizers:
            self._obstacles.add(f"an optimiser {type(optimizer).__name__} that was in no variable when the loop began")
        if max(self._epoch_s, time.monotonic() - self._epoch_began) > SHORT_EPOCH_S:
            self._fit.refuse_leave("its loop is saved only between two epochs")

    def _mark_weights(self) -> int | None:
        tensors = [each for one in self._values if is_torch(one, "Module") for each in one.parameters()]
        tensors += [each for each in self._values if is_torch(each, "Tensor")]
        return Marker([]).mark([each for each in tensors if each.requires_grad])

    def _check(self) -> None:
        """Looks at the first epoch's effects, so that the user learns early if the loop cannot be saved."""
        if self._is_checked or self._fit.checkpoint is not None:
            return
        self._is_checked = True
        # A loop that only evaluates or plots has effects that a later attempt must not skip.
        if not any(self._fit.gather(self._mark_weights() != self._first_weights)):
            self._fit.close(is_wanted=True)
            return
        if self._index < len(self._epochs):
            self._follow(lambda variables: self._capture(variables, finished=False))
            if reason := next(filter(None, self._fit.gather(self._why_unsaved())), ""):
                self.abandon(reason)

    def _why_unsaved(self) -> str:
        obstacles = ", ".join(sorted(self._obstacles)) if self._variables is not None else "its variables"
        return obstacles and f"the loop changes what cannot be saved: {obstacles}"

    def _boundary(self, current: Any, *, may_be_uneven: bool = False) -> None:
        now = time.monotonic()
        self._epoch_s = now - self._epoch_began
        self._check()
        super()._boundary(None)
        if any(self._fit.gather(now - self._saved_at > max(SHORT_EPOCH_S, self._save_s / _SAVING_SHARE_MAX))):
            self._fit.save(self._step, functools.partial(self._state, None))
            self._saved_at = time.monotonic()
            self._save_s = self._saved_at - now
        self._epoch_began = time.monotonic()

    def _capture(self, variables: Variables, finished: bool) -> Saved:
        saved = variables.capture([], finished=finished)
        self._obstacles.update(saved.at_risk())
        return saved

    def _state(self, current: Any, *, finished: bool = False) -> State:
        files = super()._state(None, finished=finished).files
        if reason := self._why_unsaved():
            raise TrainingError(reason)
        files[self._fit.own_name(_loop.KIND)][_FILES] = self._written
        return State({**files, **_model_files.capture({path: Path(path) for path in self._written})})

    def _report_resumption(self, saved: dict[str, Any]) -> None:
        loading = self._loading
        assert loading is not None

        def restore() -> None:
            _model_files.restore(loading.checkpoint, {path: Path(path) for path in saved[_FILES]})
            if missing := self._restore_variables(saved):
                raise TrainingError(f"{', '.join(missing)} cannot be restored")

        if not loading.attempt(restore):
            self._roll_back()
            return
        self._written = saved[_FILES]
        self._end_loading()
        self._fit.resumed()


_watching: list[_EpochLoop] = []


@contextlib.contextmanager
def _watching_copies(loop: _EpochLoop) -> Iterator[None]:
    _add_audit_hook()
    _watching.append(loop)
    try:
        yield
    finally:
        _watching.clear()


@functools.lru_cache(maxsize=None)
def _add_audit_hook() -> None:
    sys.addaudithook(_note_copy)


def _note_copy(event: str, arguments: tuple[Any, ...]) -> None:
    """Python calls this for many events. An exception would reach the program."""
    if event in _COPYING_EVENTS and _watching:
        with contextlib.suppress(Exception):
            _watching[0].note_copy(*arguments[:2])
