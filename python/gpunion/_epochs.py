"""A script's own loop over epochs, which `python -m gpunion` attaches. Each epoch is one step of a plain loop.

The script names no objects, so all that its variables hold are saved. Where a plain loop only warns, this one declines.
"""

from __future__ import annotations

import argparse
import functools
import sys
import threading
import time
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from . import _continuation, _fit, _loop, _model_files, _own_saves, _stack
from ._checkpoint import State
from ._marks import Marker, is_bystander, is_of_program
from ._messages import TrainingError, guard
from ._objects import Objects, has_state
from ._optimizers import saved_optimizers
from ._plain import Repeatable
from ._tensors import is_instance, is_torch
from ._variables import Saved, Variables
from ._written import WrittenFiles

# A node that wants the job to leave waits for the end of a shorter epoch. Longer ones are saved without a request.
SHORT_EPOCH_S = 25.0
_SAVING_SHARE_MAX = 0.05
_CONTAINER_ITEMS_MAX = 64
_HOLDER_DEPTH = 2
_REQUEST_POLL_S = 0.5
_FILES = "written files"
_REMEDY = "gpunion.resume takes objects with state_dict() and load_state_dict()"


def attached(epochs: range, ends_at_break: bool) -> Iterable[int]:
    return Repeatable(functools.partial(_iterate, epochs, ends_at_break), epochs)


def _iterate(epochs: range, ends_at_break: bool) -> Iterator[int]:
    loop = None
    if not _fit.live:
        with guard("attach the loop over the epochs"):
            loop = _EpochLoop.begin_in_script(epochs)
        if loop is None:
            _stack.holders.clear()
    if loop is None:
        yield from epochs
        return
    try:
        yield from loop.epochs()
    except GeneratorExit:
        if ends_at_break and _stack.is_leaving_loop():
            loop.finish()
        raise
    finally:
        loop.close()


class _Loader:
    """Gives what a loader carries from one epoch to the next the methods of other objects."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def state_dict(self) -> dict[str, Any]:
        return {**_loop.capture_loader(self._loader), "has workers": self._loader._iterator is not None}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if saved["has workers"]:
            _loop.start_workers(self._loader)
        _loop.restore_loader(self._loader, saved)


def _find_holders() -> None:
    """Lets the attributes of the script's own objects, such as a trainer or a meter, count as variables."""
    _stack.holders.clear()
    for _ in range(_HOLDER_DEPTH):
        for (scope, name), value in sorted(_stack.Stack().values.items()):
            if _is_holder(value) and id(value) not in map(id, _stack.holders.values()):
                _stack.holders[f"{scope} {name}."] = value


def _is_holder(value: object) -> bool:
    kind: Any = type(value)
    is_own = kind in (argparse.Namespace, types.SimpleNamespace) or is_of_program(kind)
    # A pipeline that draws samples after an epoch sets the time steps of the training's own noise scheduler.
    is_own = is_own or is_instance(value, "diffusers.schedulers.scheduling_utils", "SchedulerMixin")
    # The state of an iterator, a container or a class with slots is not all in `vars`.
    is_plain = is_own and not any(hasattr(kind, name) for name in ("__next__", "__slots__", "__setitem__"))
    return is_plain and hasattr(value, "__dict__") and not has_state(value) and not is_bystander(value)


def _find_objects() -> tuple[list[Any], list[Any]]:
    """Returns the objects with a state and the loaders among the script's variables, in the order of their names."""
    found: list[Any] = []
    for _, value in sorted(_stack.Stack().values.items()):
        items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        if len(items) <= _CONTAINER_ITEMS_MAX:
            found += [each.scaler if is_instance(each, "accelerate", "Accelerator") else each for each in items]
    found = list({id(each): each for each in found}.values())
    # timm and others wrap a loader to move its batches to the GPU.
    wrapped = [getattr(each, "__dict__", {}).get("loader") for each in found if not isinstance(each, type)]
    candidates = {id(each): each for each in (*found, *wrapped)}.values()
    loaders = [each for each in candidates if isinstance(each, sys.modules["torch"].utils.data.DataLoader)]
    modules = [each for each in found if is_torch(each, "Module")]
    others = {id(each) for each in loaders} | {id(part) for each in modules for part in list(each.modules())[1:]}
    objects = [each for each in found if id(each) not in others and not isinstance(each, type) and has_state(each)]
    known = {id(parameter) for module in modules for parameter in module.parameters()}
    trained = [each for one in saved_optimizers(objects) for group in one.param_groups for each in group["params"]]
    return [*objects, *{id(each): each for each in trained if id(each) not in known}.values()], loaders


