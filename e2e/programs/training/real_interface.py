"""Lets a program's own gloo groups find the machine's real interface, as NCCL would. The package gets no such help."""

import os
import sys
import traceback
from typing import Any
from unittest import mock

import torch  # type: ignore[import-not-found]

INTERFACE = "eth0"


def join_ranks() -> None:
    # torchrun turns buffering off, and the ranks' lines would then run into each other.
    output: Any = sys.stdout
    output.reconfigure(write_through=False, line_buffering=True)
    groups = torch.distributed.distributed_c10d
    create = groups._new_process_group_helper

    def create_on_interface(*arguments: Any, **options: Any) -> Any:
        callers = (frame.f_globals["__name__"].partition(".")[0] for frame, _ in traceback.walk_stack(sys._getframe()))
        if next(name for name in callers if name not in ("torch", __name__)) == "gpunion":
            return create(*arguments, **options)
        with mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME=INTERFACE):
            return create(*arguments, **options)

    groups._new_process_group_helper = create_on_interface
    torch.distributed.init_process_group("gloo")
    if torch.distributed.get_rank() == 0:
        print(f"begins with ranks: {torch.distributed.get_world_size()}", flush=True)
