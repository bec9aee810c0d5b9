"""Attaches to Hugging Face's Trainer, and decides whether and as which fit each of its trainings is saved."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

from . import _digest, _fit, _identity, _job, _versions
from ._messages import guard, say, say_once
from ._trainer_loop import STATE_FILE, NotLoaded, Pass

TESTED_VERSIONS = ("4.51", "4.56", "4.57", "5.0", "5.27")

_KIND = "trainer"
_LOOP = "_inner_training_loop"
_NEEDED_NAMES = (_LOOP, "_maybe_log_save_evaluate", "get_batch_samples", "set_initial_training_values", "log")
_LOOP_PARAMETERS = ("batch_size", "resume_from_checkpoint", "trial")
_DISTRIBUTED_TYPES = ("NO", "MULTI_CPU", "MULTI_GPU", "FSDP", "DEEPSPEED")
_UNSUPPORTED_FLAGS = {
    "is_fsdp_xla_enabled": "FSDP on XLA",
    "is_tp_enabled": "tensor parallelism",
    "is_distributed_loading_by_transformers": "a model that is sharded when it is loaded",
}
# Training arguments that may depend on the GPU, the node or the attempt.
_PASSING_SETTING = re.compile(
    r"_.*|(bf16|fp16|tf32|half_precision|torch_compile|ddp|hub|push_to_hub).*|use_cpu|no_cuda|local_rank|disable_tqdm"
    r"|dataloader_(?!drop_last).*|logging_dir|run_name|report_to|resume_from_checkpoint|overwrite_output_dir"
)
# More of those, and keys of arguments such as `model_init_kwargs`. They are part of the names of existing saves.
_VARYING_SETTING = re.compile(r".*(num_proc|num_workers|dtype|attn_implementation)|device_map|use_liger_kernel")

# The callback handlers of the trainers that are inside Trainer's own loop.
_handlers_in_loop: list[object] = []


def attach(module: Any) -> None:
    trainer_class = module.Trainer
    version = module.__version__
    verdict = _versions.judge("transformers", version, TESTED_VERSIONS, _missing_names(trainer_class))
    if not verdict.attach:
        _decline_every_fit(trainer_class, verdict.remark)
        return
    _wrap_loop(trainer_class, verdict.remark)
    _wrap_later_loops(trainer_class, verdict.remark)
    _decline_other_loops(module.CallbackHandler)
    _follow_rotation(trainer_class)


def _wrap_loop(trainer_class: Any, remark: str) -> None:
    loop = getattr(trainer_class, _LOOP)

    @functools.wraps(loop)
    def saving_loop(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(loop).bind(trainer, *args, **kwargs)
        call.apply_defaults()
        first_arguments = dict(call.arguments)

        def run_from(checkpoint: str | None, **changes: Any) -> Any:
            call.arguments.update(first_arguments, resume_from_checkpoint=checkpoint, **changes)
            return loop(*call.args, **call.kwargs)

        users_checkpoint = call.arguments["resume_from_checkpoint"]
        with _in_loop(getattr(trainer, "callback_handler", None)):
            fit = _begin(trainer, call.arguments, remark)
            if fit is None:
                return run_from(users_checkpoint)
            with contextlib.closing(fit):
                return _run_fit(trainer, fit, run_from, users_checkpoint)

    setattr(trainer_class, _LOOP, saving_loop)


def _wrap_later_loops(trainer_class: Any, remark: str) -> None:
    """Unsloth compiles an edited copy of the loop, and assigns it over the one that is wrapped."""
    train = trainer_class.train
    wrapped = [inspect.unwrap(getattr(trainer_class, _LOOP))]

    @functools.wraps(train)
    def wrapping_train(*args: Any, **kwargs: Any) -> Any:
        with guard("attach to Trainer's loop"):
            loop = inspect.unwrap(getattr(trainer_class, _LOOP))
            is_copy = {"set_initial_training_values", "on_train_begin"}.issubset(loop.__code__.co_names)
            if loop not in wrapped and is_copy and not _missing_names(trainer_class):
                wrapped.append(loop)
                _wrap_loop(trainer_class, remark)
        return train(*args, **kwargs)

    trainer_class.train = wrapping_train


def _follow_rotation(trainer_class: Any) -> None:
    """With `save_total_limit`, an earlier attempt may have removed the checkpoint that the program names."""
    train = trainer_class.train

    @functools.wraps(train)
    def following_train(trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        named = resume_from_checkpoint
        with guard("find the program's checkpoint"):
            is_gone = _job.is_restarted() and isinstance(named, (str, os.PathLike)) and not os.path.exists(named)
            if is_gone and _foreign_checkpoint(named, trainer.args.output_dir) is None:
                newest = sys.modules["transformers.trainer_utils"].get_last_checkpoint(trainer.args.output_dir)
                resume_from_checkpoint = newest or named
        if resume_from_checkpoint is not named and trainer.args.process_index == 0:
            say(f"{named} has been removed, so {resume_from_checkpoint} takes its place")
        return train(trainer, resume_from_checkpoint, *args, **kwargs)

    trainer_class.train = following_train


@contextlib.contextmanager
def _in_loop(handler: object) -> Iterator[None]:
    _handlers_in_loop.append(handler)
    try:
        yield
    finally:
        _handlers_in_loop.remove(handler)


def _decline_other_loops(handler_class: Any) -> None:
    """Declines a training that begins outside Trainer's loop. Only then is it known that no `super()` leads there."""
    on_train_begin = handler_class.on_train_begin

    @functools.wraps(on_train_begin)
    def checking_begin(handler: Any, *args: Any, **kwargs: Any) -> Any:
        if handler not in _handlers_in_loop:
            _fit.decline(_KIND, f"a Trainer that replaces or bypasses {_LOOP} is not supported")
        return on_train_begin(handler, *args, **kwargs)

    handler_class.on_train_begin = checking_begin


