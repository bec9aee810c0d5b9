"""Chooses the GPU for a saved tensor. This attempt may see other GPUs, and ranks share files."""

from __future__ import annotations

import sys

from . import _ranks


def is_available() -> bool:
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_available())


def is_in_use() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and cuda.is_initialized() and any(map(cuda.memory_allocated, range(cuda.device_count())))


def index_for(saved: int) -> int | None:
    """Returns the GPU for a tensor that was on GPU `saved`, or `None` if there are no GPUs.

    The current device does not tell, because many programs name their device and never make it the current one.
    """
    cuda = sys.modules["torch"].cuda
    if not cuda.is_available():
        return None
    used = {index: cuda.memory_allocated(index) for index in range(cuda.device_count())}
    # A single process may spread its model over several GPUs. A rank works on the one that holds most of its tensors.
    if _ranks.world()[1] == 1 and used.get(saved):
        return saved
    current = cuda.current_device()
    return max(used, key=lambda index: (used[index], index == current))
