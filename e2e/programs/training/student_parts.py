"""What the `student_` programs share. Each takes a number of epochs, and continues from its own files in `results/`."""

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch  # type: ignore[import-not-found]

RESULTS = Path("results")
# With `--slow`, a job cannot end before it has started again this often.
SLOW_RUNS = 3
PAUSE_S = 1.0

# The cases without a cluster replace this.
after_step: Callable[[str], object] = print


def parse_epochs() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("epochs", type=int, help="the last epoch to train; those of earlier runs count")
    parser.add_argument("--slow", action="store_true", help="pause after each step in the first runs of a job")
    RESULTS.mkdir(exist_ok=True)
    return int(parser.parse_args().epochs)


def report(line: str) -> None:
    after_step(f"step {line}")
    is_early_run = "SLURM_JOB_ID" in os.environ and int(os.environ.get("SLURM_RESTART_COUNT", "0")) < SLOW_RUNS
    if is_early_run and "--slow" in sys.argv:
        time.sleep(PAUSE_S)


def make_model() -> Any:
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))


def make_data(count: int) -> tuple[Any, Any]:
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(count))
    return inputs, inputs.sin().sum(dim=1, keepdim=True)


def validate(model: Any) -> float:
    inputs, targets = make_data(16)
    model.eval()
    with torch.no_grad():
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
    model.train()
    return float(loss)


def save(name: str, **state: Any) -> None:
    """Equal values give equal files. They do not with `torch.save`, whose bytes tell which strings are one object."""

    def encode(tensor: Any) -> object:
        return {"tensor": tensor.tolist(), "type": str(tensor.dtype).removeprefix("torch.")}

    new = RESULTS / f"{name}.new"
    new.write_text(json.dumps(state, default=encode))
    new.replace(RESULTS / f"{name}.json")


def load(name: str) -> Any:
    """Returns what `save` has written, or `None`."""

    def decode(entries: dict[str, Any]) -> object:
        if "tensor" in entries:
            return torch.tensor(entries["tensor"], dtype=getattr(torch, entries["type"]))
        return {int(key) if key.isdigit() else key: value for key, value in entries.items()}

    path = RESULTS / f"{name}.json"
    return json.loads(path.read_text(), object_hook=decode) if path.exists() else None


def save_last(model: Any, optimizer: Any, **progress: Any) -> None:
    save("last", model=model.state_dict(), optimizer=optimizer.state_dict(), random=torch.get_rng_state(), **progress)


def load_last(model: Any, optimizer: Any) -> Any:
    """Loads what `save_last` has written and returns it, or `None` in the first run."""
    last = load("last")
    if last is not None:
        model.load_state_dict(last["model"])
        optimizer.load_state_dict(last["optimizer"])
        torch.set_rng_state(last["random"])
    return last
