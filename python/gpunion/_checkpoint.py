"""What a framework gives a fit to save, and what it gets back."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from . import _files, _shards, _store, _tensor_files

# Ranks that hold different shards each write a file of this name in place of the one that they would share.
SHARDS_FILE = "shards"
_RANK_COUNTS_MAX = 64


class State(NamedTuple):
    # The value of each file. Of the ranks that name a file, the first writes it.
    files: dict[str, Any]
    # The numbers of ranks that can resume from it besides the present one.
    rank_counts: Sequence[int] = ()
    # Whether it lacks something that the training needs.
    is_partial: bool = False


def rank_counts_for(batches_per_step: int) -> list[int]:
    """Returns the numbers of ranks among which the batches of a step can be divided."""
    return [count for count in range(1, batches_per_step + 1) if batches_per_step % count == 0][: _RANK_COUNTS_MAX - 1]


class Checkpoint:
    """A save, as one of the ranks that load it sees it."""

    def __init__(self, folder: Path, manifest: dict[str, Any], rank: int, size: int) -> None:
        self.folder = folder
        self.manifest = manifest
        self.step: int = manifest["step"]
        # Whether this is the result of a fit that ran to its end.
        self.finished: bool = manifest["finished"]
        # The number of ranks that saved it.
        self.ranks: int = manifest.get("ranks", size)
        self.is_resized = self.ranks != size
        self.paths = {Path(name).name: folder / name for name in manifest["files"]}
        self._rank = rank
        self._size = size

    def read(self, name: str) -> Any:
        """Returns the value of a file, with mapped tensors."""
        return _tensor_files.resolved(_files.read(self.paths[name]), self.read)

    def read_own(self, name: str) -> Any:
        """Reads this rank's file. A rank that is new takes another's."""
        return self.read(_store.own_name(self._rank % self.ranks, name))

    def read_shared(self, name: str) -> Any:
        """Reads the file that the ranks share, or their shards of it."""
        if name in self.paths:
            return self.read(name)
        if not self.is_resized:
            return self.read_own(SHARDS_FILE)
        return _shards.joined([self.read(_store.own_name(rank, SHARDS_FILE)) for rank in range(self.ranks)])

    def rescaled(self, batches: int) -> int:
        """Converts a number of batches for each rank that saved into one for each rank that loads."""
        return batches * self.ranks // self._size
