"""Takes and restores the state of a Keras fit: its variables, what its callbacks remember, and its models' files."""

from __future__ import annotations

import collections
import contextlib
import copy
import os
import sys
import weakref
from collections.abc import Iterator, Sequence
from typing import Any, Callable

from . import _model_files
from ._marks import ATOMS, Marker, is_array, is_bystander, is_container, is_of_program
from ._messages import TrainingError
from ._numbers import assign
from ._patches import replaced
from ._tensors import is_torch

# A callback sets these up itself. It turns the sign of `min_delta` when it chooses `monitor_op`.
_SETUP_ATTRIBUTES = ("_model", "params", "monitor_op", "min_delta", "writer", "append_header")
_PATH_ATTRIBUTES = ("filepath", "filename", "log_dir")
_SEED_NAME = "global_seed_generator"

# The optimisers that each model's fits have used. A compiled step shows them only in the first fit.
_used_optimizers: weakref.WeakKeyDictionary[Any, dict[int, Any]] = weakref.WeakKeyDictionary()


class KerasState:
    """Make it when the callbacks have begun the training, before anything is loaded."""

    def __init__(
        self, model: Any, callbacks: Sequence[Any], epoch: Callable[[], int], until_end: contextlib.ExitStack
    ) -> None:
        self._keras = sys.modules["keras"]
        self._model = model
        if any(is_torch(value, "Optimizer") for value in vars(model).values()):
            raise TrainingError("a Keras model with an optimiser of PyTorch is not supported")
        # A callback that is added or removed leaves the names of the others.
        counts: collections.Counter[str] = collections.Counter()
        self._callbacks: dict[str, Any] = {}
        for callback in callbacks:
            kind = type(callback).__name__
            counts[kind] += 1
            self._callbacks[f"{kind} {counts[kind]}"] = callback
        self._marker = Marker([])
        self._first = {key: (id(value), self._marker.mark(value)) for key, value in self._callback_attributes()}
        self._first_numbers = {id(layer): _numbers(layer) for layer in model._flatten_layers()}
        self._optimizers = _used_optimizers.setdefault(model, {})
        self._checked_optimizers = 0
        # The files to which the fit has saved models.
        self.files: list[str] = []
        self._watch_optimizers(until_end)
        for method in ("save", "save_weights"):
            self._watch_files(method, epoch, until_end)

    def trains_other_variables(self) -> bool:
        if len(self._optimizers) == self._checked_optimizers:
            return False
        self._checked_optimizers = len(self._optimizers)
        used = [each for one in self._optimizers.values() for each in (*one.variables, *one._trainable_variables)]
        saved = self._variables()
        # With TensorFlow, an optimiser may hold the back end's variable instead of Keras' own.
        return not {id(each) for one in saved for each in (one, one._value)}.issuperset(map(id, used))

    def fits(self, saved: dict[str, Any]) -> bool:
        return [tuple(each.shape) for each in self._variables()] == [each.shape for each in saved["variables"]]

    def capture(self) -> dict[str, Any]:
        self._sync()
        seed = sys.modules["keras.src.backend.common.global_state"].get_global_attribute(_SEED_NAME)
        layers = self._model._flatten_layers()
        return {
            "variables": [self._keras.ops.convert_to_numpy(each) for each in self._variables()],
            "seed": None if seed is None else seed.state.numpy(),
            "layers": [{**self._changed_numbers(layer), "trainable": layer.trainable} for layer in layers],
            "callbacks": dict(self._changed_attributes()),
        }

    def restore(self, saved: dict[str, Any]) -> None:
        if not self.fits(saved):
            raise TrainingError("the model, its optimiser or its metrics have other variables")
        self._sync()
        for variable, value in zip(self._variables(), saved["variables"]):
            variable.assign(value)
        if saved["seed"] is not None:
            getattr(sys.modules["keras.src.random.seed_generator"], _SEED_NAME)().state.assign(saved["seed"])
        for layer, numbers in zip(self._model._flatten_layers(), saved["layers"]):
            for name, value in numbers.items():
                if getattr(layer, name, None) != value:
                    setattr(layer, name, value)
        for (owner, name), value in copy.deepcopy(saved["callbacks"]).items():
            if owner in self._callbacks:
                assign(self._callbacks[owner], name, value)
        for callback in self._callbacks.values():
            if isinstance(callback, self._keras.callbacks.CSVLogger) and callback.keys is not None:
                callback.append_header = False

    def hand_to_loop(self) -> None:
        if self._keras.backend.backend() == "jax":
            names = [f"{kind}_variables" for kind in ("trainable", "non_trainable", "optimizer", "metrics")]
            self._model._jax_state = dict(zip(names, self._model._get_jax_state(**dict.fromkeys(names, True))))

    def _sync(self) -> None:
        """During an epoch, JAX's loop holds the values instead of the variables."""
        if self._keras.backend.backend() == "jax":
            self._model.jax_state_sync()

    def _variables(self) -> list[Any]:
        model = self._model
        found = [*model.variables, *model.metrics_variables]
        for holder in (model, *self._callbacks.values()):
            for _, value in sorted(vars(holder).items()):
                if self._has_variables(value):
                    found += getattr(value, "variables", [value])
        return list({id(each): each for each in found}.values())

    def _has_variables(self, value: object) -> bool:
        return isinstance(value, (self._keras.Layer, self._keras.Optimizer, self._keras.Metric, self._keras.Variable))

    def _changed_numbers(self, layer: Any) -> dict[str, Any]:
        now = _numbers(layer)
        return dict(now.items() - self._first_numbers.get(id(layer), now).items())

    def _callback_attributes(self) -> Iterator[tuple[tuple[str, str], Any]]:
        for owner, callback in self._callbacks.items():
            for name, value in vars(callback).items():
                if name not in _SETUP_ATTRIBUTES and not self._has_variables(value):
                    yield (owner, name), value

    def _changed_attributes(self) -> Iterator[tuple[tuple[str, str], Any]]:
        for key, value in self._callback_attributes():
            first_id, first_mark = self._first.get(key, (0, None))
            mark = self._marker.mark(value)
            if mark is not None and mark == first_mark:
                continue
            if self._is_data(value):
                yield key, value
                continue
            kind: Any = type(self._callbacks[key[0]])
            has_changed = mark is not None or id(value) != first_id
            if has_changed and is_of_program(kind) and not is_bystander(value):
                raise TrainingError(f"the callback {kind.__name__} changes {key[1]}, which cannot be saved")

    def _is_data(self, value: Any) -> bool:
        if is_container(value):
            return all(map(self._is_data, value.items() if isinstance(value, dict) else value))
        is_tensor = self._keras.ops.is_tensor(value) and not hasattr(value, "assign")
        return type(value) in ATOMS or is_array(value) or is_tensor

    def checkpoint_files(self) -> list[str]:
        """Their names may hold an epoch's number by chance, so they are not left to `with_written`."""
        checkpoints = [
            each for each in self._callbacks.values() if isinstance(each, self._keras.callbacks.ModelCheckpoint)
        ]
        return [each.filepath for each in checkpoints if "{" not in each.filepath]

    def paths(self) -> dict[str, str]:
        """Returns the files and folders that the callbacks write to."""
        found = [(key, value) for key, value in self._callback_attributes() if key[1] in _PATH_ATTRIBUTES]
        paths = {f"callback {owner} {name}": value for (owner, name), value in found if isinstance(value, str)}
        return {key: os.path.dirname(path) if "{" in path else path for key, path in paths.items()}

    def _watch_optimizers(self, until_end: contextlib.ExitStack) -> None:
        base = sys.modules["keras.src.optimizers.base_optimizer"].BaseOptimizer
        apply = base.apply

        def noting_apply(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            self._optimizers[id(optimizer)] = optimizer
            return apply(optimizer, *args, **kwargs)

        # An optimiser of an earlier `compile` is no longer used.
        if id(getattr(self._model.optimizer, "inner_optimizer", self._model.optimizer)) not in self._optimizers:
            self._optimizers.clear()
        until_end.enter_context(replaced(base, "apply", noting_apply))

    def _watch_files(self, method: str, epoch: Callable[[], int], until_end: contextlib.ExitStack) -> None:
        save = getattr(self._keras.Model, method)

        def noting_save(model: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
            self.files = _model_files.with_written(self.files, filepath, epoch())
            return save(model, filepath, *args, **kwargs)

        until_end.enter_context(replaced(self._keras.Model, method, noting_save))


def _numbers(layer: Any) -> dict[str, Any]:
    return {name: value for name, value in vars(layer).items() if name[0] != "_" and type(value) in (bool, int, float)}
