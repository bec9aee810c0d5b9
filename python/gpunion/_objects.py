"""Takes, stores and restores the state of the objects that a plain loop names."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

from . import _deepspeed, _digest, _files, _generators, _shards, _weights
from ._checkpoint import Checkpoint
from ._messages import TrainingError
from ._numbers import Numbers
from ._own_tensors import OwnTensors
from ._tensors import fingerprint, is_instance, is_torch

_NOT_COMPARED = ("params", "param_names", *_weights.KERNEL_SETTINGS)


class _Nested(NamedTuple):
    """The state of an object that is restored in place, as opposed to a value that is assigned."""

    state: Any


class Objects:
    def __init__(self, objects: Sequence[Any]) -> None:
        for each in objects:
            if not (has_state(each) or is_torch(each, "Tensor") or isinstance(each, (MutableMapping, list))):
                kind = type(each).__name__
                raise TrainingError(f"gpunion.resume cannot restore a value of type {kind}; put it into a dict")
        self._objects = list(objects)
        self._modules = [each for each in flattened(self._objects) if is_torch(each, "Module")]
        self._engines = _deepspeed.engines_of(self._modules)
        for engine in self._engines:
            _deepspeed.check(engine)
        # An engine's own attributes are its settings and its counters, which `_deepspeed` saves.
        self._numbers = [Numbers(each.module if _deepspeed.is_engine(each) else each) for each in self._modules]
        self._own_tensors = OwnTensors(self._objects, self._modules)

    def describe(self) -> list[object]:
        return [self._describe(each) for each in self._objects]

    def parts_of_engines(self) -> list[Any]:
        """Returns what is saved with DeepSpeed's engines, although the program may not have named it."""
        parts = [(engine, engine.optimizer, engine.basic_optimizer, engine.lr_scheduler) for engine in self._engines]
        return [each for each in flattened(parts) if each is not None]

    def is_within_step(self) -> bool:
        return any(map(_deepspeed.is_accumulating, self._engines))

    def capture(self, *, gradients: bool, shared: bool) -> dict[str, Any]:
        """Returns a file for each object, and two for what these leave out. With `shared`, equal ones have one name."""
        states = [self._capture(each) for each in self._objects]
        rest = [_module_rest(module, gradients=gradients) for module in self._modules]
        states.append(list(zip(rest, (each.changed() for each in self._numbers))))
        outside = _weights.capture_outside(self._modules, self._optimizers())
        # Each rank saves its own optimiser here, so only the weights are missing.
        weights = {key: (weight, None) for key, (weight, _) in outside.items()}
        engines = list(map(_deepspeed.capture, self._engines))
        states.append({"outside": weights, "engines": engines, "in place": self._own_tensors.in_place()})
        numbered = enumerate(_weights.for_file(states, self._modules))
        return {f"object-{index}" + (f"-{fingerprint(state)}" if shared else ""): state for index, state in numbered}

    def load(self, checkpoint: Checkpoint, names: Sequence[str]) -> None:
        states = map(checkpoint.read, names)
        # A save of an older version lacks the last file.
        has_last = len(names) > len(self._objects) + 1
        last: dict[str, Any] = checkpoint.read(names[-1]) if has_last else {"outside": {}, "engines": []}
        with self._own_tensors.keeping(last.get("in place", ())):
            for each in self._objects:
                self._restore(each, next(states))
            for module, numbers, (rest, changed) in zip(self._modules, self._numbers, next(states)):
                _restore_module_rest(module, rest)
                numbers.restore(_files.unmapped(changed))
        if len(last["engines"]) != len(self._engines):
            raise TrainingError("it lacks the state of DeepSpeed")
        _weights.restore_outside(self._modules, self._optimizers(), last["outside"])
        for engine, state in zip(self._engines, last["engines"]):
            _deepspeed.restore(engine, state)

    def forget_numbers(self) -> None:
        for numbers in self._numbers:
            numbers.reset()

    def _optimizers(self) -> list[Any]:
        optimizers = [each for each in flattened(self._objects) if is_torch(each, "Optimizer")]
        return [each for each in optimizers if not self._is_of_engine(each)]

    def _is_of_engine(self, value: object) -> bool:
        return any(_deepspeed.has_optimizer(engine, value) for engine in self._engines)

    def _describe(self, value: Any) -> object:
        """Leaves out the values of tensors: those that a GPU drew or computed differ between models of GPU."""
        if is_torch(value, "Module"):
            settings = [item for module in value.modules() for item in vars(module).items() if type(item[1]) is float]
            return _digest.shapes(value), [item for item in settings if not item[0].startswith("_")]
        if is_torch(value, "Optimizer") or self._is_of_engine(value):
            return [{key: group[key] for key in group if key not in _NOT_COMPARED} for group in value.param_groups]
        if is_torch(value, "Tensor"):
            return tuple(value.shape)
        if has_state(value):
            return None if _is_scaler(value) else [type(value).__name__, self._describe(value.state_dict())]
        if isinstance(value, Mapping):
            return {key: self._describe(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self._describe(item) for item in value]
        return value

    def _capture(self, value: Any) -> Any:
        if self._is_of_engine(value):
            return None
        if is_torch(value, "Module"):
            return _weights.capture_module(value)
        if is_torch(value, "Optimizer"):
            return _weights.capture_optimizer(value)
        if has_state(value):
            return value.state_dict()
        if _generators.is_generator(value):
            state = _generators.get_state(value)
            return state.tolist() if is_torch(state, "Tensor") else state
        if is_torch(value, "Tensor"):
            return value.detach()
        if isinstance(value, Mapping):
            return {key: self._capture_item(item) for key, item in value.items()}
        return [self._capture_item(item) for item in value]

    def _capture_item(self, item: Any) -> Any:
        if _is_restored_in_place(item):
            return _Nested(self._capture(item))
        return item.detach() if is_torch(item, "Tensor") else item

    def _restore(self, target: Any, state: Any) -> None:
        if self._is_of_engine(target):
            return
        if is_torch(target, "Module"):
            _weights.restore_module(target, state)
        elif is_torch(target, "Optimizer"):
            _weights.restore_optimizer(target, state)
        elif _is_scheduler(target):
            _weights.restore_scheduler(target, state, self._parameters())
        elif has_state(target):
            if state or not _is_scaler(target):
                target.load_state_dict(self._copy(state))
        elif _generators.is_generator(target):
            torch = sys.modules.get("torch")
            if torch is not None and isinstance(target, torch.Generator):
                state = torch.tensor(state, dtype=torch.uint8, device="cpu")
            _generators.set_state(target, state)
        elif is_torch(target, "Tensor"):
            _shards.fill(target, state)
        elif isinstance(target, MutableMapping):
            items = {key: self._restored_item(target, key, item) for key, item in state.items()}
            target.clear()
            target.update(items)
        else:
            values = [self._restored_item(target, index, item) for index, item in enumerate(state)]
            if isinstance(target, list):
                target[:] = values

    def _restored_item(self, container: Any, key: Any, item: Any) -> Any:
        if not isinstance(item, _Nested):
            return self._copy(item)
        self._restore(container[key], item.state)
        return container[key]

    def _copy(self, saved: Any) -> Any:
        if saved is None or type(saved) in (bool, int, float, str):
            return saved
        return _weights.into(None, saved, self._parameters())

    def _parameters(self) -> list[Any]:
        return [parameter for module in self._modules for parameter in module.parameters()]


def has_state(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def flattened(value: object) -> Iterator[Any]:
    if not has_state(value) and isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from flattened(item)
    else:
        yield value


def _is_restored_in_place(value: object) -> bool:
    """Returns whether the value is or holds something that others refer to, such as a module in a list."""
    return any(has_state(each) or _generators.is_generator(each) or _is_trained(each) for each in flattened(value))


def _is_trained(value: Any) -> bool:
    return is_torch(value, "Tensor") and value.requires_grad and value.is_leaf


def _is_scheduler(value: object) -> bool:
    """Other objects load copies: an average, for one, may begin with the model's own tensors."""
    kinds = [("torch.optim.lr_scheduler", "LRScheduler"), ("accelerate.scheduler", "AcceleratedScheduler")]
    return any(is_instance(value, *kind) for kind in kinds)


def _is_scaler(value: object) -> bool:
    """A program enables its scaler only on GPUs without bfloat16, and a disabled one has an empty state."""
    return type(value).__name__.endswith("GradScaler")


def _module_rest(module: Any, *, gradients: bool) -> dict[str, Any]:
    parameters = dict(module.named_parameters())
    return {
        "trains": {name: parameter.requires_grad for name, parameter in parameters.items()},
        "gradients": {name: parameter.grad for name, parameter in parameters.items()} if gradients else {},
        "modes": {name: part.training for name, part in module.named_modules()},
    }


def _restore_module_rest(module: Any, rest: dict[str, Any]) -> None:
    _weights.restore_modes(module, rest["trains"], rest["modes"])
    _weights.restore_gradients(module, rest["gradients"])
