"""Lets Accelerate and Trainer use FSDP and DeepSpeed on CPUs, which they otherwise do only on GPUs."""

import importlib
import os
from typing import Any


def import_deepspeed() -> Any:
    os.environ["DS_ACCELERATOR"] = "cpu"
    deepspeed = importlib.import_module("deepspeed")
    # DeepSpeed would compile this extension.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    return deepspeed


def pretend(distributed_type: str) -> None:
    """Joins the ranks over gloo, unless they are joined, and gives Accelerate another distributed type."""
    accelerate = importlib.import_module("accelerate")
    accelerate.PartialState(cpu=True).distributed_type = accelerate.DistributedType[distributed_type]


def fsdp_arguments(version: int = 2) -> dict[str, Any]:
    """Returns the arguments for `TrainingArguments`."""
    pretend("MULTI_GPU")
    wrapping = {"auto_wrap_policy": "SIZE_BASED_WRAP", "min_num_params": 100}
    settings = {"version": version, "sync_module_states": False, **wrapping}
    return {"fsdp": True, "fsdp_config": settings, "accelerator_config": {"use_configured_state": True}}


def zero_arguments(stage: int) -> dict[str, Any]:
    """Returns the arguments for `TrainingArguments`."""
    import_deepspeed()
    pretend("DEEPSPEED")
    automatic = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    return {
        "deepspeed": {**zero_settings(stage), **dict.fromkeys(automatic, "auto")},
        "use_cpu": False,
        "optim": "adamw_torch",
        "accelerator_config": {"use_configured_state": True},
    }


def zero_settings(stage: int) -> dict[str, Any]:
    # With this threshold, ZeRO-3 keeps some parameters of a tiny model whole and shards the others.
    sizes = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000, "stage3_param_persistence_threshold": 20}
    return {"zero_optimization": {"stage": stage, **sizes}, "train_micro_batch_size_per_gpu": 2}
