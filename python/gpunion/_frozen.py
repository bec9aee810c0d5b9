"""Puts frozen weights into files of their own, which later saves use again while the weights stay as they are.

A file is named by its contents, because programs change frozen weights too, such as those of a moving average.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any, Callable

from ._tensors import fingerprint, found, is_dense, mapped, view_key

PREFIX = "frozen-"
_WEIGHT_BYTES_MIN = 1 << 12
_FILE_BYTES_MIN = 128 << 20


class _Frozen:
    """Stands for one of a file's weights in a state. These themselves are not pickled."""

    def __init__(self, name: str, weights: list[Any], index: int) -> None:
        self.name = name
        self.weights = weights
        self.index = index

    def __getstate__(self) -> dict[str, object]:
        return {"name": self.name, "index": self.index}


def marked(state: Any, weights: Iterable[Any]) -> Any:
    """Marks the tensors of a state that are among the frozen `weights`."""
    keys = {view_key(each) for each in weights if is_dense(each) and _bytes(each) >= _WEIGHT_BYTES_MIN}
    held = {view_key(each): each.detach() for each in found(state, is_dense) if view_key(each) in keys}
    marks: dict[object, _Frozen] = {}
    for group in _groups(held.values()):
        name = PREFIX + fingerprint(group)
        marks.update((view_key(each), _Frozen(name, group, index)) for index, each in enumerate(group))
    return mapped(state, lambda value: marks.get(view_key(value), value) if is_dense(value) else value)


def files_of(state: Any) -> dict[str, list[Any]]:
    """Returns the marked weights by the names of their files."""
    return {each.name: each.weights for each in found(state, lambda value: isinstance(value, _Frozen))}


def alone(tensor: Any) -> Any:
    """PyTorch saves a tensor's whole storage, which may hold all of a model's weights."""
    storage = tensor.untyped_storage() if hasattr(tensor, "untyped_storage") else tensor.storage()
    return tensor.to("cpu", copy=True) if storage.nbytes() > 2 * _bytes(tensor) else tensor


def resolved(state: Any, read: Callable[[str], Any]) -> Any:
    read_once = functools.lru_cache(maxsize=None)(read)
    return mapped(state, lambda value: read_once(value.name)[value.index] if isinstance(value, _Frozen) else value)


def _groups(weights: Iterable[Any]) -> list[list[Any]]:
    groups: list[list[Any]] = []
    room = 0
    for weight in weights:
        if room <= 0:
            groups.append([])
            room = _FILE_BYTES_MIN
        groups[-1].append(weight)
        room -= _bytes(weight)
    return groups


def _bytes(tensor: Any) -> int:
    return int(tensor.numel() * tensor.element_size())
