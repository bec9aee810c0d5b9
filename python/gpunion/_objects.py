"""Takes, stores and restores the state of the objects that a plain loop names."""

from __future__ import annotations

import hashlib
import io
import pickle
import sys
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import _digest, _files, _generators, _shards
from ._messages import TrainingError
from ._numbers import Numbers

# Settings of an optimiser that a program may choose by its GPU.
_KERNEL_SETTINGS = ("params", "param_names", "fused", "foreach", "capturable")


class _Nested(NamedTuple):
    """The state of an object that is restored in place, as opposed to a value that is assigned."""

    state: Any


class Objects:
    def __init__(self, objects: Sequence[Any]) -> None:
        for each in objects:
            if not (_has_state(each) or is_torch(each, "Tensor") or isinstance(each, (MutableMapping, list))):
                kind = type(each).__name__
                raise TrainingError(f"gpunion.resume cannot restore a value of type {kind}; put it into a dict")
        self._objects = list(objects)
        self._modules = [each for each in flattened(self._objects) if is_torch(each, "Module")]
        self._numbers = [Numbers(module) for module in self._modules]

    def describe(self) -> list[object]:
        return [_describe(each) for each in self._objects]

    def capture(self, *, gradients: bool = False) -> list[Any]:
        """Returns one state for each object, and a last one for what the modules' `state_dict()` leaves out."""
        states = [_capture(each) for each in self._objects]
        rest = [_module_rest(module, gradients=gradients) for module in self._modules]
        numbers = [each.changed() for each in self._numbers]
        return [_shards.to_local(state) for state in [*states, list(zip(rest, numbers))]]

    def write(self, folder: Path, states: list[Any], *, shared: bool) -> list[str]:
        """Writes states, and returns the names of their files. With `shared`, equal states of ranks share a file."""
        names = []
        for index, state in enumerate(states):
            name = f"object-{index}-{_fingerprint(state)}" if shared else f"object-{index}"
            try:
                with (folder / name).open("xb") as file:
                    _files.dump(state, file)
            except FileExistsError:
                pass
            names.append(name)
        return names

    def read(self, folder: Path, names: list[str]) -> None:
        self._restore(_files.read(folder / name, to_gpu=self._needs_gpu(index)) for index, name in enumerate(names))

    def snapshot(self) -> list[io.BytesIO]:
        """Returns a copy of the present state in the machine's memory, for `roll_back`."""
        buffers = []
        for state in self.capture(gradients=True):
            buffers.append(io.BytesIO())
            _files.dump(state, buffers[-1])
        return buffers

    def roll_back(self, snapshot: list[io.BytesIO]) -> None:
        for buffer in snapshot:
            buffer.seek(0)
        for numbers in self._numbers:
            numbers.reset()
        self._restore(_files.load(buffer, to_gpu=self._needs_gpu(index)) for index, buffer in enumerate(snapshot))

    def _needs_gpu(self, index: int) -> bool:
        # Modules and optimisers copy what they load to their devices. Other objects may keep the loaded tensors.
        if index == len(self._objects):
            return False
        return not (is_torch(self._objects[index], "Module") or is_torch(self._objects[index], "Optimizer"))

    def _restore(self, states: Iterator[Any]) -> None:
        """Restores one object at a time, so that only one loaded state is in memory."""
        parameters = [parameter for module in self._modules for parameter in module.parameters()]
        for each in self._objects:
            _restore(each, _shards.from_local(next(states), parameters))
        last = _shards.from_local(next(states), parameters)
        for module, numbers, (rest, changed) in zip(self._modules, self._numbers, last):
            _restore_module_rest(module, rest)
            numbers.restore(changed)


def is_torch(value: object, kind: str) -> bool:
    torch = sys.modules.get("torch")
    if torch is None:
        return False
    kinds = {"Tensor": torch.Tensor, "Module": torch.nn.Module, "Optimizer": torch.optim.Optimizer}
    return isinstance(value, kinds[kind])


