"""Agreement between the ranks of a fit, on connections that the program does not know of.

Every exchange begins with a ballot: a few numbers of which all ranks learn the maximum. A rank can leave at any point,
and the others learn of it from whichever ballot they cast next.
"""

from __future__ import annotations

import itertools
import sys
from typing import Any, Callable, NamedTuple, TypeVar

from . import _job
from ._connections import Connections
from ._connections import RanksError as RanksError  # noqa: PLC0414
from ._messages import TrainingError, explain

T = TypeVar("T")

# How long a rank waits for the others to begin the same fit.
ROLL_CALL_S = 300.0
# How long a rank waits for a ballot between two steps. NCCL's watchdog ends a rank that waits for ten minutes.
STEP_PATIENCE_S = 480.0
_SAVE_PATIENCE_S = 3600.0

_fit_numbers = itertools.count()


class Ballot(NamedTuple):
    ending: int = 0
    stepping: int = 0
    new_request: int = 0
    leave: int = 0
    step_ms: int = 0
    gathering: int = 0
    writing: int = 0


def world() -> tuple[int, int]:
    """Returns this process's rank and the number of ranks, by `torch.distributed`."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return 0, 1
    return distributed.get_rank(), distributed.get_world_size()


def join() -> Ranks:
    rank, size = world()
    return Ranks() if size == 1 else ConnectedRanks(_store_of_next_fit(), rank, size)


class Ranks:
    """The only rank of a fit, and the base of `ConnectedRanks`. All call the same methods in the same order."""

    rank = 0
    size = 1
    _ballot = Ballot()

    def cast(self, ballot: Ballot) -> None:
        """Casts a ballot without waiting for the other ranks."""
        self._ballot = ballot

    def result(self, patience_s: float = STEP_PATIENCE_S) -> Ballot:
        """Waits for the maximum of the ballots that were cast last."""
        return self._ballot

    def gather(self, value: Any) -> list[Any]:
        """Returns the value of every rank. JSON must be able to hold it."""
        return [value]

    def leave(self) -> None:
        """Ends this rank's part without waiting."""

    def each(self, action: Callable[[], T]) -> list[T]:
        """Runs `action` and returns every rank's result. If it fails on any rank, all raise `TrainingError`."""
        try:
            outcome: dict[str, Any] = {"value": action()}
        except Exception as error:  # noqa: BLE001
            outcome = {"error": explain(error)}
        outcomes = self.gather(outcome)
        for rank, other in enumerate(outcomes):
            if "error" in other:
                raise TrainingError(other["error"] if self.size == 1 else f"rank {rank}: {other['error']}")
        return [other["value"] for other in outcomes]

    def first(self, action: Callable[[], T]) -> T:
        """Runs `action` on rank 0, and returns its result or raises its failure on all ranks."""
        results: list[Any] = self.each(action if self.rank == 0 else lambda: None)
        result: T = results[0]
        return result


class ConnectedRanks(Ranks):
    def __init__(self, store: Any, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self._connections = Connections(store, rank, size, ROLL_CALL_S)

    def cast(self, ballot: Ballot) -> None:
        self._connections.send([int(number) for number in ballot])

    def result(self, patience_s: float = STEP_PATIENCE_S) -> Ballot:
        result = Ballot(*map(max, zip(*self._connections.receive(patience_s))))
        if result.stepping and (result.ending or result.gathering):
            raise RanksError("its ranks have different numbers of steps")
        return result

    def gather(self, value: Any) -> list[Any]:
        self.cast(Ballot(gathering=1))
        self.result(_SAVE_PATIENCE_S)
        self._connections.send(value)
        return self._connections.receive(_SAVE_PATIENCE_S)

    def leave(self) -> None:
        self._connections.close()


def _store_of_next_fit() -> Any:
    distributed = sys.modules["torch.distributed"]
    # Older versions of PyTorch do not publish their store.
    find = getattr(distributed.group.WORLD, "get_group_store", None) or distributed.distributed_c10d._get_default_store
    prefix = f"gpunion/{_job.variable('TORCHELASTIC_RESTART_COUNT')}/{next(_fit_numbers)}"
    return distributed.PrefixStore(prefix, find())
