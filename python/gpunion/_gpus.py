"""Says which GPUs a training can run on, and chooses the GPU for a saved tensor."""

from __future__ import annotations

import re
import sys
from typing import Any, Callable

from . import _ranks

# Older GPUs lack bfloat16, TF32 and FlashAttention, and nothing tells whether a program needs these.
_AMPERE = 80
_ANY_NEWER = 9999


def is_available() -> bool:
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_available())


def is_in_use() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and cuda.is_initialized() and any(map(cuda.memory_allocated, range(cuda.device_count())))


def needs(earlier: dict[str, Any]) -> dict[str, Any]:
    """Returns the keys of a report that say where this build of PyTorch runs. `earlier` has those of the last save."""
    torch = sys.modules.get("torch")
    if torch is None or not is_in_use() or not torch.version.cuda:
        return {}
    major, minor = torch.cuda.get_device_capability()
    own = 10 * major + minor
    kernels = re.findall(r"(sm|compute)_(\d+)", " ".join(torch.cuda.get_arch_list()))
    built = [own, *(int(number) for _, number in kernels)]
    lowest = min([own, max(_AMPERE, min(built)), *earlier.get("capabilities", ())])
    # The driver compiles PTX for any newer GPU. Other kernels run within their major version.
    highest = _ANY_NEWER if "compute" in dict(kernels) else max(built) // 10 * 10 + 9
    return {"cuda_major": int(torch.version.cuda.partition(".")[0]), "capabilities": [lowest, highest]}


def prepare_for_threads() -> Callable[[], None]:
    """Waits for this thread's work on its GPU, and returns what another thread calls first so that it uses no other."""
    if not is_in_use():
        return lambda: None
    cuda = sys.modules["torch"].cuda
    index = index_for(cuda.current_device())
    cuda.current_stream(index).synchronize()
    return lambda: cuda.set_device(index)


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
