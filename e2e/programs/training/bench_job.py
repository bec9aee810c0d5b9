"""Trains with steps of 100 ms, and prints how much longer they take with the package.

Blocks of steps with and without the package take turns, and each pair gives one difference. A block counts by its mean,
because the package does more at some steps than at others. The result is the median of the differences.
"""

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
WARM_UP_STEPS = 3
# Several ranks cast one ballot in this number of steps.
MEASURED_STEPS = 8


class StepCost(NamedTuple):
    elapsed_ms: float
    # The processor time of all threads of this rank, which depends less on the machine's load.
    processor_ms: float


def train_block(model: Any, optimizer: Any, batches: Iterable[Any]) -> StepCost:
    clocks = []
    for inputs in batches:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        # The pause stands for a GPU's work, and varies less than a computation would.
        time.sleep(STEP_S)
        optimizer.step()
        clocks.append((time.perf_counter(), time.process_time()))
    return StepCost(
        *((end - start) * 1000 / MEASURED_STEPS for start, end in zip(clocks[WARM_UP_STEPS - 1], clocks[-1]))
    )


def summary(pairs: list[tuple[StepCost, StepCost]]) -> str:
    percents = [(saved.elapsed_ms / plain.elapsed_ms - 1) * 100 for plain, saved in pairs]
    low, median, high = statistics.quantiles(percents)
    plain_ms = statistics.median(plain.elapsed_ms for plain, _ in pairs)
    processor_ms = statistics.median(saved.processor_ms - plain.processor_ms for plain, saved in pairs)
    return (
        f"{median:+.2f} % (quartiles {low:+.2f} and {high:+.2f}) on a step of {plain_ms:.1f} ms,"
        f" and {processor_ms:+.2f} ms of processor time"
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

    pairs = []
    for _ in range(PAIRS):
        plain = train_block(model, optimizer, loader)
        # Each such block is a fit of its own, so nothing of the package is active in the others.
        saved = train_block(model, optimizer, gpunion.resume(model, optimizer).batches(loader))
        pairs.append((plain, saved))

    results = list(Path(os.environ["GPUN_TRAINING_STATE"]).glob("loop-*/1"))
    assert len(results) == PAIRS, "the package was not active"
    if os.environ.get("RANK", "0") == "0":
        print(f"result {summary(pairs)}", flush=True)
    if is_distributed:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
