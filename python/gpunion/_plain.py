"""The three lines for plain loops: `resume`, `range` and `batches`."""

from __future__ import annotations

import builtins
import contextlib
from collections.abc import Generator, Iterable, Iterator
from typing import Any, Callable, Generic, TypeVar

from . import _job
from ._loop import Loop

T = TypeVar("T")


class Run:
    """The objects of a training. Each loop over `range`, or over `batches` outside such a loop, is one fit."""

    def __init__(self, *objects: object) -> None:
        self._objects = objects
        self._in_range = False
        # The fit of the running `range`. It is `None` also if that fit cannot be saved.
        self._loop: Loop | None = None

    def range(self, *arguments: int) -> Iterable[int]:
        """Is like the built-in `range`, but begins at the epoch in which the training was saved.

        If the training had finished, the objects and variables get their final state and the loop is empty.
        """
        epochs = builtins.range(*arguments)
        if not _job.active():
            return epochs
        return Repeatable(lambda: self._epochs(epochs, None), epochs)

    def batches(self, loader: Iterable[T], accumulate: int = 1) -> Iterable[T]:
        """Yields the loader's batches, from the place at which the training was saved.

        `accumulate` batches make one step of the optimiser. The training is saved only between two steps.
        """
        if not isinstance(accumulate, int) or accumulate < 1:
            raise ValueError(f"accumulate must be a positive whole number, not {accumulate!r}")
        if not _job.active():
            return loader
        return Repeatable(lambda: self._batches(loader, accumulate), loader)

    def finish(self) -> None:
        """Saves the result of a training that is about to leave its loop early. All ranks must call it.

        Without this call, a later attempt of the job repeats that training from its last save.
        """
        if self._loop is not None:
            self._loop.finish()

    def _epochs(self, epochs: builtins.range, only_loader: object) -> Generator[int, None, None]:
        if self._in_range:
            if self._loop is not None:
                self._loop.abandon("one run.range is inside another; use the built-in range for the inner loop")
            yield from epochs
            return
        self._in_range = True
        try:
            self._loop = Loop.begin(self._objects, epochs, only_loader)
            yield from epochs if self._loop is None else self._loop.epochs()
        finally:
            if self._loop is not None:
                self._loop.close()
            self._loop = None
            self._in_range = False

    def _batches(self, loader: Iterable[T], accumulate: int) -> Iterator[T]:
        if self._loop is not None:
            yield from self._loop.batches(loader, accumulate)
        elif self._in_range:
            yield from loader
        else:
            with contextlib.closing(self._epochs(builtins.range(1), loader)) as only_epoch:
                for _ in only_epoch:
                    yield from self._batches(loader, accumulate)


class Repeatable(Generic[T]):
    """An iterable that has the length and the attributes of what it stands for, as it has outside a job."""

    def __init__(self, iterate: Callable[[], Iterator[T]], original: Any) -> None:
        self._iterate = iterate
        self._original = original

    def __iter__(self) -> Iterator[T]:
        return self._iterate()

    def __len__(self) -> int:
        return len(self._original)

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original, name)
