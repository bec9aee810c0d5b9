"""Turns the distributed tensors of FSDP2 and of tensor parallelism into each rank's own part, and back.

Nothing here needs another rank, so a rank that fails leaves none waiting.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from . import _ranks
from ._messages import TrainingError
from ._tensors import Holder, found, is_instance, mapped

_MODULE = "torch.distributed.tensor"


# Saves refer to this class by its name.
class _Shard(Holder):
    # The parts of all ranks, if another number of ranks has saved them.
    parts: list[Any] | None = None

    def __init__(self, tensor: Any) -> None:
        self.local = local(tensor)
        self.mesh, self.placements = _layout(tensor)
        self.shape = tensor.shape
        self.stride = tensor.stride()

    @property
    def dtype(self) -> Any:
        return self.local.dtype


def is_shard(value: object) -> bool:
    return isinstance(value, _Shard)


def is_distributed(value: object) -> bool:
    return is_instance(value, _MODULE, "DTensor")


def local(tensor: Any) -> Any:
    return tensor.detach().to_local() if is_distributed(tensor) else tensor.detach()


def is_split_by_rows(tensor: Any) -> bool:
    """Returns whether all ranks, in their order, hold equal numbers of a distributed tensor's rows, as with FSDP2."""
    everyone = list(range(_ranks.world()[1]))
    return _layout(tensor) == (everyone, (sys.modules[_MODULE].Shard(0),))


def to_local(state: Any) -> Any:
    return mapped(state, lambda value: _Shard(value) if is_distributed(value) else value)


def joined(states: Sequence[Any]) -> Any:
    """Returns the first of all ranks' states, in which each shard has the parts of the others too."""
    shards = zip(*(found(state, is_shard) for state in states))

    def join(value: Any) -> Any:
        if is_shard(value):
            value.parts = [shard.local for shard in next(shards)]
        return value

    return mapped(states[0], join)


def fill(tensor: Any, saved: Any) -> None:
    """Copies a saved tensor or shard into a tensor of the same shape, which may be distributed."""
    target = local(tensor)
    if not is_shard(saved) and target.shape == saved.shape:
        target.copy_(saved)
    elif is_shard(saved) and saved.parts is None:
        if is_distributed(tensor) and _layout(tensor) != (saved.mesh, saved.placements):
            raise TrainingError("its tensors were distributed over the ranks in another way")
        target.copy_(saved.local.view_as(target))
    else:
        _fill_rows(target, saved.parts if is_shard(saved) else [saved], _first_row(tensor))


def _layout(tensor: Any) -> tuple[Any, Any]:
    return tensor.device_mesh.mesh.tolist(), tuple(tensor.placements)


def _first_row(tensor: Any) -> int:
    if not is_distributed(tensor):
        return 0
    if not is_split_by_rows(tensor):
        raise TrainingError("only tensors that are sharded by their rows can be loaded by another number of ranks")
    rank, size = _ranks.world()
    return rank * -(-len(tensor) // size)


def _fill_rows(target: Any, parts: Sequence[Any], first_row: int) -> None:
    offset = -first_row
    for part in parts:
        start, end = max(offset, 0), min(offset + len(part), len(target))
        if start < end:
            target[start:end].copy_(part[start - offset : end - offset])
        offset += len(part)


def from_local(state: Any, parameters: Sequence[Any]) -> Any:
    """Puts each shard on the mesh, among those of `parameters`, that has the same ranks as the one it came from."""

    def distribute(shard: Any) -> Any:
        if not is_shard(shard):
            return shard
        for mesh in (parameter.device_mesh for parameter in parameters if is_distributed(parameter)):
            if mesh.mesh.tolist() == shard.mesh:
                kind = sys.modules[_MODULE].DTensor
                return kind.from_local(shard.local, mesh, shard.placements, shape=shard.shape, stride=shard.stride)
        raise TrainingError(f"no parameter is distributed over the ranks {shard.mesh}")

    return mapped(state, distribute)
