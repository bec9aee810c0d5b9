"""Holds a model and Adam's state of a given size, and prints the time of each step.

With `--save-to`, it prints only how long `torch.save` and a sync of that state take.
"""

import argparse
import importlib
import os
import time
from typing import Any

import torch  # type: ignore[import-not-found]

STEP_S = 0.1
# A layer has 4 MiB of weights, and Adam keeps two tensors of that size for it.
LAYER_MIB = 12
FLOATS_PER_PAGE = 1024


def make_state(mib: int) -> tuple[Any, Any]:
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024, bias=False) for _ in range(max(mib // LAYER_MIB, 1))))
    optimizer = torch.optim.Adam(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
        optimizer.step()
        parameter.grad = None
    return model, optimizer


def take_step(optimizer: Any) -> None:
    """Changes every page, so that no save shares data with an earlier one. The pause stands for a GPU's work."""
    for parameter, state in optimizer.state.items():
        for tensor in (parameter.detach(), state["exp_avg"], state["exp_avg_sq"]):
            tensor.view(-1)[::FLOATS_PER_PAGE] += 0.001
    time.sleep(STEP_S)


def time_plain_save(model: Any, optimizer: Any, path: str) -> float:
    os.sync()
    started = time.monotonic()
    torch.save([model.state_dict(), optimizer.state_dict()], path)
    with open(path, "rb") as file:
        os.fsync(file.fileno())
    elapsed = time.monotonic() - started
    os.remove(path)
    return elapsed


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("mib", type=int)
    parser.add_argument("--save-to")
    options = parser.parse_args()
    model, optimizer = make_state(options.mib)
    if options.save_to:
        print(time_plain_save(model, optimizer, options.save_to))
        return
    # Only a job has the package.
    run = importlib.import_module("gpunion").resume(model, optimizer)
    for step in run.range(1, 1_000_000):
        take_step(optimizer)
        print(f"step {step} {time.time():.3f}", flush=True)


if __name__ == "__main__":
    main()
