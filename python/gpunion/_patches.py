"""Changes an attribute of a framework's object or class for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """An object's class stays as it is."""
    previous = [vars(owner)[name]] if name in vars(owner) else []
    setattr(owner, name, value)
    try:
        yield
    finally:
        if previous:
            setattr(owner, name, previous[0])
        elif name in vars(owner):
            delattr(owner, name)
