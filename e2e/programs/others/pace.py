"""Runs as `sitecustomize` before each of the programs, most of which are other people's and stay unchanged.

It seeds PyTorch, for those that have no option for it. In a job it also holds a context on the GPU, and prints and
slows each step, so that a drain comes before the end.
"""

import ctypes
import os
import time
from typing import Any

STEP_S = 0.5

torch: Any = __import__("torch")


def step(*_: object, **__: object) -> None:
    if "SLURM_JOB_ID" in os.environ:
        print("\nstep", flush=True)
        time.sleep(STEP_S)


def step_of_language_model(module: object, *_: object) -> None:
    if type(module).__name__ == "GPT2LMHeadModel":
        step()


def use_gpu() -> None:
    driver = ctypes.CDLL("libcuda.so.1")
    if driver.cuInit(0) or driver.cuDevicePrimaryCtxRetain(ctypes.byref(ctypes.c_void_p()), 0):
        raise RuntimeError("cannot use the GPU")


torch.manual_seed(int(os.environ.get("SEED", "1")))
__import__("torch.optim.optimizer", fromlist=["Optimizer"]).register_optimizer_step_post_hook(step)
if "PACE_FORWARD" in os.environ:
    torch.nn.modules.module.register_module_forward_hook(step_of_language_model)
if "SLURM_JOB_GPUS" in os.environ:
    use_gpu()
