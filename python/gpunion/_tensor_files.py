"""Moves the tensors of a state into files of their own, which can be written side by side.

Later saves use a file of frozen weights again. It is named by its contents, because programs change frozen weights too,
such as those of a moving average.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any, Callable

from ._tensors import fingerprint, found, is_dense, mapped, view_key

FROZEN_PREFIX = "frozen-"
FILE_BYTES = 128 << 20
_TENSOR_BYTES_MIN = 1 << 12


class _Reference:
    """Stands for one of a file's tensors in a state. These themselves are not pickled."""

    def __init__(self, name: str, tensors: list[Any], index: int) -> None:
        self.name = name
        self.tensors = tensors
        self.index = index

    def __getstate__(self) -> dict[str, object]:
        return {"name": self.name, "index": self.index}


def mark_frozen(state: Any, weights: Iterable[Any]) -> Any:
    """Replaces the tensors of a state that are among the frozen `weights`."""
    keys = {view_key(each) for each in weights if is_dense(each)}
    groups = _groups(state, lambda tensor: view_key(tensor) in keys)
    return _referring(state, [(FROZEN_PREFIX + fingerprint(group), group) for group in groups])


def of(state: Any) -> dict[str, list[Any]]:
    """Returns the files to which a state refers."""
    return {each.name: each.tensors for each in found(state, lambda value: isinstance(value, _Reference))}


def split(name: str, state: Any) -> dict[str, Any]:
    """Returns the file of a state, and further ones if that would be large."""
    groups = _groups(state, lambda tensor: not _is_small_view(tensor))[1:]
    files = {f"{name}.{number}": group for number, group in enumerate(groups, 1)}
    return {name: _referring(state, files.items()), **files}


def has_large_tensor(state: Any) -> bool:
    return any(_storage_bytes(tensor) > FILE_BYTES for tensor in found(state, is_dense))


def alone(tensor: Any) -> Any:
    return tensor.to("cpu", copy=True) if _is_small_view(tensor) else tensor


def resolved(state: Any, read: Callable[[str], Any]) -> Any:
    read_once = functools.lru_cache(maxsize=None)(read)
    return mapped(state, lambda value: read_once(value.name)[value.index] if isinstance(value, _Reference) else value)


def _groups(state: Any, is_wanted: Callable[[Any], bool]) -> list[list[Any]]:
    tensors = {view_key(each): each for each in found(state, is_dense) if _bytes(each) >= _TENSOR_BYTES_MIN}
    groups: list[list[Any]] = []
    room = 0
    for tensor in filter(is_wanted, tensors.values()):
        if room <= 0:
            groups.append([])
            room = FILE_BYTES
        groups[-1].append(tensor)
        room -= _bytes(tensor)
    return groups


def _referring(state: Any, files: Iterable[tuple[str, list[Any]]]) -> Any:
    references: dict[object, _Reference] = {}
    for name, group in files:
        references.update((view_key(each), _Reference(name, group, index)) for index, each in enumerate(group))
    return mapped(state, lambda value: references.get(view_key(value), value) if is_dense(value) else value)


def _is_small_view(tensor: Any) -> bool:
    """PyTorch saves a tensor's whole storage, which may hold all of a model's weights."""
    return _storage_bytes(tensor) >= 2 * _bytes(tensor)


def _storage_bytes(tensor: Any) -> int:
    return int((tensor.untyped_storage() if hasattr(tensor, "untyped_storage") else tensor.storage()).nbytes())


def _bytes(tensor: Any) -> int:
    return int(tensor.numel() * tensor.element_size())
