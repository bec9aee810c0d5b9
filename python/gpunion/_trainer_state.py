"""Writes and loads all that a fit of Hugging Face's Trainer has changed, except its place in the data.

Trainer's own checkpoints do not serve: saving one rotates the user's checkpoints, pushes to the Hub and obeys
`save_only_model`, and it lacks the buffers of a model with adapters and the loss since the last log line.
"""

from __future__ import annotations

import copy
import inspect
import os
import sys
from pathlib import Path
from typing import Any, NamedTuple

from . import _files
from ._fit import Fit
from ._numbers import Numbers

_SHARED_FILE = "trainer.pt"
# Trainer's sums for the loss that it logs and returns. Not every version has all of them.
_LOSS_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen")
# Larger buffers hold quantised weights or masks, which are the same on all ranks.
_OWN_BUFFER_ELEMENTS_MAX = 1 << 20


class Saved(NamedTuple):
    # What all ranks have alike, as rank 0 wrote it.
    shared: dict[str, Any]
    own: dict[str, Any]
    # What the caller of `Contents.write` added.
    progress: dict[str, Any]


def read(fit: Fit, folder: Path) -> Saved:
    own, progress = _files.read(fit.own_file(folder, _SHARED_FILE))
    return Saved(_files.read(folder / _SHARED_FILE), own, progress)


class Contents:
    """Make it before the fit begins, since only the attributes that change afterwards are saved."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        callbacks = [callback for callback in trainer.callback_handler.callbacks if _has_own_state(callback)]
        # The class's name keeps one callback's state from another if an attempt has different callbacks.
        self._callbacks = {(index, type(callback).__name__): callback for index, callback in enumerate(callbacks)}
        self._callback_numbers = {key: Numbers(callback) for key, callback in self._callbacks.items()}
        self._trainer_numbers = Numbers(trainer, _names_of_subclasses(type(trainer)))
        self._model_numbers = Numbers(trainer.model)

    def write(self, fit: Fit, folder: Path, progress: dict[str, Any]) -> None:
        if fit.rank == 0:
            shared = {"model": self._weights(), "parts": _states(self._parts()), "held": _states(self._held_modules())}
            _files.write(folder / _SHARED_FILE, shared)
        _files.write(fit.own_file(folder, _SHARED_FILE), (self._own_state(), progress))

    def copy_of_present(self) -> Saved:
        """Returns the present state, with which a load that has failed halfway can be undone."""
        shared = {"model": _on_cpu(self._weights()), "parts": _on_cpu(_states(self._parts())), "held": {}}
        return Saved(shared, _on_cpu(self._own_state()), {})

    def load(self, saved: Saved) -> None:
        trainer = self._trainer
        for name, part in self._parts().items():
            if name in saved.shared["parts"]:
                part.load_state_dict(saved.shared["parts"][name])
        self._load_model(saved)
        vars(trainer.state).update(copy.deepcopy(saved.own["state"]))
        best = trainer.state.best_model_checkpoint
        if best is not None and not os.path.isdir(best):
            # An attempt that went further, and then crashed, may have rotated it away.
            trainer.state.best_model_checkpoint = None
        vars(trainer).update(saved.own["loss sums"])
        self._trainer_numbers.restore(saved.own["trainer"])

    def load_callbacks(self, saved: Saved) -> None:
        """Loads the callbacks' state. Call it after `on_train_begin`, in which callbacks create theirs."""
        self.restore_callback_numbers(saved.own["callbacks"])
        for key, attributes in saved.own["exported"].items():
            if key in self._callbacks:
                vars(self._callbacks[key]).update(attributes)
        for name, module in self._held_modules().items():
            if name in saved.shared["held"]:
                module.load_state_dict(saved.shared["held"][name])

    def callback_numbers(self) -> dict[Any, Any]:
        return {key: numbers.changed() for key, numbers in self._callback_numbers.items()}

    def restore_callback_numbers(self, saved: dict[Any, Any]) -> None:
        for key, changed in saved.items():
            if key in self._callback_numbers:
                self._callback_numbers[key].restore(changed)

    def _parts(self) -> dict[str, Any]:
        trainer = self._trainer
        # Another kind of GPU may train without a scaler.
        scaler = getattr(trainer.accelerator, "scaler", None)
        parts = {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler, "scaler": scaler}
        return {name: part for name, part in parts.items() if part is not None}

    def _held_modules(self) -> dict[str, Any]:
        """Returns the modules that callbacks keep beside the model, such as an average of its weights."""
        module_class = sys.modules["torch"].nn.Module
        of_model = {id(module) for module in (*self._trainer.model.modules(), self._trainer.model_wrapped)}
        return {
            f"{key} {name}": value
            for key, callback in self._callbacks.items()
            for name, value in vars(callback).items()
            if isinstance(value, module_class) and id(value) not in of_model
        }

    def _weights(self) -> dict[str, Any]:
        """Returns the model's state. Of a model with adapters it leaves out the frozen base, as Trainer does."""
        model = self._trainer.model
        adapters = set(getattr(model, "peft_config", ()))
        if not adapters:
            state: dict[str, Any] = model.state_dict()
            return state
        groups = self._trainer.optimizer.param_groups
        optimized = {id(parameter) for group in groups for parameter in group["params"]}
        return {
            name: parameter.detach()
            for name, parameter in model.named_parameters()
            if parameter.requires_grad or id(parameter) in optimized or adapters.intersection(name.split("."))
        }

    def _own_state(self) -> dict[str, Any]:
        trainer = self._trainer
        model = trainer.model
        return {
            "state": dict(vars(trainer.state)),
            "loss sums": {name: getattr(trainer, name) for name in _LOSS_SUMS if hasattr(trainer, name)},
            "buffers": {name: each for name, each in model.named_buffers() if each.numel() <= _OWN_BUFFER_ELEMENTS_MAX},
            "trainable": {name: parameter.requires_grad for name, parameter in model.named_parameters()},
            "modes": {name: module.training for name, module in model.named_modules()},
            "model": self._model_numbers.changed(),
            "trainer": self._trainer_numbers.changed(),
            "callbacks": self.callback_numbers(),
            "exported": {
                key: callback.state().get("attributes", {})
                for key, callback in self._callbacks.items()
                if _exports_state(callback)
            },
        }

    def _load_model(self, saved: Saved) -> None:
        model = self._trainer.model
        present = dict(model.named_parameters())
        if getattr(model, "peft_config", None):
            # The `load_state_dict` of quantised layers fails without their frozen weights.
            for name, weight in saved.shared["model"].items():
                present[name].detach().copy_(weight)
        else:
            model.load_state_dict(saved.shared["model"])
        self._load_buffers(saved)
        for name, parameter in present.items():
            parameter.requires_grad_(saved.own["trainable"][name])
        for name, module in model.named_modules():
            module.training = saved.own["modes"].get(name, module.training)
        self._model_numbers.restore(saved.own["model"])

    def _load_buffers(self, saved: Saved) -> None:
        for name, buffer in self._trainer.model.named_buffers():
            if name in saved.own["buffers"]:
                # A cache may have grown, so the buffer takes the saved shape too.
                buffer.data = saved.own["buffers"][name].to(buffer.device, buffer.dtype, copy=True)


