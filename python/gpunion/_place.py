"""The place in an epoch's data, and the way back to it.

The generators are noted at the start of the epoch, before its first fetch and before the latest fetches. To return,
they are set as they were, and the epoch's batches so far are fetched and dropped. That repeats the order of the data
and the augmentation in the loader's workers. The latest fetches matter because some loaders read one batch ahead.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Callable, cast

from . import _generators, _ranks
from ._digest import digest, is_stream
from ._messages import TrainingError, guard, say_once

# If fetching the epoch's batches again would take longer, they are skipped where the loader allows it.
REPLAY_LIMIT_S = 120.0
_ESTIMATE_AFTER_S = 10.0
_LATEST_FETCHES = 3
_LEAVES_MAX = 8


class Place:
    """Follows one loader. Only `fetch` and `replay` raise, with the errors of the loader."""

    def __init__(self, loader: Any, generators: Sequence[Any] = ()) -> None:
        self.loader = loader
        # The number of batches that this epoch has fetched.
        self.fetched = 0
        self._own = [*_generators.of_loader(loader), *generators]
        self._numpy_reader = _generators.NumpyReader()
        self._epochs = 0
        self._start: dict[str, Any] | None = None
        self._before: dict[int, dict[str, Any]] = {}
        self._batches: dict[int, list[tuple[Any, int]]] = {}

    def begin_epoch(self) -> None:
        """Notes the start of an epoch. Call it just before the loader's iterator is made."""
        self.fetched = 0
        self._epochs += 1
        self._start = None
        self._before = {}
        self._batches = {}
        with guard("note the place in the data"):
            self._start = _generators.capture(self._own)

    def fetch(self, fetch_next: Callable[[], Any]) -> Any:
        """Returns `fetch_next()`, and notes the fetch."""
        with guard("note the place in the data"):
            self._before[self.fetched] = _generators.capture(self._own, self._numpy_reader)
        batch = fetch_next()
        with guard("note the place in the data"):
            self._batches[self.fetched] = [(leaf, _changes(leaf)) for leaf in _leaves(batch)]
        self._batches.pop(self.fetched - 2, None)
        if self.fetched > _LATEST_FETCHES:
            self._before.pop(self.fetched - _LATEST_FETCHES, None)
        self.fetched += 1
        return batch

    def state(self, *, ahead: bool = False) -> dict[str, Any]:
        """Returns the place and the present generators; with `ahead`, as they were before the latest fetch."""
        if self._start is None:
            raise TrainingError("the place in the data is not known")
        fetched = self.fetched - 1 if ahead else self.fetched
        return {
            "fetched": fetched,
            "epochs": self._epochs,
            "start": self._start,
            "before": dict(self._before),
            "now": self._before[fetched] if ahead else _generators.capture(self._own),
            "last batch": self._batch_digest(fetched - 1),
            "loader": self.loader.state_dict() if _keeps_its_place(self.loader) and not ahead else None,
        }

    def replay(
        self,
        saved: dict[str, Any],
        make_iterator: Callable[[], Iterator[Any]] | None = None,
        skipping: Callable[[int], Iterable[Any] | None] | None = None,
    ) -> Iterator[Any]:
        """Returns an iterator at the saved place, and sets all generators as they were there.

        This takes the place of `begin_epoch`. `skipping(n)` returns a loader that leaves out its first n batches
        without reading them, or `None`; it is used if reading them takes too long.
        """
        if saved["loader"] is not None and saved["fetched"] > 0:
            self.loader.load_state_dict(saved["loader"])
            iterator = make_iterator() if make_iterator else iter(self.loader)
        else:
            iterator = self._fetch_again(saved, make_iterator or (lambda: iter(self.loader)), skipping)
        self.fetched = saved["fetched"]
        self._epochs = saved["epochs"]
        self._start = saved["start"]
        self._before = dict(saved["before"])
        _generators.restore(saved["now"], self._own)
        self._numpy_reader = _generators.NumpyReader()
        return iterator

    def _open(self, saved: dict[str, Any], make_iterator: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        if saved["epochs"] > 1 and has_persistent_workers(self.loader):
            # Only a loader's first iterator draws a seed for persistent workers.
            next(make_iterator(), None)
        _generators.restore(saved["start"], self._own)
        return make_iterator()

    def _fetch_again(
        self,
        saved: dict[str, Any],
        make_iterator: Callable[[], Iterator[Any]],
        skipping: Callable[[int], Iterable[Any] | None] | None,
    ) -> Iterator[Any]:
        count = saved["fetched"]
        iterator = self._open(saved, make_iterator)
        self._batches = {}
        started = time.monotonic()
        for index in range(count):
            if index in saved["before"]:
                _generators.restore(saved["before"][index], self._own)
            try:
                batch = next(iterator)
            except StopIteration:
                raise TrainingError(f"the data ends after {index} batches, and {count} had been used") from None
            if index == 0:
                # The first batch includes the start of the workers, which says nothing about the others.
                started = time.monotonic()
            elif index < count - 1 and skipping is not None and _takes_too_long(started, index, count):
                shorter = skipping(count - 1)
                skipping = None
                if shorter is not None:
                    return self._skip(saved, shorter)
        if count > 0:
            self._batches[count - 1] = [(leaf, _changes(leaf)) for leaf in _leaves(batch)]
            if saved["last batch"] not in (None, self._batch_digest(count - 1)):
                say_once(
                    "the last batch before the save is different when it is read again, as with random augmentation in "
                    "persistent workers; the weights will not equal those of an undisturbed run"
                )
        return iterator

    def _skip(self, saved: dict[str, Any], shorter: Iterable[Any]) -> Iterator[Any]:
        say_once(
            f"reading {saved['fetched']} batches again would take more than {REPLAY_LIMIT_S:.0f} s, so they are "
            "skipped; the order of the data stays, but random augmentation in this epoch may differ"
        )
        iterator = self._open(saved, lambda: iter(shorter))
        # The sampler draws the epoch's order at the first fetch, so the last batch before the save is fetched.
        _generators.restore(saved["before"][0], self._own)
        next(iterator)
        return iterator

    def _batch_digest(self, index: int) -> str | None:
        """Returns `None` if the batch is not known, or if the program has changed it in place."""
        leaves = self._batches.get(index)
        if leaves is None or any(_changes(leaf) != changes for leaf, changes in leaves):
            return None
        return digest([leaf for leaf, _ in leaves])


def rescaled(saved: dict[str, Any], fetched: int) -> dict[str, Any]:
    """Returns a saved place for another number of ranks, each of which has then `fetched` batches."""
    before = {index: state for index, state in saved["before"].items() if index == 0}
    return {**saved, "fetched": fetched, "before": before, "last batch": None, "loader": None}


def has_fixed_order(loader: Any) -> bool:
    """Returns whether the order of Accelerate's loader depends neither on the ranks nor on their generators."""
    sampler = loader
    while (inner := getattr(sampler, "batch_sampler", None) or getattr(sampler, "sampler", None)) is not None:
        sampler = inner
    return type(sampler).__name__ in ("SeedableRandomSampler", "SequentialSampler")


def has_persistent_workers(loader: object) -> bool:
    return bool(getattr(loader, "persistent_workers", False))


def skipping_loader(loader: Any, count: int) -> Iterable[Any] | None:
    """Returns a loader like PyTorch's or Accelerate's `loader` without its first batches, or `None` for any other."""
    torch = sys.modules.get("torch")
    if torch is None or getattr(loader, "batch_sampler", None) is None:
        return None
    if is_stream(loader.dataset):
        return None
    if type(loader).__module__.startswith("accelerate."):
        return _skipping_accelerate_loader(loader, count)
    if type(loader) is not torch.utils.data.DataLoader:
        return None
    names = ["num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "generator"]
    if loader.num_workers:
        names += ["multiprocessing_context", "prefetch_factor", "persistent_workers"]
    settings = {name: getattr(loader, name) for name in names}
    batches = _LaterBatches(loader.batch_sampler, count)
    return cast("Iterable[Any]", torch.utils.data.DataLoader(loader.dataset, batch_sampler=batches, **settings))


def _skipping_accelerate_loader(loader: Any, count: int) -> Iterable[Any] | None:
    """Each rank decides by its own clock to skip, so the new loader must not need the other ranks."""
    if type(loader).__name__ != "DataLoaderShard":
        return None
    if _ranks.world()[1] > 1 and not has_fixed_order(loader):
        return None
    shorter = sys.modules["accelerate"].skip_first_batches(loader, count)
    shorter.rng_types = None
    return cast("Iterable[Any]", shorter)


class _LaterBatches:
    def __init__(self, batch_sampler: Iterable[Any], skipped: int) -> None:
        self._batch_sampler = batch_sampler
        self._skipped = skipped

    def __iter__(self) -> Iterator[Any]:
        yield from itertools.islice(self._batch_sampler, self._skipped, None)


def _takes_too_long(started: float, done: int, count: int) -> bool:
    elapsed = time.monotonic() - started
    return elapsed >= min(_ESTIMATE_AFTER_S, REPLAY_LIMIT_S) and elapsed / done * count > REPLAY_LIMIT_S


def _keeps_its_place(loader: object) -> bool:
    # Accelerate's loaders have both methods even if the loader that they wrap has none.
    has_methods = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
    return has_methods and bool(getattr(loader, "use_stateful_dataloader", True))


def _leaves(batch: Any, depth: int = 3) -> list[Any]:
    """Returns the first values in a batch. The batch itself is not kept, because programs remove its entries."""
    if depth == 0 or not isinstance(batch, (Mapping, list, tuple)):
        return [batch]
    items = itertools.islice(batch.values() if isinstance(batch, Mapping) else batch, _LEAVES_MAX)
    return [leaf for item in items for leaf in _leaves(item, depth - 1)][:_LEAVES_MAX]


def _changes(leaf: object) -> int:
    """Returns how often a tensor was changed in place, if PyTorch says so. Only a warning depends on it."""
    try:
        return int(getattr(leaf, "_version", 0))
    except (RuntimeError, TypeError, ValueError):
        return 0
