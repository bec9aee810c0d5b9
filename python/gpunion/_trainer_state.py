"""Writes and loads all that a fit of Hugging Face's Trainer has changed, except its place in the data.

Trainer's own checkpoints do not serve: saving one rotates the user's checkpoints, pushes to the Hub and obeys
`save_only_model`, and it lacks the buffers of a model with adapters and the loss since the last log line.
"""

from __future__ import annotations

import copy
import inspect
import math
import os
import sys
from typing import Any, NamedTuple

from . import _deepspeed, _files, _shards, _weights
from ._checkpoint import SHARDS_FILE, Checkpoint
from ._fit import Fit
from ._numbers import Numbers
from ._tensors import is_dense

_FILE = "trainer.pt"
# Trainer's sums for the loss that it logs and returns. Not every version has all of them.
_LOSS_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen")
# By this attribute TRL knows which weights its vLLM has, and each attempt starts a new one.
_OF_THE_PROCESS = {"_last_loaded_step"}
# Larger buffers hold quantised weights or masks, which are the same on all ranks.
_OWN_BUFFER_ELEMENTS_MAX = 1 << 20
_SAMPLES = 32


class Saved(NamedTuple):
    checkpoint: Checkpoint
    own: dict[str, Any]
    # What the caller of `Contents.files` added.
    progress: dict[str, Any]


