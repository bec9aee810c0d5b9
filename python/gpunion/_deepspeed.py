"""Takes and restores a rank's part of a DeepSpeed engine: its optimiser with the master weights, and its counters.

These are the calls that the engine's `save_checkpoint` makes. That method waits for all ranks, also for one whose
disk is full, and `load_checkpoint` reads whole files into memory. The model's weights are saved like any others.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Sequence
from typing import Any

from . import _ranks, _versions, _weights
from ._messages import TrainingError, say_once
from ._tensors import is_instance

TESTED_VERSIONS = ("0.16", "0.20")

_COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")
_SCALER_KEYS = ("loss_scaler", "dynamic_loss_scale")


def is_engine(value: object) -> bool:
    return is_instance(value, "deepspeed", "DeepSpeedEngine")


def engines_of(modules: Sequence[Any]) -> list[Any]:
    """Returns the engines that train these modules, in their order. A program may name only the engine's model."""
    if "deepspeed" not in sys.modules:
        return []
    engines = [each for each in (*modules, *gc.get_objects()) if is_engine(each) and getattr(each, "optimizer", None)]
    by_parameter = {id(parameter): engine for engine in reversed(engines) for parameter in engine.module.parameters()}
    found = [by_parameter.get(id(parameter)) for module in modules for parameter in module.parameters()]
    return [engine for engine in dict.fromkeys(found) if engine is not None]


def check(engine: Any) -> None:
    """Raises the reason why an engine is not saved."""
    verdict = _versions.judge("DeepSpeed", sys.modules["deepspeed"].__version__, TESTED_VERSIONS)
    if not verdict.attach:
        raise TrainingError(verdict.remark)
    offloads = [engine.zero_offload_optimizer(), engine.zero_offload_param()]
    devices = [getattr(each.device, "value", each.device) for each in offloads if each is not None]
    unsupported = {
        "experts": engine.has_moe_layers,
        "pipeline or tensor parallelism": engine.pipeline_parallelism or engine.mp_world_size > 1,
        "offloading to NVMe": "nvme" in devices,
        "data_efficiency": engine.data_efficiency_enabled(),
        "elastic_checkpoint": engine.zero_elastic_checkpoint(),
        "ZeRO++": getattr(engine._config.zero_config, "zero_hpz_partition_size", 1) > 1,
    }
    for feature, is_used in unsupported.items():
        if is_used:
            raise TrainingError(f"DeepSpeed is not supported with {feature}")
    remark = "saving DeepSpeed with offloading is untested" if "cpu" in devices else verdict.remark
    if remark and _ranks.world()[0] == 0:
        say_once(remark)


def has_optimizer(engine: Any, value: object) -> bool:
    """Returns whether the value is the engine's optimiser, the one inside that, or Accelerate's wrapper of it."""
    if is_instance(value, "accelerate.optimizer", "AcceleratedOptimizer"):
        value = vars(value)["optimizer"]
    return value is engine.optimizer or value is engine.basic_optimizer


def is_accumulating(engine: Any) -> bool:
    """Returns whether the engine holds gradients for its next step, unless Accelerate decides when it steps."""
    counts_itself = engine._is_gradient_accumulation_boundary is None
    return counts_itself and engine.micro_steps % engine.gradient_accumulation_steps() != 0


def capture(engine: Any) -> dict[str, Any]:
    return {
        "optimizer": engine.optimizer.state_dict(),
        "scheduler": None if engine.lr_scheduler is None else engine.lr_scheduler.state_dict(),
        "counters": {name: getattr(engine, name) for name in _COUNTERS},
    }


def restore(engine: Any, saved: dict[str, Any]) -> None:
    optimizer = engine.optimizer
    if hasattr(optimizer, "checkpoint_event_prologue"):
        # ZeRO-3 releases the weights that it has gathered.
        optimizer.checkpoint_event_prologue()
    present = optimizer.state_dict()
    state = _weights.into(present, saved["optimizer"])
    if type(state.get("loss_scaler")) is not type(present.get("loss_scaler")):
        # Another kind of GPU may train in bfloat16, without scaling.
        state.update((key, present[key]) for key in _SCALER_KEYS)
    if "state_dict_list" in inspect.signature(optimizer.load_state_dict).parameters:
        optimizer.load_state_dict([state] * _ranks.world()[1], load_from_fp32_weights=True)
    else:
        optimizer.load_state_dict(state)
    if saved["scheduler"] is not None:
        _weights.restore_scheduler(engine.lr_scheduler, saved["scheduler"])
    vars(engine).update(saved["counters"])
