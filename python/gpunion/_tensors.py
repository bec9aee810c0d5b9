"""Finds and compares the tensors in a state, without importing PyTorch."""

from __future__ import annotations

import copy
import hashlib
import io
import pickle
import sys
from typing import Any, Callable

# A prime, so that neither the rows of a matrix nor a change of all signs cancel out in the sums.
_WORDS_PER_ROW = 4093
_WORD_BYTES = 8


def is_torch(value: object, kind: str) -> bool:
    torch = sys.modules.get("torch")
    if torch is None:
        return False
    kinds = {"Tensor": torch.Tensor, "Module": torch.nn.Module, "Optimizer": torch.optim.Optimizer}
    return isinstance(value, kinds[kind])


def is_instance(value: object, module: str, name: str) -> bool:
    """Returns false also if the program has not imported the class."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def is_dense(value: Any) -> bool:
    """Returns whether the value is an ordinary tensor, whose bytes are all that it holds."""
    torch = sys.modules.get("torch")
    if torch is None or type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return value.layout == torch.strided and not (value.is_quantized or value.is_meta)


def view_key(tensor: Any) -> object:
    """Returns a value that two dense tensors share only if they show the same memory in the same way."""
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


class Holder:
    """The base of the objects in a state whose attributes `mapped` converts too."""


def mapped(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Returns a copy of nested containers in which `convert` has replaced every other value, and every `Holder`."""
    if isinstance(value, dict):
        items = {key: mapped(item, convert) for key, item in value.items()}
        changed = [key for key, item in value.items() if items[key] is not item]
        # The copy keeps the class and the attributes of a `state_dict()`. Other subclasses may refuse any change.
        result = copy.copy(value) if changed else value
        for key in changed:
            result[key] = items[key]
        return result
    if type(value) in (list, tuple):
        return type(value)(mapped(item, convert) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(mapped(item, convert) for item in value)
    if isinstance(value, Holder):
        value = copy.copy(value)
        vars(value).update(mapped(vars(value), convert))
    return convert(value)


def found(state: Any, is_wanted: Callable[[Any], bool]) -> list[Any]:
    """Returns the wanted values of a state, in the order in which `mapped` converts them."""
    values = []

    def note(value: Any) -> Any:
        if is_wanted(value):
            values.append(value)
        return value

    mapped(state, note)
    return values


def fingerprint(state: object) -> str:
    """Returns a digest of a state, whichever devices its tensors are on."""
    buffer = io.BytesIO()
    _SummingPickler(buffer, protocol=4).dump(state)
    return hashlib.sha256(buffer.getvalue()).hexdigest()[:32]


class _SummingPickler(pickle.Pickler):
    """Pickles a tensor as the sums of its bytes by rows and by columns, which its device computes without a copy."""

    def persistent_id(self, value: Any) -> object:
        if not is_dense(value):
            return None
        torch = sys.modules["torch"]
        flat = value.detach().resolve_conj().reshape(-1)
        if flat.stride(0) != 1 or flat.storage_offset() * flat.element_size() % _WORD_BYTES:
            flat = flat.new_empty(flat.shape).copy_(flat)
        data = flat.view(torch.uint8)
        whole = len(data) - len(data) % (_WORDS_PER_ROW * _WORD_BYTES)
        digest = hashlib.sha256(bytes(data[whole:].tolist()))
        if whole:
            rows = data[:whole].view(torch.int64).view(-1, _WORDS_PER_ROW)
            digest.update(pickle.dumps([rows.sum(axis).tolist() for axis in (0, 1)], protocol=4))
        return f"{value.dtype} {tuple(value.shape)} {digest.hexdigest()}"
