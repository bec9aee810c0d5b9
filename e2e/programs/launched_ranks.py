"""A rank for DeepSpeed's launcher. It prints the hosts of all ranks, and with `--stay` runs until it is ended."""

import os
import signal
import socket
import sys

import torch.distributed as dist

dist.init_process_group("gloo")
hosts = [""] * dist.get_world_size()
dist.all_gather_object(hosts, f"{socket.gethostname()}:{os.environ['SLURM_JOB_ID']}")
print("rank", dist.get_rank(), "of", *hosts, flush=True)
if "--stay" in sys.argv:
    signal.pause()
dist.destroy_process_group()