def _missing_names(trainer_class: Any) -> list[str]:
    missing = _versions.missing_names(trainer_class, _NEEDED_NAMES)
    if missing:
        return missing
    parameters = inspect.signature(getattr(trainer_class, _LOOP)).parameters
    return [name for name in _LOOP_PARAMETERS if name not in parameters]


def _decline_every_fit(trainer_class: Any, reason: str) -> None:
    train = trainer_class.train

    @functools.wraps(train)
    def declining_train(*args: Any, **kwargs: Any) -> Any:
        _fit.decline(_KIND, reason)
        return train(*args, **kwargs)

    trainer_class.train = declining_train


def _begin(trainer: Any, arguments: dict[str, Any], remark: str) -> _fit.Fit | None:
    try:
        unsupported = _unsupported_strategy(trainer, arguments["trial"])
    except AttributeError as error:
        unsupported = f"this kind of Trainer ({error})"
    if unsupported:
        _fit.decline(_KIND, f"{unsupported} is not supported")
        return None
    own_step = _step_of(arguments["resume_from_checkpoint"])
    fit = _fit.begin(_KIND, lambda: _describe(trainer, arguments), own_step=own_step)
    if fit is not None and fit.rank == 0 and remark:
        say_once(remark)
    return fit


def _unsupported_strategy(trainer: Any, trial: object) -> str | None:
    if trial is not None:
        return "hyperparameter_search"
    for flag, name in _UNSUPPORTED_FLAGS.items():
        if getattr(trainer, flag, False):
            return name
    kind = trainer.accelerator.distributed_type.name
    if kind not in _DISTRIBUTED_TYPES:
        return f"the distributed type {kind}"
    if getattr(getattr(trainer.accelerator, "parallelism_config", None), "non_data_parallel_size", 1) > 1:
        return "tensor, context or sequence parallelism"
    return None


def _describe(trainer: Any, arguments: dict[str, Any]) -> dict[str, object]:
    settings = [field.name for field in dataclasses.fields(trainer.args) if not _PASSING_SETTING.fullmatch(field.name)]
    batch_size = arguments["batch_size"]
    # Trainer has made its optimiser already if a larger batch has not fitted.
    rate = getattr(trainer.optimizer, "defaults", {}).get("lr")
    return {
        "the model": [getattr(trainer.model, "name_or_path", None), _digest.shapes(trainer.model)],
        "the optimiser": _digest.Varying(rate, rate or trainer.args.learning_rate),
        "the data": _digest.data(trainer.train_dataset),
        _identity.BATCH_SIZE: _digest.Varying(batch_size, None if trainer.args.auto_find_batch_size else batch_size),
        "resume_from_checkpoint": _foreign_checkpoint(arguments["resume_from_checkpoint"], trainer.args.output_dir),
        **{f"the argument {name}": _describe_setting(name, getattr(trainer.args, name, None)) for name in settings},
    }


def _describe_setting(name: str, value: Any) -> _digest.Varying:
    steady = value
    if isinstance(value, dict):
        steady = {key: item for key, item in value.items() if not _VARYING_SETTING.fullmatch(str(key))} or None
    return _digest.Varying(value, None if _VARYING_SETTING.fullmatch(name) else steady)


def _foreign_checkpoint(checkpoint: str | None, output_dir: str) -> str | None:
    """Returns the user's checkpoint, unless it is in the output folder: the fit itself may have written that one."""
    if checkpoint is None or Path(checkpoint).resolve().parent == Path(output_dir).resolve():
        return None
    return os.fspath(checkpoint)


def _step_of(users_checkpoint: str | None) -> int:
    if users_checkpoint is None:
        return 0
    try:
        return int(json.loads((Path(users_checkpoint) / STATE_FILE).read_bytes())["global_step"])
    except (OSError, ValueError, KeyError, TypeError):
        return 0


def _run_fit(trainer: Any, fit: _fit.Fit, run_from: Callable[..., Any], users_checkpoint: str | None) -> Any:
    if fit.checkpoint is not None and not fit.checkpoint.finished:
        users_step = max(fit.gather(_step_of(users_checkpoint)), default=0)
        if users_step > fit.checkpoint.step:
            fit.start_over(f"the program's own checkpoint is newer than the one of step {fit.checkpoint.step}")
    if fit.checkpoint is not None:
        with contextlib.suppress(NotLoaded):
            return Pass(trainer, fit).resume(run_from)
    return Pass(trainer, fit).train(run_from, users_checkpoint)
