"""Takes and restores what a rank holds of a model and of an optimiser, whether these are whole or sharded.

A save is copied into the tensors that are there, and only missing ones are allocated. So a resumption needs no more
memory than the training did, and a captured CUDA graph sees what was loaded. Nothing is gathered from other ranks.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Callable

from . import _files, _shards, _tensor_files
from ._messages import TrainingError
from ._patches import replaced
from ._tensors import found, is_dense, is_instance, is_torch, mapped

# Settings of an optimiser that a program may choose by its GPU. Each attempt keeps its own.
KERNEL_SETTINGS = ("fused", "foreach", "capturable")

_FSDP = "torch.distributed.fsdp"
# FSDP1 sets this attribute on the parameters that it has joined into a flat one.
_JOINED = "_fsdp_flattened"
# The key of a state that has only this rank's part, and that `load_state_dict` would not take.
_PARTITION = "gpunion partition"
# The key, in an optimiser's state, of the types that its parameters had. A save of an older version lacks it.
_TYPES = "gpunion parameter types"


def plain_name(name: str) -> str:
    """Removes what `torch.compile` adds to a name. A program may compile its model only on some GPUs."""
    return ".".join(word for word in name.split(".") if word != "_orig_mod")


def by_plain_name(named: Any) -> dict[str, Any]:
    """Takes a dict, or pairs of a name and a value."""
    return {plain_name(name): value for name, value in dict(named).items()}


def reshard(module: Any) -> None:
    """After a validation FSDP still holds whole weights. They would hide the shards, and outlast their loading."""
    for part in module.modules():
        if is_instance(part, _FSDP, "FSDPModule"):
            part.reshard()
    for handle in _flat_handles(module):
        if hasattr(handle.flat_param, "_local_shard") and handle.uses_sharded_strategy and not handle.needs_unshard():
            handle.reshard(True)


def is_sharded(module: Any) -> bool:
    return _is_partitioned(module) or any(map(_shards.is_distributed, module.parameters()))


def is_optimizer_sharded(optimizer: Any) -> bool:
    return _redundancy_optimizer(optimizer) is not None or any(map(_shards.is_distributed, optimized(optimizer)))


def can_change_ranks(module: Any, optimizers: Sequence[Any]) -> bool:
    """Returns whether another number of ranks can load these."""
    if _is_partitioned(module) or any(map(_redundancy_optimizer, optimizers)) or capture_outside([module], optimizers):
        return False
    sharded = list(filter(_shards.is_distributed, module.parameters()))
    return all(map(_shards.is_split_by_rows, sharded)) and all(
        value.shape == parameter.shape if _shards.is_distributed(value) else value.dim() == 0
        for optimizer in optimizers
        for parameter in sharded
        for value in optimizer.state.get(parameter, {}).values()
        if is_torch(value, "Tensor")
    )


def for_file(state: Any, modules: Iterable[Any]) -> Any:
    """Returns a state with the shards of its distributed tensors, and with the modules' frozen weights marked."""
    frozen = [_held(each) for module in modules for each in _parameters(module).values() if not each.requires_grad]
    return _tensor_files.mark_frozen(_shards.to_local(state), map(_shards.local, frozen))


def into(present: Any, saved: Any, parameters: Sequence[Any] = (), filled: set[int] | None = None) -> Any:
    """Returns a state from a file, in the tensors of the `present` state where that has ones of the same shape.

    `filled` collects the IDs of those tensors. With it, one that is at several places takes only the first's value.
    """
    if isinstance(saved, dict) and isinstance(present, dict):
        result = copy.copy(saved)
        # The `update` of a `Counter`, such as a scheduler's milestones, would add.
        for key, item in saved.items():
            result[key] = into(present.get(key), item, parameters, filled)
        return result
    if type(saved) is type(present) and type(saved) in (list, tuple) and len(saved) == len(present):
        return type(saved)(into(*pair, parameters, filled) for pair in zip(present, saved))
    is_taken = filled is not None and id(present) in filled and is_dense(present) and is_dense(saved)
    if _fits(present, saved) and not (is_taken and not present.equal(saved.to(present))):
        _shards.fill(present, saved)
        if filled is not None:
            filled.add(id(present))
        return present
    return _shards.from_local(_files.unmapped(saved), parameters)


def fill(tensors: dict[Any, Any], saved: dict[Any, Any]) -> None:
    """Copies each saved tensor into the one of the same name."""
    for name, value in saved.items():
        if not _fits(tensors.get(name), value):
            raise TrainingError(f"the model has no place for the saved weight {name}")
        _shards.fill(tensors[name], value)


def capture_module(module: Any) -> dict[str, Any]:
    reshard(module)
    state: dict[str, Any] = {_PARTITION: _partition(module)} if _is_partitioned(module) else module.state_dict()
    return state


def restore_module(module: Any, saved: Any, *, strict: bool = True) -> None:
    reshard(module)
    if _PARTITION in saved:
        fill(_partition(module), saved[_PARTITION])
        return
    present = module.state_dict()
    names = {plain_name(name): name for name in present}
    renamed = copy.copy(saved)
    renamed.clear()
    renamed.update((names.get(plain_name(name), name), value) for name, value in saved.items())
    # A module's own `load_state_dict` may lack the parameter.
    options = {} if strict else {"strict": False}
    module.load_state_dict(into(present, renamed, list(module.parameters())), **options)


