"""Keeps the tensors that a training writes in place, where loading would put copies: a CUDA graph holds their memory."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import Any, Tuple

from ._tensors import is_dense
from ._weights import by_plain_name

Path = Tuple[Any, ...]

_PATH_LENGTH_MAX = 6


class OwnTensors:
    """Follows the tensors that the named dicts and lists and the modules have under public names at the start."""

    def __init__(self, objects: Sequence[Any], modules: Sequence[Any]) -> None:
        self._objects = objects
        self._modules = modules
        self._first = {path: weakref.ref(tensor) for path, tensor in _tensors_in(self._roots(), ())}

    def in_place(self) -> list[Path]:
        """Returns the places that still have their first tensor."""
        roots = self._roots()
        return [path for path, first in self._first.items() if is_dense(first()) and first() is _at(roots, path)]

    @contextlib.contextmanager
    def keeping(self, paths: Sequence[Path]) -> Iterator[None]:
        """Copies what is loaded meanwhile at these places into their first tensors, and puts those back."""
        held: dict[Path, Any] = {path: self._first[path]() for path in paths if path in self._first}
        yield
        roots = self._roots()
        for path, own in held.items():
            loaded = _at(roots, path)
            if is_dense(own) and is_dense(loaded) and (own.shape, own.dtype) == (loaded.shape, loaded.dtype):
                # PyTorch refuses to write to some tensors, such as expanded ones. So it did for the training.
                with contextlib.suppress(RuntimeError):
                    if own is not loaded and not own.equal(loaded.to(own.device)):
                        own.copy_(loaded)
                    _at(roots, path[:-1])[path[-1]] = own

    def _roots(self) -> list[Any]:
        parts = [by_plain_name(module.named_modules()) for module in self._modules]
        attributes = {
            f"{number} {name}": vars(part) for number, each in enumerate(parts) for name, part in each.items()
        }
        return [list(self._objects), attributes]


def _tensors_in(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    if is_dense(value) and not value.requires_grad:
        yield path, value
    elif isinstance(value, (dict, list)) and len(path) < _PATH_LENGTH_MAX:
        for key, item in enumerate(value) if isinstance(value, list) else value.items():
            if type(item) not in (int, float, str) and type(key) in (int, str) and not str(key).startswith("_"):
                yield from _tensors_in(item, (*path, key))


def _at(value: Any, path: Path) -> Any:
    for key in path:
        is_in_list = isinstance(value, list) and isinstance(key, int) and key < len(value)
        value = value[key] if is_in_list or (isinstance(value, dict) and key in value) else None
    return value
