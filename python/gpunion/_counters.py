"""Lets an `enumerate` around a resumed loop count on from the saved place."""

from __future__ import annotations

import ctypes
import gc
import itertools
from types import GeneratorType
from typing import Any

from . import _stack

_WRAPPERS = (enumerate, zip, itertools.islice)
_PROBE = 0x5EED


def capture() -> list[int | None]:
    """Returns the count of each wrapper that now waits for an item, or `None` for one that has no count."""
    return [_index_of(each).value if _has_index(each) else None for each in _waiting()]


def restore(counts: list[int | None]) -> list[str]:
    """Sets what `capture` has returned, and returns names for the wrappers that are not back at their place."""
    behind = []
    for wrapper, count in zip(_waiting(), itertools.chain(counts, itertools.repeat(None))):
        if count is not None and _has_index(wrapper):
            _index_of(wrapper).value = count
        else:
            behind.append(f"the place of {type(wrapper).__name__}()")
    return behind


def advance(count: int) -> list[str]:
    """Is like `restore`, for wrappers that have missed `count` items."""
    return restore([None if each is None else each + count for each in capture()]) if count else []


def _waiting() -> list[Any]:
    """Returns the wrappers of the running generators, from the inside out. Only the garbage collector sees them."""
    depths = {frame: depth for depth, frame in enumerate(_stack.callers())}
    found = {}
    for wrapper in [each for each in gc.get_objects() if type(each) in _WRAPPERS]:
        for part in gc.get_referents(wrapper):
            for source in part if type(part) is tuple else [part]:
                if type(source) is GeneratorType and source.gi_frame in depths:
                    found[depths[source.gi_frame]] = wrapper
    return [found[depth] for depth in sorted(found)]


def _index_of(counter: Any) -> ctypes.c_ssize_t:
    """Python has no way to set the index, which is the object's first field."""
    return ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)


def _has_index(wrapper: object) -> bool:
    probe = enumerate("", _PROBE)
    return type(wrapper) is enumerate and _index_of(probe).value == _PROBE
