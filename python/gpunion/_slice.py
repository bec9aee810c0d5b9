"""Tells PyTorch the job's slice of GPU memory.

PyTorch frees its cache only when an allocation fails, and most drivers let none fail at the slice. The function that is
called here exists since 1.8. The setting of the same name would crash each version before 2.10.
"""

from __future__ import annotations

import os
import re
from typing import Any

from ._hooks import SLICE_VARIABLE
from ._messages import explain, say

# CUDA's context and libraries count towards the slice, but PyTorch's limit does not include them.
_CONTEXT_MIB = 512


def attach(cuda: Any) -> None:
    slices = [int(mib) for mib in re.findall(r"=(\d+)M", os.environ.get(SLICE_VARIABLE, ""))]
    if slices:
        # Initialising CUDA now would break programs that fork, or that choose their GPU later.
        cuda._lazy_call(lambda: _limit(cuda, min(slices)))


def _limit(cuda: Any, slice_mib: int) -> None:
    settings = os.environ.get("PYTORCH_ALLOC_CONF", "") + os.environ.get("PYTORCH_CUDA_ALLOC_CONF", "")
    if "per_process_memory_fraction" in settings:
        return
    allowed = (slice_mib - min(_CONTEXT_MIB, slice_mib // 2)) << 20
    try:
        for index in range(cuda.device_count()):
            with cuda.device(index):
                cuda.set_per_process_memory_fraction(min(1.0, allowed / cuda.get_device_properties(index).total_memory))
    except Exception as error:  # noqa: BLE001
        say(f"cannot tell PyTorch the job's slice, so its cache may end the job: {explain(error)}")