class _EpochLoop(_loop.Loop):
    @staticmethod
    def begin_in_script(epochs: range) -> _EpochLoop | None:
        _find_holders()
        values, loaders = _find_objects() if "torch" in sys.modules else ([], [])
        if not any(is_torch(each, "Module") or is_torch(each, "Tensor") for each in values):
            _fit.decline(_loop.KIND, "no variable of the script holds a PyTorch model when its loop over epochs begins")
            return None
        values += map(_Loader, loaders)
        objects = Objects(values)

        def describe() -> dict[str, object]:
            data = list(map(_loop.describe_data, loaders))
            return {_continuation.OBJECTS: objects.describe(), _continuation.EPOCHS: epochs, "the data": data}

        own = _own_saves.loaded
        fit = _fit.begin(_loop.KIND, describe, 0 if own is None else own.step or 0, epochs)
        return None if fit is None else _EpochLoop(fit, values, objects, epochs)

    def __init__(self, fit: _fit.Fit, values: Sequence[Any], objects: Objects, epochs: range) -> None:
        own, _own_saves.loaded = _own_saves.loaded, None
        if own is not None and fit.checkpoint is not None and own.is_newer_than(fit.checkpoint.manifest):
            fit.start_over("")
        super().__init__(fit, values, objects, epochs)
        self._step = fit.own_step
        _own_saves.loop = self
        fit.until_end.callback(setattr, _own_saves, "loop", None)
        fit.until_end.callback(_stack.holders.clear)
        fit.waits_for_saves = True
        fit.follow_names({})
        # Its warnings tell the user to pass objects to `resume`.
        if self._watch is not None:
            self._watch.close()
        self._values = values
        self._saved_optimizers = list(saved_optimizers(values))
        self._first_weights = self._mark_weights()
        self._is_checked = False
        self._obstacles: set[str] = set()
        self._written = WrittenFiles(lambda: epochs[self._index])
        self._epoch_began = self._saved_at = time.monotonic()
        self._epoch_s = self._save_s = 0.0
        if own is not None:
            # The rest of the interrupted epoch may be short, although the epoch is long.
            self._saved_at -= SHORT_EPOCH_S
        hook = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self._on_optimizer_step)
        fit.until_end.callback(hook.remove)
        fit.until_end.enter_context(self._written.watching())
        # The thread may use the fit only while an epoch runs.
        self._is_in_epoch = False
        self._lock = threading.Lock()
        threading.Thread(target=self._answer_in_long_epochs, name="gpunion-requests", daemon=True).start()

    def epochs(self) -> Iterator[int]:
        for epoch in super().epochs():
            self._epoch_began = time.monotonic()
            self._is_in_epoch = True
            try:
                yield epoch
            finally:
                with self._lock:
                    self._is_in_epoch = False

    def finished_epochs(self) -> int:
        return self._step

    def finish(self) -> None:
        self._check()
        super().finish()

    def _answer_in_long_epochs(self) -> None:
        while self._fit.live:
            time.sleep(_REQUEST_POLL_S)
            with self._lock:
                if self._is_in_epoch and max(self._epoch_s, time.monotonic() - self._epoch_began) > SHORT_EPOCH_S:
                    self._fit.refuse_leave("it was asked for inside a long epoch, and is possible only between two")

    def _on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        if optimizer not in self._saved_optimizers:
            self._obstacles.add(f"an optimiser {type(optimizer).__name__} that was in no variable when the loop began")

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
        return obstacles and f"the loop changes what cannot be saved: {obstacles}; {_REMEDY}"

    def _boundary(self, current: Any, *, may_be_uneven: bool = False) -> None:
        now = time.monotonic()
        self._epoch_s = now - self._epoch_began
        self._check()
        super()._boundary(None)
        if any(self._fit.gather(now - self._saved_at > max(SHORT_EPOCH_S, self._save_s / _SAVING_SHARE_MAX))):
            self._fit.save(self._step, functools.partial(self._state, None))
            self._saved_at = time.monotonic()
            self._save_s = self._saved_at - now

    def _capture(self, variables: Variables, finished: bool) -> Saved:
        saved = variables.capture([], finished=finished)
        self._obstacles.update(saved.at_risk())
        return saved

    def _state(self, current: Any, *, finished: bool = False) -> State:
        files = super()._state(None, finished=finished).files
        if reason := self._why_unsaved():
            raise TrainingError(reason)
        written = [self._written.models, self._written.small_others()] if self._fit.rank == 0 else [[], []]
        files[self._fit.own_name(_loop.KIND)][_FILES] = written
        return State({**files, **_model_files.capture([*written[0], *written[1]])})

    def _report_resumption(self, saved: dict[str, Any]) -> None:
        loading = self._loading
        assert loading is not None

        def restore() -> None:
            models, others = saved[_FILES]
            self._written.models = _model_files.restore(self._fit, models)
            self._written.others = _model_files.restore(self._fit, others, may_be_shared=True)
            if missing := self._restore_variables(saved):
                raise TrainingError(f"{', '.join(missing)} cannot be restored")

        if not loading.attempt(restore):
            self._roll_back()
            return
        self._end_loading()
        self._fit.resumed()
