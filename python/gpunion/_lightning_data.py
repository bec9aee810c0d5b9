"""The place of a Lightning fit in its data. Lightning reads all loaders of a stage through one `CombinedLoader`."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator
from typing import Any, Callable

from . import _digest, _generators, _place
from ._checkpoint import Checkpoint
from ._messages import TrainingError, guard
from ._patches import replaced


class TrainingData:
    """Follows the training's current `CombinedLoader`, which Lightning may replace at the start of an epoch."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._followed: Any = None
        self._place: _place.Place | None = None
        self._replaying = False
        # The generators before each fetch of this epoch that began a shorter loader again, and so shuffled it.
        self._restarts: dict[int, dict[str, Any]] = {}
        self._until_end = contextlib.ExitStack()

    def close(self) -> None:
        self._until_end.close()

    def order(self) -> dict[str, Any] | None:
        """Returns the settings of the `DistributedSampler` that deals the samples out to all ranks, if one does."""
        data = sys.modules["torch"].utils.data
        batches = [getattr(loader, "batch_sampler", None) for loader in _loaders(self._loop)]
        if list(map(type, batches)) != [data.BatchSampler] or self._trainer.reload_dataloaders_every_n_epochs:
            return None
        sampler = vars(batches[0])["sampler"]
        if type(sampler) is not data.DistributedSampler or sampler.num_replicas != self._trainer.world_size:
            return None
        return {"shuffle": sampler.shuffle, "seed": sampler.seed, "drop_last": sampler.drop_last}

    def keep_order(self, saved: dict[str, Any] | None) -> None:
        """Lightning gives a single device no `DistributedSampler`, and so another order than the ranks had."""
        if saved is not None and self.order() is None:
            (loader,) = _loaders(self._loop)
            ranks = (self._trainer.world_size, self._trainer.global_rank)
            sampler = sys.modules["torch"].utils.data.DistributedSampler(loader.dataset, *ranks, **saved)
            self._until_end.enter_context(replaced(loader.batch_sampler, "sampler", sampler))

    def describe(self) -> list[object]:
        return [
            [getattr(loader, "batch_size", None), _digest.data(getattr(loader, "dataset", loader))]
            for loader in _loaders(self._loop)
        ]

    def follows(self, combined: Any) -> bool:
        return combined is self._loop._combined_loader and not self._replaying

    def iterate(self, original: Callable[[], Any]) -> Any:
        """Takes the place of `CombinedLoader.__iter__`."""
        with guard("note the place in the data"):
            if self._place is None or self._followed is not self._loop._combined_loader:
                self._place = None
                self._followed = self._loop._combined_loader
                self._place = _new_place(self._followed.flattened)
            self._restarts = {}
            self._place.begin_epoch()
        return original()

    def fetch(self, original: Callable[[], Any]) -> Any:
        """Takes the place of `CombinedLoader.__next__`."""
        if self._place is None:
            return original()
        if not isinstance(self._place.loader, _SeveralLoaders):
            return self._place.fetch(original)
        positions = _positions(self._followed)
        before = _generators.capture()
        batch = self._place.fetch(original)
        if any(map(_began_again, positions, _positions(self._followed))):
            self._restarts[self._place.fetched - 1] = before
        return batch

    def capture(self) -> dict[str, Any]:
        if self._place is None:
            raise TrainingError("the place in the data is not known")
        fetcher = self._loop._data_fetcher
        validation = self._loop.epoch_loop.val_loop
        return {
            "place": self._place.state(),
            "order": self.order(),
            "restarts": self._restarts,
            # Lightning reads a loader without a length one batch ahead.
            "fetcher": {name: value for name, value in vars(fetcher).items() if name in ("fetched", "done", "batches")},
            "validation epoch": validation._last_val_dl_reload_epoch,
            "validation workers": [getattr(loader, "_iterator", None) is not None for loader in _loaders(validation)],
            "validation generators": _generator_states(validation),
        }

    def capture_generators(self) -> list[list[Any]]:
        """Returns the states of the loaders' own generators, which a later fit may go on using."""
        return [_generator_states(loop) for loop in (self._loop, self._loop.epoch_loop.val_loop)]

    def restore_generators(self, states: list[list[Any]]) -> None:
        for loop, saved in zip((self._loop, self._loop.epoch_loop.val_loop), states):
            _set_generator_states(loop, saved)

    def restore(self, saved: dict[str, Any], checkpoint: Checkpoint) -> None:
        """Returns to the saved place, and sets all generators as they were there."""
        assert self._place is not None
        if checkpoint.is_resized:
            saved["fetcher"]["fetched"] = checkpoint.rescaled(saved["fetcher"]["fetched"])
            saved["place"] = _place.rescaled(saved["place"], saved["fetcher"]["fetched"])
        combined = self._followed
        if saved["place"]["epochs"] == 1:
            # The saved epoch's iterator started the persistent workers, so this one must too.
            combined.reset()
        self._restarts = saved["restarts"]
        self._replaying = True
        try:
            iterator = self._place.replay(saved["place"], self._iterate_again, self._skipping_loader)
        finally:
            self._replaying = False
        if not isinstance(iterator, _Replay):
            combined._iterator.iterators = [iterator]
        combined._iterator._idx = self._place.fetched
        fetcher = self._loop._data_fetcher
        vars(fetcher).update(saved["fetcher"])
        fetcher._start_profiler = self._loop.epoch_loop._on_before_fetch
        fetcher._stop_profiler = self._loop.epoch_loop._on_after_fetch

    def restore_validation(self, saved: dict[str, Any]) -> None:
        """Makes the loaders and persistent workers that validation had. Making them later would draw random numbers."""
        validation = self._loop.epoch_loop.val_loop
        if not saved["validation workers"]:
            return
        if validation._combined_loader is None or saved["validation epoch"] > validation._last_val_dl_reload_epoch:
            self._load_validation(max(saved["validation epoch"], 0))
        for loader, had_workers in zip(_loaders(validation), saved["validation workers"]):
            if had_workers and _place.has_persistent_workers(loader):
                iter(loader)
        validation._last_val_dl_reload_epoch = saved["validation epoch"]
        _set_generator_states(validation, saved["validation generators"])

    def start_again(self) -> None:
        """Makes the loaders of the first epoch again, after a checkpoint could not be loaded."""
        self._loop.epoch_loop.val_loop._combined_loader = None
        self._loop._combined_loader.reset()
        self._loop._combined_loader = None
        with _generators.preserved():
            self._loop.setup_data()

    def _load_validation(self, epoch: int) -> None:
        epochs = self._loop.epoch_progress.current
        present = epochs.state_dict()
        epochs.load_state_dict(dict.fromkeys(present, epoch))
        self._trainer.validating = True
        try:
            self._loop.epoch_loop.val_loop._combined_loader = None
            self._loop.epoch_loop.val_loop.setup_data()
        finally:
            self._trainer.training = True
            epochs.load_state_dict(present)

    def _iterate_again(self) -> Iterator[Any]:
        return _Replay(iter(self._followed), self._restarts)

    def _skipping_loader(self, count: int) -> Any:
        loaders = self._followed.flattened
        return _place.skipping_loader(loaders[0], count) if len(loaders) == 1 else None


