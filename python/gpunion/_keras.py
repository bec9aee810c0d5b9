"""Attaches to `fit` of Keras 3, with any of its back ends.

A later attempt lets Keras go through the data of the earlier epochs without training, which repeats its shuffling. The
state is loaded twice: for the callbacks at the start of the interrupted epoch, and again before the next batch.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import itertools
import os
import sys
from collections.abc import Iterator
from types import FrameType, ModuleType
from typing import Any, Callable

from . import _digest, _files, _fit, _generators, _identity, _model_files, _ranks, _stack, _versions
from ._checkpoint import State
from ._keras_state import KerasState
from ._loading import Loading
from ._messages import TrainingError, explain, guard, say, say_once
from ._patches import replaced

TESTED_VERSIONS = ("3.8", "3.16")

_KIND = "keras"
_SETTINGS = ("epochs", "initial_epoch", "steps_per_epoch", "shuffle", "class_weight")


def attach(module: ModuleType) -> None:
    model_class = module.Model
    fit = model_class.fit
    calls: list[object] = []

    @functools.wraps(fit)
    def saving_fit(model: Any, *args: Any, **kwargs: Any) -> Any:
        if calls:
            say_once("a training that runs during another in the same process is not saved by itself")
            return fit(model, *args, **kwargs)
        with contextlib.ExitStack() as until_end:
            calls.append(model)
            until_end.callback(calls.clear)
            with guard("attach to Keras"):
                _Training(model, until_end)
            return fit(model, *args, **kwargs)

    model_class.fit = saving_fit


class _Training:
    """Follows one call of `fit` through its list of callbacks."""

    def __init__(self, model: Any, until_end: contextlib.ExitStack) -> None:
        self._keras = sys.modules["keras"]
        self._model = model
        self._until_end = until_end
        self._fit: _fit.Fit | None = None
        self._step = 0
        self._epoch = 0
        self._epoch_generators: dict[str, Any] = {}
        # What was loaded, until the loop is back at its place.
        self._saved: dict[str, Any] | None = None
        self._follow("on_train_begin", self._on_train_begin)
        self._follow("on_epoch_begin", self._on_epoch_begin)
        self._follow("on_train_batch_begin", self._on_batch_begin)
        self._follow("on_train_end", self._on_train_end)

    def _follow(self, name: str, hook: Callable[..., None]) -> None:
        """`hook` gets a function that calls Keras' callbacks, and their arguments."""
        list_class = self._keras.callbacks.CallbackList
        original = getattr(list_class, name)

        def following(callbacks: Any, *args: Any, **kwargs: Any) -> None:
            call = functools.partial(original, callbacks)
            caller = sys._getframe(1)
            if caller.f_code.co_name == "fit" and name == "on_train_begin" and caller.f_locals["self"] is self._model:
                self._frame: FrameType = caller
                self._callbacks = callbacks
                hook(call, *args, **kwargs)
            elif self._fit is not None and callbacks is self._callbacks:
                hook(call, *args, **kwargs)
            else:
                call(*args, **kwargs)

        self._until_end.enter_context(replaced(list_class, name, following))

    def _on_train_begin(self, call: Callable[..., None], logs: object = None) -> None:
        call(logs)
        arguments = dict(self._frame.f_locals)
        try:
            self._check_support(arguments)
            self._batches = arguments["epoch_iterator"]
            self._first_epoch = self._model._initial_epoch or arguments["initial_epoch"]
            self._own_generators = _generators.of_loader(arguments["x"])
            self._state = KerasState(self._model, self._callbacks.callbacks, lambda: self._epoch, self._until_end)
        except Exception as error:  # noqa: BLE001
            _fit.decline(_KIND, explain(error))
            return
        fit = self._fit = _fit.begin(_KIND, lambda: self._describe(arguments))
        if fit is not None:
            self._until_end.callback(fit.close)
            fit.follow_names(self._state.paths())
            if fit.checkpoint is not None:
                self._resume(fit, arguments["epochs"])

    def _check_support(self, arguments: dict[str, Any]) -> None:
        missing = _versions.missing_names(arguments.get("epoch_iterator"), ["_enumerate_iterator"])
        verdict = _versions.judge("Keras", self._keras.__version__, TESTED_VERSIONS, missing)
        if not verdict.attach:
            raise TrainingError(verdict.remark)
        replicas = getattr(getattr(self._model, "distribute_strategy", None), "num_replicas_in_sync", 1)
        is_distributed = self._keras.distribution.distribution() is not None or "TF_CONFIG" in os.environ
        if is_distributed or replicas > 1 or _ranks.world()[1] > 1:
            raise TrainingError("Keras on several devices is not supported")
        if self._model.steps_per_execution != 1:
            raise TrainingError("steps_per_execution above 1 is not supported")
        if verdict.remark:
            say_once(verdict.remark)

    def _describe(self, arguments: dict[str, Any]) -> dict[str, object]:
        model = self._model
        settings = model.optimizer.get_config() if model.optimizer is not None else {}
        data = self._keras.tree.flatten([arguments[name] for name in ("x", "y", "sample_weight")])
        return {
            "the model": [[type(layer).__name__ for layer in model.layers], [list(v.shape) for v in model.weights]],
            "the optimiser": [type(model.optimizer).__name__, {**settings, "name": None}],
            "the loss": getattr(model, "loss", None),
            "the data": [self._batches.num_batches, *map(_describe_data, data)],
            _identity.BATCH_SIZE: arguments["batch_size"],
            **{f"the argument {name}": arguments[name] for name in _SETTINGS},
        }

    def _resume(self, fit: _fit.Fit, epochs: int) -> None:
        loading = self._loading = Loading(fit)
        checkpoint = loading.checkpoint
        if checkpoint.step == 0:
            fit.start_over("")
            return
        saved: dict[str, Any] = {}
        if not loading.attempt(lambda: saved.update(_files.unmapped(checkpoint.read_own(_KIND))), only_reads=True):
            return
        self._saved = saved
        self._step = checkpoint.step
        self._epoch = saved["epoch"]
        self._first_epoch = saved["first epoch"]
        loading.attempt(lambda: self._find_place(saved, checkpoint.finished))
        loading.attempt(lambda: self._state.restore(saved["state"]))
        loading.attempt(lambda: self._state.files.extend(_model_files.restore(fit, saved["files"])))
        first = epochs if checkpoint.finished else saved["epoch"]
        self._until_end.enter_context(replaced(self._model, "_initial_epoch", first))

    def _find_place(self, saved: dict[str, Any], is_finished: bool) -> None:
        batches = self._batches
        is_built = self._state.fits(saved["state"])

        def read(data: Iterator[Any]) -> None:
            nonlocal is_built
            if is_built:
                next(data)
            else:
                # TensorFlow makes variables only in the first step, and PyTorch those of further optimisers.
                self._model.train_function([next(data)] if self._keras.backend.backend() == "torch" else data)
                is_built = True

        if not is_finished and _continues_over_epochs(batches) and saved["epoch"] > self._first_epoch:
            say(f"with steps_per_epoch, the data of all {self._step} earlier steps is read again")
        for _ in range(self._first_epoch, saved["epoch"] + is_finished):
            is_read = not batches.num_batches or (_continues_over_epochs(batches) and not is_finished)
            with batches.catch_stop_iteration():
                for *_, data in batches._enumerate_iterator():
                    if is_read or not is_built:
                        read(data)
        if is_finished:
            return
        _generators.restore(saved["epoch generators"], self._own_generators)
        rest = batches._enumerate_iterator()
        for *_, data in itertools.islice(rest, saved["batch"]):
            read(data)

        def enumerate_rest() -> Iterator[Any]:
            del batches._enumerate_iterator
            return rest  # type: ignore[no-any-return]

        batches._enumerate_iterator = enumerate_rest

    def _load_again(self, fit: _fit.Fit, saved: dict[str, Any]) -> None:
        self._saved = None
        self._loading.attempt(lambda: self._state.restore(saved["state"]))
        self._epoch_generators = saved["epoch generators"]
        _generators.restore(saved["generators"], self._own_generators)
        fit.resumed()

    def _on_epoch_begin(self, call: Callable[..., None], epoch: int, logs: object = None) -> None:
        self._epoch = epoch
        call(epoch, logs)
        with guard("note the state of the random number generators"):
            self._epoch_generators = _generators.capture(self._own_generators)

    def _on_batch_begin(self, call: Callable[..., None], batch: int, logs: object = None) -> None:
        assert self._fit is not None
        if self._saved is not None:
            # The data may end here. The loop then takes the epoch's results from what its last step has left.
            _stack.assign_local(self._frame, "logs", self._saved["logs"])
            self._load_again(self._fit, self._saved)
            self._state.hand_to_loop()
        if self._is_saved(self._fit):
            self._fit.boundary(self._step, lambda: self._capture(batch, self._frame.f_locals.get("logs")))
        self._step += 1
        call(batch, logs)

    def _on_train_end(self, call: Callable[..., None], logs: object = None) -> None:
        assert self._fit is not None
        if self._saved is not None:
            logs = self._saved["logs"]
            self._load_again(self._fit, self._saved)
        # Callbacks act on the result when the training ends, and do so again in a later attempt.
        if self._is_saved(self._fit):
            self._fit.finish(self._step, lambda: self._capture(0, logs))
        call(logs=logs)

    def _is_saved(self, fit: _fit.Fit) -> bool:
        if fit.live and self._state.trains_other_variables():
            fit.abandon("it uses an optimiser or trains variables that are no attributes of its model")
        return fit.live

    def _capture(self, batch: int, logs: Any) -> State:
        assert self._fit is not None
        concurrent.futures.wait(self._callbacks._futures)
        files = list(dict.fromkeys([*self._state.files, *self._state.checkpoint_files()]))
        saved = {
            "files": files,
            "first epoch": self._first_epoch,
            "epoch": self._epoch,
            "batch": batch,
            "logs": sys.modules["keras.src.utils.python_utils"].pythonify_logs(logs),
            "epoch generators": self._epoch_generators,
            "generators": _generators.capture(self._own_generators),
            "state": self._state.capture(),
        }
        return State({self._fit.own_name(_KIND): saved, **_model_files.capture(files)})


def _continues_over_epochs(batches: Any) -> bool:
    """Returns whether an epoch goes on in the data where the one before has stopped."""
    return batches.steps_per_epoch not in (None, batches.data_adapter.num_batches)


def _describe_data(data: Any) -> object:
    """Other kinds of data are streams, or may have shuffled themselves."""
    is_indexed = isinstance(data, sys.modules["numpy"].ndarray) or hasattr(data, "dataset")
    return _digest.data(getattr(data, "dataset", data)) if is_indexed else type(data).__name__