def _has_state(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def flattened(value: object) -> Iterator[Any]:
    if not _has_state(value) and isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from flattened(item)
    else:
        yield value


def _is_restored_in_place(value: object) -> bool:
    """Returns whether the value is or holds something that others refer to, such as a module in a list."""
    return any(_has_state(each) or _generators.is_generator(each) or _is_trained(each) for each in flattened(value))


def _is_trained(value: Any) -> bool:
    return is_torch(value, "Tensor") and value.requires_grad and value.is_leaf


def _describe(value: Any) -> object:
    """Leaves out the values of tensors: those that a GPU drew or computed differ between models of GPU."""
    if is_torch(value, "Module"):
        settings = [item for module in value.modules() for item in vars(module).items() if type(item[1]) is float]
        return _digest.shapes(value), [item for item in settings if not item[0].startswith("_")]
    if is_torch(value, "Optimizer"):
        return [{key: group[key] for key in group if key not in _KERNEL_SETTINGS} for group in value.param_groups]
    if is_torch(value, "Tensor"):
        return tuple(value.shape)
    if _has_state(value):
        return None if _is_scaler(value) else [type(value).__name__, _describe(value.state_dict())]
    if isinstance(value, Mapping):
        return {key: _describe(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_describe(item) for item in value]
    return value


def _is_scaler(value: object) -> bool:
    """A program enables its scaler only on GPUs without bfloat16, and a disabled one has an empty state."""
    return type(value).__name__.endswith("GradScaler")


def _capture(value: Any) -> Any:
    if _has_state(value):
        return value.state_dict()
    if _generators.is_generator(value):
        state = _generators.get_state(value)
        return state.tolist() if is_torch(state, "Tensor") else state
    if is_torch(value, "Tensor"):
        return value.detach()
    if isinstance(value, Mapping):
        return {key: _capture_item(item) for key, item in value.items()}
    return [_capture_item(item) for item in value]


def _capture_item(item: Any) -> Any:
    if _is_restored_in_place(item):
        return _Nested(_capture(item))
    return item.detach() if is_torch(item, "Tensor") else item


def _restore(target: Any, state: Any) -> None:
    if is_torch(target, "Optimizer"):
        _restore_optimizer(target, state)
    elif _has_state(target):
        if state or not _is_scaler(target):
            target.load_state_dict(state)
    elif _generators.is_generator(target):
        torch = sys.modules.get("torch")
        if torch is not None and isinstance(target, torch.Generator):
            state = torch.tensor(state, dtype=torch.uint8, device="cpu")
        _generators.set_state(target, state)
    elif is_torch(target, "Tensor"):
        target.detach().copy_(state)
    elif isinstance(target, MutableMapping):
        items = {key: _restored_item(target, key, item) for key, item in state.items()}
        target.clear()
        target.update(items)
    else:
        values = [_restored_item(target, index, item) for index, item in enumerate(state)]
        if isinstance(target, list):
            target[:] = values


def _restore_optimizer(optimizer: Any, state: Any) -> None:
    """Loading makes new groups, but the program may set the learning rate through a variable that has an old one."""
    groups = list(optimizer.param_groups)
    optimizer.load_state_dict(state)
    for group, loaded in zip(groups, optimizer.param_groups):
        group.update(loaded)
    optimizer.param_groups[: len(groups)] = groups


def _restored_item(container: Any, key: Any, item: Any) -> Any:
    if not isinstance(item, _Nested):
        return item
    _restore(container[key], item.state)
    return container[key]


def _module_rest(module: Any, *, gradients: bool) -> dict[str, Any]:
    """Programs freeze layers and switch modes in epochs that a later attempt does not run again."""
    parameters = dict(module.named_parameters())
    return {
        "trains": {name: parameter.requires_grad for name, parameter in parameters.items()},
        "gradients": {name: parameter.grad for name, parameter in parameters.items()} if gradients else {},
        "modes": {name: part.training for name, part in module.named_modules()},
    }


def _restore_module_rest(module: Any, rest: dict[str, Any]) -> None:
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(rest["trains"][name])
        if name in rest["gradients"]:
            gradient = rest["gradients"][name]
            parameter.grad = None if gradient is None else gradient.to(parameter.device, parameter.dtype)
    for name, part in module.named_modules():
        part.training = rest["modes"].get(name, part.training)


class _HashingPickler(pickle.Pickler):
    """Pickles a tensor as a hash of its bytes, whichever device it is on."""

    def persistent_id(self, value: Any) -> object:
        torch = sys.modules.get("torch")
        if torch is None or type(value) is not torch.Tensor or value.layout != torch.strided or value.is_quantized:
            return None
        data = bytearray(value.numel() * value.element_size())
        if data:
            torch.frombuffer(data, dtype=value.dtype).view(value.shape).copy_(value.detach())
        return f"{value.dtype} {tuple(value.shape)} {hashlib.sha256(data).hexdigest()}"


def _fingerprint(state: object) -> str:
    buffer = io.BytesIO()
    _HashingPickler(buffer, protocol=4).dump(state)
    return hashlib.sha256(buffer.getvalue()).hexdigest()[:32]