class _Replay:
    """Fetches an epoch's batches again, and shuffles each shorter loader as it was shuffled when it began again."""

    def __init__(self, combined: Iterator[Any], restarts: dict[int, dict[str, Any]]) -> None:
        self._combined = combined
        self._restarts = restarts
        self._indices = itertools.count()

    def __iter__(self) -> _Replay:
        return self

    def __next__(self) -> Any:
        index = next(self._indices)
        if index in self._restarts:
            _generators.restore(self._restarts[index])
        return next(self._combined)


class _SeveralLoaders:
    """Stands for several loaders in a `Place`."""

    def __init__(self, loaders: list[Any]) -> None:
        self.persistent_workers = any(map(_place.has_persistent_workers, loaders))


def _new_place(loaders: list[Any]) -> _place.Place:
    if len(loaders) == 1:
        return _place.Place(loaders[0])
    return _place.Place(_SeveralLoaders(loaders), _own_generators(loaders))


def _loaders(loop: Any) -> list[Any]:
    return [] if loop._combined_loader is None else list(loop._combined_loader.flattened)


def _own_generators(loaders: list[Any]) -> list[Any]:
    return [generator for loader in loaders for generator in _generators.of_loader(loader)]


def _generator_states(loop: Any) -> list[Any]:
    return [_generators.get_state(generator) for generator in _own_generators(_loaders(loop))]


def _set_generator_states(loop: Any, states: list[Any]) -> None:
    for generator, state in zip(_own_generators(_loaders(loop)), states):
        _generators.set_state(generator, state)


def _positions(combined: Any) -> list[tuple[object, int]]:
    """Returns each loader's iterator and, if it is PyTorch's, the number of batches that it has given."""
    with guard("note the place in the data"):
        return [(iterator, getattr(iterator, "_num_yielded", 0)) for iterator in combined._iterator.iterators]
    return []


def _began_again(before: tuple[object, int], after: tuple[object, int]) -> bool:
    # A loader with persistent workers keeps its iterator, and only resets the count.
    return after[0] is not before[0] or 0 < after[1] <= before[1]
