"""Copies plain values for a save, and puts them back so that whatever referred to them still does.

An object that existed before the loop has an *origin*: the variable and the keys that led to it then. A later attempt
finds its own object there, and restores the contents in place. A value without an origin becomes a new object.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
import enum
import functools
import itertools
import pathlib
import pickle
import sys
import weakref
from typing import Any, Callable, Tuple

from . import _files, _numbers
from ._marks import ATOMS, Marker, is_array, is_container, is_plain_tensor
from ._tensors import is_torch

Origin = Tuple[Any, ...]

_IMMUTABLE = (range, pathlib.PurePath, datetime.date, datetime.timedelta, enum.Enum)
_MUTABLE = (list, dict, set, collections.deque, collections.OrderedDict, collections.defaultdict, collections.Counter)
_ORIGINS_PER_VARIABLE = 2048
# What an item counts besides its bytes, so that a limit in bytes also limits the time of a save.
_ATOM_COST = 64
_CONTAINER_COST = 1024
_ARRAY_COST = 8192


class NotPlain(Exception):
    """A value is too large, or holds an object that cannot be copied."""


def contents(root: Origin, value: Any) -> list[tuple[Origin, Any]]:
    """Returns the value and the first objects in its plain containers that can change, each behind its origin."""
    found = [(root, value)]
    for origin, each in found:
        if type(each) in (*_MUTABLE, tuple) and type(each) is not set:
            items = each.items() if isinstance(each, dict) else enumerate(each)
            for key, item in list(itertools.islice(items, _ORIGINS_PER_VARIABLE - len(found))):
                if type(key) in ATOMS and type(item) not in ATOMS and not isinstance(item, _IMMUTABLE):
                    found.append(((*origin, key), item))
    return found


class Origins:
    """Follows objects without keeping their memory from being freed."""

    def __init__(self, *, holds: bool) -> None:
        # The objects by their origins, for as long as something may be restored into them.
        self.held: dict[Origin, Any] | None = {} if holds else None
        self._weak: dict[int, tuple[Origin, Callable[[], Any]]] = {}
        # Lists and dicts have no weak references. Only those that are a variable's whole value are followed.
        self._strong: dict[int, tuple[Origin, Any]] = {}

    def note(self, root: Origin, value: Any, *, with_contents: bool = True) -> None:
        if type(value) in _MUTABLE:
            self._strong.setdefault(id(value), (root, value))
        for origin, each in contents(root, value) if with_contents else [(root, value)]:
            if self.held is not None:
                self.held[origin] = each
            if not is_container(each) and self.find(each) is None:
                with contextlib.suppress(TypeError):
                    self._weak[id(each)] = (origin, weakref.ref(each))

    def find(self, value: object) -> Origin | None:
        if id(value) in self._strong:
            return self._strong[id(value)][0]
        entry = self._weak.get(id(value))
        return entry[0] if entry is not None and entry[1]() is value else None

    def release_unused(self) -> None:
        # The entry has one reference, and the call has another.
        for address in [address for address, entry in self._strong.items() if sys.getrefcount(entry[1]) <= 2]:
            del self._strong[address]


class _Packed:
    """A container or an array. Without `content`, it stands for the object at `origin` as that is."""

    def __init__(self, origin: Origin | None, content: Any = None) -> None:
        self.origin = origin
        self.content = content
        # Makes an empty container, or a tuple of the items. It is `None` for an array.
        self.make: Callable[..., Any] | None = None
        self.attributes: dict[str, Any] = {}
        self.requires_grad = False
        self.is_detached = False
        # Whether other contents at the origin are overwritten. They may be a view of data that no step has written to.
        self.overwrites = True


class Packer:
    """Packs the values of one save. Those that share an object still do so when they are unpacked."""

    def __init__(self, marker: Marker, find: Callable[[Any], Origin | None], is_steady: Callable[[Any], bool]) -> None:
        """`is_steady` says whether a later attempt has the object at an origin as it is now, without help."""
        self.bytes = 0
        self._marker = marker
        self._find = find
        self._is_steady = is_steady
        self._limit = 0
        self._spared = ""
        self._done: dict[int, _Packed] = {}

    def pack(self, value: Any, bytes_max: int, *, spared: str = "") -> Any:
        """Raises `NotPlain`. An array whose origin begins with `spared` is replaced instead of overwritten."""
        bytes_before, count_before = self.bytes, len(self._done)
        self._limit = self.bytes + bytes_max
        self._spared = spared
        try:
            return self._pack(value)
        except Exception as error:
            self.bytes = bytes_before
            while len(self._done) > count_before:
                self._done.popitem()
            raise NotPlain from error

    def _spend(self, count: int) -> None:
        self.bytes += count
        if self.bytes > self._limit:
            raise NotPlain

    def _pack(self, value: Any) -> Any:
        if type(value) in ATOMS:
            self._spend(_ATOM_COST + (len(value) if isinstance(value, (str, bytes)) else 0))
            return value
        if id(value) in self._done:
            return self._done[id(value)]
        if isinstance(value, _IMMUTABLE) or (is_array(value) and not hasattr(value, "__setitem__")):
            self._spend(_CONTAINER_COST + len(pickle.dumps(value)))
            return value
        origin = self._find(value)
        if origin is None and is_torch(value, "Module"):
            return self._pack_own_model(value)
        packed = self._done[id(value)] = _Packed(origin)
        if origin is not None and self._is_steady(origin):
            self._spend(_ATOM_COST)
        elif is_container(value):
            self._pack_container(packed, value)
        elif is_torch(value, "Tensor") and self._marker.is_saved(value):
            packed.origin = self._find(self._saved_tensors[_layout(value)])
            packed.is_detached = True
        else:
            self._pack_array(packed, value)
        return packed

    def _pack_own_model(self, model: Any) -> Any:
        """Takes a model that shares nothing with the saved ones, such as a deep copy of the best."""
        tensors = _files.tensors_in(model)
        if any(map(self._marker.is_saved, [*tensors, *model.modules()])):
            raise NotPlain
        self._spend(sum(_ARRAY_COST + each.numel() * each.element_size() for each in tensors))
        return model

    @functools.cached_property
    def _saved_tensors(self) -> dict[object, Any]:
        """A `state_dict()` that the program keeps holds other tensors with the memory of these."""
        return {_layout(each): each for each in self._marker.tensors()}

    def _pack_container(self, packed: _Packed, value: Any) -> None:
        self._spend(_CONTAINER_COST + len(value) * _ATOM_COST)
        packed.make = _maker(value, has_origin=packed.origin is not None)
        items = [*value, *value.values()] if isinstance(value, dict) else list(value)
        is_numbers = {int, float}.issuperset(map(type, items))
        packed.content = items if is_numbers else [self._pack(item) for item in items]
        # The `state_dict()` of a module has the versions of its parts here.
        packed.attributes = {name: self._pack(item) for name, item in getattr(value, "__dict__", {}).items()}

    def _pack_array(self, packed: _Packed, value: Any) -> None:
        packed.overwrites = packed.origin is not None and packed.origin[0] != self._spared
        if is_plain_tensor(value):
            self._spend(_ARRAY_COST + value.numel() * value.element_size())
            packed.content = _numbers.copied(value.detach())
            packed.requires_grad = value.requires_grad and value.is_leaf
        elif is_array(value) and type(value).__name__ == "ndarray" and not value.dtype.hasobject:
            self._spend(_CONTAINER_COST + value.nbytes)
            packed.content = value.copy(order="K")
        else:
            raise NotPlain


class Unpacker:
    def __init__(self, held: dict[Origin, Any]) -> None:
        self._held = held
        self._done: dict[int, Any] = {}

    def unpack(self, packed: Any) -> Any:
        if not isinstance(packed, _Packed):
            return packed
        if id(packed) not in self._done:
            present = None if packed.origin is None else self._held.get(packed.origin)
            if packed.content is None:
                if present is None:
                    raise LookupError(f"this attempt has nothing at {packed.origin}")
                self._done[id(packed)] = present.detach() if packed.is_detached else present
            elif packed.make is None:
                self._done[id(packed)] = _restored_array(packed, present)
            else:
                self._unpack_container(packed, packed.make, present)
        return self._done[id(packed)]

    def _unpack_container(self, packed: _Packed, make: Callable[..., Any], present: Any) -> None:
        if isinstance(make, type) and issubclass(make, (tuple, frozenset)):
            self._done[id(packed)] = getattr(make, "_make", make)([self.unpack(item) for item in packed.content])
            return
        empty = make()
        container: Any = present if type(present) is type(empty) else empty
        self._done[id(packed)] = container
        items = [self.unpack(item) for item in packed.content]
        container.clear()
        if isinstance(container, dict):
            for key, item in zip(items, items[len(items) // 2 :]):
                container[key] = item
        elif isinstance(container, set):
            container.update(items)
        else:
            container.extend(items)
        for name, item in packed.attributes.items():
            setattr(container, name, self.unpack(item))


def _maker(container: Any, *, has_origin: bool) -> Callable[..., Any]:
    kind: Any = type(container)
    if kind is collections.deque:
        return functools.partial(kind, maxlen=container.maxlen)
    if kind is collections.defaultdict:
        # The dict at the origin keeps its own factory, which is often a lambda and cannot be pickled.
        kind = functools.partial(kind, None if has_origin else container.default_factory)
    elif kind not in (*_MUTABLE, tuple, frozenset) and not hasattr(kind, "_make") and kind.__name__ != "Size":
        raise NotPlain
    _check_pickling(kind)
    return kind  # type: ignore[no-any-return]


@functools.lru_cache(maxsize=64)
def _check_pickling(value: object) -> None:
    pickle.dumps(value)


def _layout(tensor: Any) -> object:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def _restored_array(packed: _Packed, present: Any) -> Any:
    saved = _numbers.placed(packed.content)
    is_tensor = is_torch(saved, "Tensor")
    if is_array(present) and (present.shape, str(present.dtype)) == (saved.shape, str(saved.dtype)):
        target, saved = (present.detach(), saved.to(present.device)) if is_tensor else (present, saved)
        if (target == saved).all():
            return present
        if packed.overwrites:
            target[...] = saved
            return present
    return saved.requires_grad_(packed.requires_grad) if is_tensor else saved
