"""Prints what `gpunion.map` adds to a batch of 100 ms, and how a second start grows with the number of results.

It plays the node itself. With arguments, it is one start of a job.
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

BATCH_S = 0.1
BATCHES = 100
COUNTS = (100_000, 1_000_000)


def mapped(function: Callable[[Any], Any], items: Iterable[Any], batch: int) -> Any:
    return __import__("gpunion").map(function, items, batch=batch)


def cost(_: str) -> None:
    """Each result is a tensor, and each batch draws random numbers. The pause stands for a GPU's work."""
    torch: Any = __import__("torch")
    torch.set_grad_enabled(False)
    model = torch.nn.Sequential(*(torch.nn.Linear(384, 384) for _ in range(12)))

    def compute(prompts: list[str]) -> Any:
        started = time.perf_counter()
        results = model(torch.rand(len(prompts), 384))
        time.sleep(max(BATCH_S - (time.perf_counter() - started), 0))
        return results

    times = [time.perf_counter() for _ in mapped(compute, [f"prompt {number}" for number in range(8 * BATCHES)], 8)]
    print((times[-1] - times[7]) / (BATCHES - 1))


def resume(count: str) -> None:
    started = time.perf_counter()
    for _ in mapped(lambda numbers: [f"{number:0100}" for number in numbers], range(int(count)), 8):
        pass
    print(time.perf_counter() - started, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


def start(folder: str, restarts: int | None, *arguments: object) -> list[float]:
    """Without `restarts`, it runs outside a job."""
    environment = {"PYTHONPATH": str(Path(__file__).resolve().parents[3] / "python"), **os.environ}
    if restarts is not None:
        Path(folder, "door/reports").mkdir(parents=True, exist_ok=True)
        environment.update(GPUN_TRAINING_DOOR=f"{folder}/door", GPUN_TRAINING_STATE=f"{folder}/state")
        environment.update(GPUN_TRAINING_SEED="1", SLURM_RESTART_COUNT=str(restarts))
    command = [sys.executable, os.path.abspath(__file__), *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True)
    assert "not saved" not in done.stderr and ("earlier start" in done.stderr) == bool(restarts), done.stderr
    return list(map(float, done.stdout.split()))


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        (plain_s,), (journalled_s,) = (start(folder, restarts, "cost", "") for restarts in (None, 0))
    seconds = []
    for count in COUNTS:
        with tempfile.TemporaryDirectory() as folder:
            start(folder, 0, "resume", count)
            seconds.append(min(start(folder, restarts, "resume", count) for restarts in (1, 2, 3)))
    (few_s, few_kib), (many_s, many_kib) = seconds
    print(
        f"a batch takes {100 * (journalled_s / plain_s - 1):.2f} % longer; ten times the results resume in"
        f" {many_s / few_s:.1f} times the time ({many_s:.1f} s) and {many_kib / few_kib:.2f} times the memory"
    )


if __name__ == "__main__":
    if len(sys.argv) == 1:
        main()
    else:
        globals()[sys.argv[1]](sys.argv[2])
