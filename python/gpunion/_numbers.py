"""The public numbers, lists and tensors of an object that changed during a fit, such as an annealed weight.

No `state_dict()` holds them. Those that did not change are not saved, so they keep the values of the new attempt.
"""

from __future__ import annotations

import collections
import copy
import sys
from collections.abc import Collection, Iterator
from typing import Any, Callable

from . import _gpus
from ._weights import by_plain_name, plain_name

_DEPTH_MAX = 3
_TENSOR_ELEMENTS_MAX = 1 << 20
# The frameworks set the mode of a module themselves.
_IGNORED_NAMES = ("training",)


class Numbers:
    """Watches an object and, if it is a module, its submodules. Make it before anything is loaded into the object."""

    def __init__(self, owner: object, private_names: Collection[str] = ()) -> None:
        """Of the attributes that begin with `_`, only `private_names` are watched."""
        self._owner = owner
        self._private_names = private_names
        self._first = {key: copied(value) for key, value in self._attributes()}

    def changed(self) -> dict[tuple[str, str], Any]:
        """Returns copies of the attributes that are new or different. Their tensors are on the CPU."""
        return {
            key: copied(value)
            for key, value in self._attributes()
            if key not in self._first or not _equal(copied(value), self._first[key])
        }

    def reset(self) -> None:
        """Undoes a `restore`: the attributes get their first values again, and new ones are removed."""
        holders = self._holders()
        changed = self.changed()
        for path, name in changed.keys() - self._first.keys():
            del vars(holders[path])[name]
        self.restore({key: self._first[key] for key in changed if key in self._first})

    def restore(self, changed: dict[tuple[str, str], Any]) -> None:
        holders = self._holders()
        for (saved_path, name), saved in changed.items():
            path = plain_name(saved_path)
            if path in holders:
                assign(holders[path], name, placed(saved))

    def _holders(self) -> dict[str, Any]:
        named_modules = getattr(self._owner, "named_modules", None)
        return by_plain_name(named_modules()) if callable(named_modules) else {"": self._owner}

    def _attributes(self) -> Iterator[tuple[tuple[str, str], Any]]:
        for path, holder in self._holders().items():
            attributes = getattr(holder, "__dict__", {})
            # FSDP1 may have replaced the parameters by views of memory that it frees between steps.
            has_views = attributes.get("_fsdp_use_orig_params") is False
            for name, value in attributes.items():
                is_watched = name in self._private_names if name.startswith("_") else name not in _IGNORED_NAMES
                if is_watched and not (has_views and _is_tensor(value)) and _is_numeric(value, _DEPTH_MAX):
                    yield (path, name), value


def assign(owner: object, name: str, value: Any) -> None:
    """The program may hold another reference to a list or a dict."""
    present = vars(owner).get(name)
    if isinstance(present, list) and isinstance(value, list):
        present[:] = value
    elif isinstance(present, dict) and isinstance(value, dict):
        present.clear()
        present.update(value)
    else:
        vars(owner)[name] = value


class _SavedTensor:
    def __init__(self, tensor: Any) -> None:
        self.tensor = tensor.detach().to("cpu", copy=True)
        self.gpu: int | None = tensor.device.index if tensor.is_cuda else None


def _is_tensor(value: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and type(value) is torch.Tensor


def _is_array(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic))


def _is_dict(value: Any) -> bool:
    if type(value) is collections.defaultdict:
        # Another factory may not be fit for pickling.
        return value.default_factory in (list, int, float)
    return type(value) is dict


def _map_dict(change: Callable[[Any], Any], original: dict[Any, Any]) -> dict[Any, Any]:
    mapped = original.copy()
    mapped.update((key, change(item)) for key, item in original.items())
    return mapped


def _is_numeric(value: Any, depth: int) -> bool:
    if value is None or isinstance(value, (bool, int, float)):
        return True
    if _is_tensor(value):
        # An optimiser may refer to a leaf that requires a gradient, so such a tensor must not be replaced.
        is_trained = value.requires_grad and value.is_leaf
        return value.numel() <= _TENSOR_ELEMENTS_MAX and not (is_trained or value.is_meta or value.is_sparse)
    if _is_array(value):
        return value.dtype.kind in "biuf" and value.size <= _TENSOR_ELEMENTS_MAX
    if depth > 0 and type(value) in (list, tuple):
        return all(_is_numeric(item, depth - 1) for item in value)
    if depth > 0 and _is_dict(value):
        return all(isinstance(key, (str, int)) and _is_numeric(item, depth - 1) for key, item in value.items())
    return False


def copied(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(copied(item) for item in value)
    if _is_dict(value):
        return _map_dict(copied, value)
    return _SavedTensor(value) if _is_tensor(value) else copy.copy(value)


def placed(value: Any) -> Any:
    if type(value) in (list, tuple):
        return type(value)(placed(item) for item in value)
    if _is_dict(value):
        return _map_dict(placed, value)
    if isinstance(value, _SavedTensor):
        index = None if value.gpu is None else _gpus.index_for(value.gpu)
        return value.tensor.to("cpu" if index is None else f"cuda:{index}", copy=True)
    return copy.copy(value)


def _equal(first: Any, second: Any) -> bool:
    if type(first) is not type(second):
        return False
    if isinstance(first, (list, tuple)):
        return len(first) == len(second) and all(map(_equal, first, second))
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(_equal(item, second[key]) for key, item in first.items())
    if isinstance(first, _SavedTensor):
        return bool(first.tensor.dtype == second.tensor.dtype and first.tensor.equal(second.tensor))
    if _is_array(first):
        return bool(first.shape == second.shape and (first == second).all())
    return bool(first == second)