def held_parameters(module: Any, is_wanted: Callable[[str, Any], object] = lambda *_: True) -> dict[str, Any]:
    """Returns what this rank holds of each parameter."""
    reshard(module)
    wanted = [(name, each) for name, each in _parameters(module).items() if is_wanted(name, each)]
    return by_plain_name((name, _held(each).detach()) for name, each in wanted)


def restore_modes(module: Any, trainable: dict[str, bool], modes: dict[str, bool]) -> None:
    """Programs freeze layers and switch modes in epochs that a later attempt does not run again."""
    trainable, modes = by_plain_name(trainable), by_plain_name(modes)
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(trainable.get(plain_name(name), parameter.requires_grad))
    for name, part in module.named_modules():
        part.training = modes.get(plain_name(name), part.training)


def restore_gradients(module: Any, saved: dict[str, Any]) -> None:
    parameters = by_plain_name(module.named_parameters())
    for name, gradient in by_plain_name(saved).items():
        parameter = parameters[name]
        loaded = into(parameter.grad, gradient, [parameter])
        parameter.grad = None if loaded is None else loaded.to(parameter.device, parameter.dtype)


def optimized(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def capture_optimizer(optimizer: Any) -> Any:
    outer = _redundancy_optimizer(optimizer)
    if outer is not None:
        return {_PARTITION: capture_optimizer(outer.optim), "settings": list(map(_settings, outer.param_groups))}
    state = copy.copy(optimizer.state_dict())
    state[_TYPES] = [str(parameter.dtype) for parameter in optimized(optimizer)]
    return state


def restore_optimizer(optimizer: Any, saved: Any) -> None:
    """Fills the optimiser's tensors, and keeps its `load_state_dict` from copying or rounding them."""
    outer = _redundancy_optimizer(optimizer)
    if _PARTITION in saved:
        restore_optimizer(outer.optim, saved[_PARTITION])
        restore_settings(outer.param_groups, saved["settings"])
        return
    parameters = optimized(optimizer)
    held = set(map(id, _tensors_in([getattr(optimizer, "state", None), optimizer.param_groups])))
    state = into(_state_to_fill(optimizer, saved), saved, parameters, set())
    adaptable = set(map(id, _adaptable(state, parameters, state.pop(_TYPES, None))))
    # Loading makes new groups, but the program may set the learning rate through a variable that has an old one.
    groups = list(optimizer.param_groups)
    for group, loaded in zip(groups, state.get("param_groups", ())):
        if _counts_on_device(loaded) and not _counts_on_device(group):
            _move_steps_to_cpu(state.get("state", {}), loaded["params"])
        loaded.update(_kernel_settings(group))
    with contextlib.ExitStack() as stack:
        for tensor in _tensors_in(state):
            stack.enter_context(replaced(tensor, "__deepcopy__", functools.partial(_itself, tensor)))
            if id(tensor) in held:
                stack.enter_context(replaced(tensor, "to", functools.partial(_itself, tensor)))
            elif id(tensor) not in adaptable:
                stack.enter_context(replaced(tensor, "to", functools.partial(_moved, tensor)))
        optimizer.load_state_dict(state)
    for group, loaded in zip(groups, optimizer.param_groups):
        group.update(loaded)
    optimizer.param_groups[: len(groups)] = groups


def restore_settings(groups: Sequence[dict[str, Any]], saved: Sequence[dict[str, Any]]) -> None:
    """Restores all of an optimiser's groups but their parameters."""
    filled: set[int] = set()
    for group, settings in zip(groups, saved):
        loaded = {**into(group, _settings(settings), filled=filled), **_kernel_settings(group)}
        for key in group.keys() - {"params", *loaded}:
            del group[key]
        group.update(loaded)


def restore_scheduler(scheduler: Any, saved: Any, parameters: Sequence[Any] = ()) -> None:
    """A scheduler may begin with a tensor of its optimiser for a value that differs later. That one is not filled."""
    optimizer = getattr(getattr(scheduler, "scheduler", scheduler), "optimizer", None)
    borrowed = set(map(id, _tensors_in(getattr(optimizer, "param_groups", None))))
    present = mapped(scheduler.state_dict(), lambda value: None if id(value) in borrowed else value)
    scheduler.load_state_dict(into(present if _tensors_in(present) else None, saved, parameters, set()))


def capture_outside(modules: Sequence[Any], optimizers: Sequence[Any]) -> dict[tuple[int, int], Any]:
    """Returns the trained tensors that none of the modules holds, such as a loss's head, with their optimiser's state.

    DDP does not keep these alike on all ranks, so each rank must save its own.
    """
    inside = {id(parameter) for module in modules for parameter in module.parameters()}
    return {
        (number, position): (parameter.detach(), getattr(optimizer, "state", {}).get(parameter))
        for number, optimizer in enumerate(optimizers)
        for position, parameter in enumerate(optimized(optimizer))
        if id(parameter) not in inside
    }


def restore_outside(modules: Sequence[Any], optimizers: Sequence[Any], saved: dict[Any, Any] | None) -> list[str]:
    """Returns what is not back. `saved` is `None` for a save of an older version, which has no such tensors."""
    if saved is None:
        return ["the weights outside its model"] if capture_outside(modules, optimizers) else []
    parameters = [optimized(optimizer) for optimizer in optimizers]
    for (number, position), (weight, state) in saved.items():
        parameter = parameters[number][position]
        fill({position: parameter}, {position: weight})
        if state:
            states = optimizers[number].state
            states[parameter] = into(states.get(parameter), state, parameters[number])
    return []


def _state_to_fill(optimizer: Any, saved: Any) -> dict[str, Any]:
    """Returns the optimiser's `state_dict()`, with a new tensor for each saved one that is like its parameter."""
    whole = dict(optimizer.state_dict())
    states = whole["state"] = dict(whole.get("state", {}))
    for position, parameter in enumerate(optimized(optimizer)):
        present = states.get(position, {})
        wanted = saved.get("state", {}).get(position)
        if isinstance(present, dict) and isinstance(wanted, dict):
            states[position] = dict(present)
            for key, value in wanted.items():
                is_distributed = _shards.is_distributed(parameter) or _shards.is_shard(value)
                if key not in present and is_distributed and _fits(parameter, value):
                    states[position][key] = sys.modules["torch"].empty_like(parameter.detach(), dtype=value.dtype)
    return whole


def _adaptable(state: Any, parameters: Sequence[Any], saved_types: Sequence[str] | None) -> list[Any]:
    """Returns the tensors whose type the optimiser may change: those that had a type that their parameter has lost."""
    if saved_types is None:
        return _tensors_in(state)
    return [
        tensor
        for position, (parameter, saved_type) in enumerate(zip(parameters, saved_types))
        if str(parameter.dtype) != saved_type
        for tensor in _tensors_in(state.get("state", {}).get(position))
        if str(tensor.dtype) == saved_type
    ]


def _itself(tensor: Any, *_arguments: object, **_options: object) -> Any:
    return tensor


def _moved(tensor: Any, *arguments: object, **options: object) -> Any:
    """Is like `tensor.to`, but keeps the type."""
    device = sys.modules["torch"].empty(0, device=tensor.device).to(*arguments, **options).device
    return type(tensor).to(tensor, device)


def _counts_on_device(group: dict[str, Any]) -> bool:
    """PyTorch's loading moves `step` to the parameter's device for these kernels, but not back for the others."""
    return bool(group.get("fused") or group.get("capturable"))


def _move_steps_to_cpu(states: dict[Any, Any], positions: Iterable[Any]) -> None:
    for state in map(states.get, positions):
        if isinstance(state, dict) and is_torch(state.get("step"), "Tensor"):
            state["step"] = state["step"].cpu()


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _kernel_settings(group: dict[str, Any]) -> dict[str, Any]:
    return {key: group[key] for key in KERNEL_SETTINGS if key in group}


def _tensors_in(state: Any) -> list[Any]:
    return found(state, lambda value: is_torch(value, "Tensor"))


def _fits(present: Any, saved: Any) -> bool:
    if not is_torch(present, "Tensor") or not (is_torch(saved, "Tensor") or _shards.is_shard(saved)):
        return False
    return bool(present.shape == saved.shape) and not present.is_quantized


def _redundancy_optimizer(optimizer: Any) -> Any:
    """Returns the `ZeroRedundancyOptimizer` that this is or wraps, or `None`."""
    inner = getattr(optimizer, "optimizer", optimizer)
    return inner if is_instance(inner, "torch.distributed.optim", "ZeroRedundancyOptimizer") else None


def _is_partitioned(module: Any) -> bool:
    """FSDP1 and ZeRO-3 give each rank a flat part of the weights."""
    return bool(_flat_handles(module)) or any(hasattr(each, "ds_tensor") for each in module.parameters())


def _flat_handles(module: Any) -> list[Any]:
    wrappers = [part for part in module.modules() if is_instance(part, _FSDP, "FullyShardedDataParallel")]
    return [wrapper._handle for wrapper in wrappers if wrapper._handle is not None]


def _parameters(module: Any) -> dict[str, Any]:
    """Returns the parameters, with FSDP1's flat ones in place of those that it has joined."""
    flat = {f"flat {number}": handle.flat_param for number, handle in enumerate(_flat_handles(module))}
    return {**flat, **{name: each for name, each in module.named_parameters() if not hasattr(each, _JOINED)}}


def _held(parameter: Any) -> Any:
    return getattr(parameter, "ds_tensor", parameter)


def _partition(module: Any) -> dict[str, Any]:
    buffers = {
        f"{path}.{name}": buffer
        for path, part in module.named_modules()
        for name, buffer in part.named_buffers(recurse=False)
        if name not in part._non_persistent_buffers_set
    }
    return {**held_parameters(module), **by_plain_name(buffers)}
