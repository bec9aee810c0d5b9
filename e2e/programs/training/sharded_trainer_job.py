"""Trains a tiny model with Trainer under `torchrun`, and prints each loss. The program knows nothing of gpunion."""

import argparse
import hashlib
import os
import time
from typing import Any

import real_interface
import sharding
import torch  # type: ignore[import-not-found]
from trainer_parts import Regression, make_arguments, make_samples
from transformers import Trainer, TrainerCallback  # type: ignore[import-not-found]


class LossPrinter(TrainerCallback):  # type: ignore[misc]
    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> None:
        if state.is_world_process_zero and "loss" in logs:
            print(f"step {state.global_step} {logs['loss']}", flush=True)
        if os.path.exists("slow"):
            time.sleep(0.5)


def whole_values(parameter: Any) -> Any:
    if hasattr(parameter, "ds_id"):
        with sharding.import_deepspeed().zero.GatheredParameters([parameter]):
            return parameter.tolist()
    return (parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter).tolist()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("strategy", choices=["ddp", "fsdp2", "zero3"])
    parser.add_argument("name")
    parser.add_argument("--dropout", type=float, default=0.2)
    options = parser.parse_args()

    real_interface.join_ranks()
    settings: dict[str, Any] = {}
    if options.strategy == "fsdp2":
        settings = sharding.fsdp_arguments()
    elif options.strategy == "zero3":
        settings = sharding.zero_arguments(3)
    arguments = make_arguments(output_dir=options.name, max_steps=60, logging_steps=1, **settings)
    torch.manual_seed(1)
    model = Regression()
    model.dropout.p = options.dropout
    trainer = Trainer(model=model, args=arguments, train_dataset=make_samples(64), callbacks=[LossPrinter()])
    trainer.train()

    is_sharded = all(hasattr(each, "ds_id") or hasattr(each, "full_tensor") for each in model.parameters())
    assert is_sharded == (options.strategy != "ddp"), "the strategy was not used"
    weights = repr([whole_values(parameter) for parameter in model.parameters()])
    if trainer.is_world_process_zero():
        print(f"result {hashlib.sha256(weights.encode()).hexdigest()}", flush=True)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
