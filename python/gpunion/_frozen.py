"""Gives each frozen weight a file of its own, which later saves use again while the weight stays as it is.

A weight is known by its contents, because programs change frozen weights too, such as those of a moving average.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Callable

from ._tensors import fingerprint, is_dense, mapped, view_key

PREFIX = "frozen-"
_BYTES_MIN = 1 << 16


class _Frozen:
    """Stands for a weight in a state. Only its name is pickled."""

    def __init__(self, tensor: Any) -> None:
        self.tensor = tensor
        self.name = PREFIX + fingerprint(tensor)

    def __getstate__(self) -> dict[str, str]:
        return {"name": self.name}


def marked(state: Any, weights: Iterable[Any]) -> Any:
    """Marks the large tensors of a state that are among the frozen `weights`."""
    marks: dict[object, _Frozen | None] = {view_key(each): None for each in weights if _deserves_file(each)}

    def mark(value: Any) -> Any:
        if not is_dense(value) or view_key(value) not in marks:
            return value
        marks[view_key(value)] = marks[view_key(value)] or _Frozen(value.detach())
        return marks[view_key(value)]

    return mapped(state, mark) if marks else state


def files_of(state: Any) -> dict[str, Any]:
    """Returns the marked weights by the names of their files."""
    files = {}

    def note(value: Any) -> Any:
        if isinstance(value, _Frozen):
            files[value.name] = value.tensor
        return value

    mapped(state, note)
    return files


def alone(tensor: Any) -> Any:
    """PyTorch saves a tensor's whole storage, which may hold all of a model's weights."""
    storage = tensor.untyped_storage() if hasattr(tensor, "untyped_storage") else tensor.storage()
    return tensor.to("cpu", copy=True) if storage.nbytes() > 2 * tensor.numel() * tensor.element_size() else tensor


def resolved(state: Any, read: Callable[[str], Any]) -> Any:
    return mapped(state, lambda value: read(value.name) if isinstance(value, _Frozen) else value)


def _deserves_file(tensor: Any) -> bool:
    return is_dense(tensor) and tensor.numel() * tensor.element_size() >= _BYTES_MIN
