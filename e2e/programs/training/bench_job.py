"""Trains with steps of 100 ms, and prints how much longer they take with the package.

Blocks of steps with and without the package take turns. Each place in a block counts by its median over all blocks,
which leaves out the machine's disturbances but not the ballot, whose place is fixed.
"""

import itertools
import os
import statistics
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import torch  # type: ignore[import-not-found]

import gpunion

STEP_S = 0.1
PAIRS = 15
# The start of a fit forks and writes files, which slows its first steps.
WARM_UP_STEPS = 6
# Several ranks cast one ballot in this number of steps.
MEASURED_STEPS = 8


class StepCost(NamedTuple):
    elapsed_ms: float
    # The processor time of all threads of this rank, which depends less on the machine's load.
    processor_ms: float


def train_block(model: Any, optimizer: Any, batches: Iterable[Any]) -> list[StepCost]:
    clocks = []
    for inputs in batches:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        # The pause stands for a GPU's work, and varies less than a computation would.
        time.sleep(STEP_S)
        optimizer.step()
        clocks.append(StepCost(time.perf_counter() * 1000, time.process_time() * 1000))
    steps = itertools.pairwise(clocks[WARM_UP_STEPS - 1 :])
    return [StepCost(end.elapsed_ms - start.elapsed_ms, end.processor_ms - start.processor_ms) for start, end in steps]


def typical_step(blocks: list[list[StepCost]]) -> StepCost:
    places = list(zip(*blocks))
    return StepCost(
        statistics.mean(statistics.median(step.elapsed_ms for step in place) for place in places),
        statistics.mean(statistics.median(step.processor_ms for step in place) for place in places),
    )


def summary(plain_blocks: list[list[StepCost]], saved_blocks: list[list[StepCost]]) -> str:
    plain = typical_step(plain_blocks)
    saved = typical_step(saved_blocks)
    halves = [typical_step(plain_blocks[first::2]).elapsed_ms for first in (0, 1)]
    return (
        f"{saved.elapsed_ms / plain.elapsed_ms * 100 - 100:+.2f} % on a step of {plain.elapsed_ms:.1f} ms,"
        f" and {saved.processor_ms - plain.processor_ms:+.2f} ms of processor time"
        f" (two halves of the blocks without the package differ by {abs(halves[0] / halves[1] * 100 - 100):.2f} %)"
    )


def main() -> None:
    torch.manual_seed(1)
    model = torch.nn.Linear(8, 1)
    is_distributed = "WORLD_SIZE" in os.environ
    if is_distributed:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(torch.randn(WARM_UP_STEPS + MEASURED_STEPS, 8), shuffle=True)

    plain_blocks = []
    saved_blocks = []
    for _ in range(PAIRS):
        plain_blocks.append(train_block(model, optimizer, loader))
        # Each such block is a fit of its own, so nothing of the package is active in the others.
        saved_blocks.append(train_block(model, optimizer, gpunion.resume(model, optimizer).batches(loader)))

    results = list(Path(os.environ["GPUN_TRAINING_STATE"]).glob("loop-*/1"))
    assert len(results) == PAIRS, "the package was not active"
    if os.environ.get("RANK", "0") == "0":
        print(f"result {summary(plain_blocks, saved_blocks)}", flush=True)
    if is_distributed:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
