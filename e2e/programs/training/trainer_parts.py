"""The model, data, arguments and output that the programs with Trainer share."""

import hashlib
import os
import time
from typing import Any

import torch  # type: ignore[import-not-found]
from transformers import TrainerCallback, TrainingArguments  # type: ignore[import-not-found]

FIRST_SLOW_STEP = 5


class Regression(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.hidden = torch.nn.Linear(8, 16)
        self.dropout = torch.nn.Dropout(0.2)
        self.output = torch.nn.Linear(16, 1)

    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        prediction = self.output(self.dropout(self.hidden(x).relu()))
        return {"loss": torch.nn.functional.mse_loss(prediction, labels)}


class StepPrinter(TrainerCallback):  # type: ignore[misc]
    """Prints each step, and pauses while the file `slow` exists."""

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero:
            print(f"step {state.global_step}", flush=True)
        if state.global_step >= FIRST_SLOW_STEP and os.path.exists("slow"):
            time.sleep(float(os.environ.get("SLOW_STEP_S", "0.5")))


def make_samples(count: int) -> list[dict[str, Any]]:
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(count))
    return [{"x": x, "labels": x.sum(dim=0, keepdim=True)} for x in inputs]


def make_arguments(**changes: Any) -> Any:
    defaults = {
        "output_dir": "output",
        "use_cpu": os.environ.get("MIXED_PRECISION_ON") != "cuda",
        "bf16": "MIXED_PRECISION_ON" in os.environ,
        "ddp_backend": "gloo" if "WORLD_SIZE" in os.environ else None,
        "per_device_train_batch_size": 4,
        "learning_rate": 0.01,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }
    return TrainingArguments(**{**defaults, **changes})


def digest_weights(model: Any) -> str:
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        digest.update(tensor.cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def print_result(trainer: Any) -> None:
    if trainer.is_world_process_zero():
        print(f"result {digest_weights(trainer.model)}", flush=True)