def _names_of_subclasses(kind: type) -> set[str]:
    """Returns the attributes that a subclass uses and Trainer does not, such as TRL's sums for its metrics."""
    base = sys.modules["transformers.trainer"].Trainer
    return set().union(*map(_names_in_methods, kind.__mro__)) - _names_in_methods(base)


def _names_in_methods(kind: type) -> set[str]:
    methods = [inspect.unwrap(each) for each in vars(kind).values() if inspect.isfunction(each)]
    return {name for method in methods if inspect.isfunction(method) for name in method.__code__.co_names}


def _exports_state(callback: object) -> bool:
    return isinstance(callback, sys.modules["transformers.trainer_callback"].ExportableState)


def _has_own_state(callback: object) -> bool:
    """Progress bars and the clients of trackers belong to one process, and begin anew in each attempt."""
    return _exports_state(callback) or not type(callback).__module__.startswith("transformers.")


def _states(parts: dict[str, Any]) -> dict[str, Any]:
    return {name: part.state_dict() for name, part in parts.items()}


def _on_cpu(value: Any) -> Any:
    """Returns a copy of nested dicts and lists, whose tensors are on the CPU."""
    if isinstance(value, dict):
        # A module's state has its layers' versions in an attribute, which a shallow copy keeps.
        copied = copy.copy(value)
        for key, item in value.items():
            copied[key] = _on_cpu(item)
        return copied
    if isinstance(value, list):
        return [_on_cpu(item) for item in value]
    return value.detach().to("cpu", copy=True) if sys.modules["torch"].is_tensor(value) else value