def read(checkpoint: Checkpoint) -> Saved:
    """Reads the small parts of a save. The large ones are mapped only while they are loaded."""
    return Saved(checkpoint, *_files.unmapped(checkpoint.read_own(_FILE)[:2]))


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
        self._engine = trainer.model_wrapped if _deepspeed.is_engine(trainer.model_wrapped) else None
        if self._engine is not None:
            _deepspeed.check(self._engine)
        self._optimizers = [trainer.optimizer] if self._engine is None else []

    def files(self, fit: Fit, progress: dict[str, Any], *, writes_shared: bool) -> dict[str, Any]:
        model = self._trainer.model
        held = self._held_modules()
        _weights.reshard(model)
        trained: dict[str, Any] = {"outside": _weights.capture_outside([model], self._optimizers)}
        if self._engine is not None:
            trained["engine"] = _deepspeed.capture(self._engine)
        files: dict[str, Any] = {fit.own_name(_FILE): (self._own_state(), progress, trained)}
        modules = [model, *held.values()]
        is_sharded = any(map(_weights.is_sharded, modules)) or any(map(_weights.is_optimizer_sharded, self._optimizers))
        if is_sharded or writes_shared:
            parts = {name: part.state_dict() for name, part in self._parts().items()}
            parts.update(("optimizer", _weights.capture_optimizer(each)) for each in self._optimizers)
            states = {name: _weights.capture_module(module) for name, module in held.items()}
            name = fit.own_name(SHARDS_FILE) if is_sharded else _FILE
            files[name] = {"model": self._weights(), "parts": parts, "held": states}
        return dict(_weights.for_file(files, modules))

    def can_change_ranks(self) -> bool:
        return self._engine is None and _weights.can_change_ranks(self._trainer.model, self._optimizers)

    def load(self, saved: Saved) -> list[str]:
        """Returns what is not back."""
        trainer = self._trainer
        shared = saved.checkpoint.read_shared(_FILE)
        # A save of an older version lacks this part.
        trained = dict(*saved.checkpoint.read_own(_FILE)[2:])
        self._load_model(shared["model"], saved)
        for optimizer in self._optimizers:
            _weights.restore_optimizer(optimizer, shared["parts"]["optimizer"])
        if self._engine is not None:
            _deepspeed.restore(self._engine, trained["engine"])
        for name, part in self._parts().items():
            if name == "scheduler" and name in shared["parts"]:
                _weights.restore_scheduler(part, shared["parts"][name])
            elif name in shared["parts"]:
                part.load_state_dict(_files.unmapped(shared["parts"][name]))
        roles = {name: getattr(trainer, name)() for name in ("is_world_process_zero", "is_local_process_zero")}
        vars(trainer.state).update(copy.deepcopy(saved.own["state"]), **roles)
        best = trainer.state.best_model_checkpoint
        if best is not None and not os.path.isdir(best):
            # An attempt that went further, and then crashed, may have rotated it away.
            trainer.state.best_model_checkpoint = None
        vars(trainer).update(saved.own["loss sums"])
        self._trainer_numbers.restore(saved.own["trainer"])
        missing = _weights.restore_outside([trainer.model], self._optimizers, trained.get("outside"))
        return missing if self._has_saved_base(saved) else [*missing, "its base model, which has changed"]

    def _has_saved_base(self, saved: Saved) -> bool:
        if saved.checkpoint.is_resized and _FILE not in saved.checkpoint.paths:
            return True
        present = self._sample_of_base()
        earlier = saved.own.get("base", {})
        pairs = [pair for name, values in earlier.items() for pair in zip(values, present.get(name, ()))]
        # Another GPU may hold the base in another data type.
        return all(math.isclose(*pair, rel_tol=0.02, abs_tol=1e-4) for pair in pairs)

    def _sample_of_base(self) -> dict[str, list[float]]:
        """Returns some values of the frozen weights that are not saved."""
        model = self._trainer.model
        if not getattr(model, "peft_config", None):
            return {}
        frozen = _weights.held_parameters(model, lambda _, each: not (each.requires_grad or _is_quantized(each)))
        names = list(frozen)[:: len(frozen) // _SAMPLES + 1]
        return {name: _shards.local(frozen[name]).reshape(-1)[:_SAMPLES].tolist() for name in names}

    def load_callbacks(self, saved: Saved) -> None:
        """Loads the callbacks' state. Call it after `on_train_begin`, in which callbacks create theirs."""
        self.restore_callback_numbers(saved.own["callbacks"])
        for key, attributes in saved.own["exported"].items():
            if key in self._callbacks:
                vars(self._callbacks[key]).update(attributes)
        held = saved.checkpoint.read_shared(_FILE)["held"]
        for name, module in self._held_modules().items():
            if name in held:
                _weights.restore_module(module, held[name])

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
        parts = {"scheduler": trainer.lr_scheduler, "scaler": scaler}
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
            return _weights.capture_module(model)
        optimized = {id(parameter) for optimizer in self._optimizers for parameter in _weights.optimized(optimizer)}
        return _weights.held_parameters(
            model, lambda name, each: each.requires_grad or id(each) in optimized or adapters & set(name.split("."))
        )

    def _own_state(self) -> dict[str, Any]:
        trainer = self._trainer
        model = trainer.model
        return {
            "state": dict(vars(trainer.state)),
            "loss sums": {name: getattr(trainer, name) for name in _LOSS_SUMS if hasattr(trainer, name)},
            "buffers": {name: each for name, each in model.named_buffers() if each.numel() <= _OWN_BUFFER_ELEMENTS_MAX},
            "base": self._sample_of_base(),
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

    def _load_model(self, weights: Any, saved: Saved) -> None:
        model = self._trainer.model
        if getattr(model, "peft_config", None):
            # The `load_state_dict` of quantised layers fails without their frozen weights.
            _weights.fill(_weights.held_parameters(model), _weights.by_plain_name(weights))
        else:
            _weights.restore_module(model, weights)
        buffers = _weights.by_plain_name(saved.own["buffers"])
        for name, buffer in _weights.by_plain_name(model.named_buffers()).items():
            if name in buffers and buffer.shape == buffers[name].shape and is_dense(buffer) and buffer.is_contiguous():
                _shards.fill(buffer, buffers[name])
            elif name in buffers:
                # A cache may have grown, so the buffer takes the saved shape too.
                buffer.data = buffers[name].to(buffer.device, buffer.dtype, copy=True)
        _weights.restore_modes(model, saved.own["trainable"], saved.own["modes"])
        self._model_numbers.restore(saved.own["model"])


def _is_quantized(parameter: Any) -> bool:
    return not (is_dense(parameter) or _shards.is_distributed(parameter)) or not parameter.is_floating_point()


def _names_of_subclasses(kind: type) -> set[str]:
    """Returns the attributes that a subclass uses and Trainer does not, such as TRL's sums for its metrics."""
    base = sys.modules["transformers.trainer"].Trainer
    return set().union(*map(_names_in_methods, kind.__mro__)) - _names_in_methods(base) - _OF_THE_PROCESS


def _names_in_methods(kind: type) -> set[str]:
    methods = [inspect.unwrap(each) for each in vars(kind).values() if inspect.isfunction(each)]
    return {name for method in methods if inspect.isfunction(method) for name in method.__code__.co_names}


def _exports_state(callback: object) -> bool:
    return isinstance(callback, sys.modules["transformers.trainer_callback"].ExportableState)


def _has_own_state(callback: object) -> bool:
    """Progress bars and the clients of trackers belong to one process, and begin anew in each attempt."""
    return _exports_state(callback) or not type(callback).__module__.startswith("transformers.")
