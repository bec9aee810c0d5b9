"""A rank for DeepSpeed's launcher. It prints the hosts of all ranks, and with `--stay` runs until it is ended."""

import importlib
import os
import signal
import socket
import sys

dist = importlib.import_module("torch.distributed")

dist.init_process_group("gloo")
hosts = [""] * dist.get_world_size()
dist.all_gather_object(hosts, f"{socket.gethostname()}:{os.environ['SLURM_JOB_ID']}")
print("rank", dist.get_rank(), "of", *hosts, flush=True)
if "--stay" in sys.argv:
    signal.pause()
dist.destroy_process_group()
