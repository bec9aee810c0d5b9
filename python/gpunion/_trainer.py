"""Saves and resumes the fits of Hugging Face's Trainer. It was tested with transformers 4.57, 5.0 and 5.27.

A fit is one call of `Trainer._inner_training_loop`. Its boundary is before `get_batch_samples`, because `on_step_end`
comes before that step's evaluation and before the user's own checkpoint.

Trainer's loop can begin in the middle only by `resume_from_checkpoint`, and divides that checkpoint's step by the steps
of an epoch to find its place. That is wrong for a stream, or after an epoch that a callback cut short. So the loop gets
a folder with nothing but a step that leads to the right place, and the true state is loaded before `on_train_begin`.
For a finished fit that step lies behind the last epoch.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

from . import _digest, _fit, _generators, _job, _place, _trainer_state, _versions
from ._messages import TrainingError, explain, guard, say, say_once
from ._trainer_state import Contents, Saved

TESTED_VERSIONS = ("4.57", "5.0", "5.27")

_KIND = "trainer"
_LOOP = "_inner_training_loop"
_NEEDED_NAMES = (_LOOP, "_maybe_log_save_evaluate", "get_batch_samples", "set_initial_training_values", "log")
_LOOP_PARAMETERS = ("batch_size", "resume_from_checkpoint", "trial")
_STATE_FILE = "trainer_state.json"
_REMEDY = "the result may differ from that of an undisturbed run"
_REPLICATING_TYPES = ("NO", "MULTI_CPU", "MULTI_GPU")
# Attributes of Trainer that are true if ranks hold different parts of the model.
_SHARDING_FLAGS = {
    "is_deepspeed_enabled": "DeepSpeed",
    "is_fsdp_enabled": "FSDP",
    "is_fsdp_xla_enabled": "FSDP",
    "is_tp_enabled": "tensor parallelism",
    "is_distributed_loading_by_transformers": "a model that is sharded when it is loaded",
}
# Training arguments that may depend on the GPU, the node or the attempt.
_PASSING_SETTING = re.compile(
    r"_.*|(bf16|fp16|tf32|half_precision|torch_compile|ddp|hub|push_to_hub).*|use_cpu|no_cuda|local_rank|disable_tqdm"
    r"|dataloader_(?!drop_last).*|logging_dir|run_name|report_to|resume_from_checkpoint|overwrite_output_dir"
)

# The callback handlers of the trainers that are inside Trainer's own loop.
_handlers_in_loop: list[object] = []


def attach(module: Any) -> None:
    trainer_class = module.Trainer
    version = module.__version__
    verdict = _versions.judge("transformers", version, TESTED_VERSIONS, _missing_names(trainer_class))
    if not verdict.attach:
        _decline_every_fit(trainer_class, verdict.remark)
        return
    loop = getattr(trainer_class, _LOOP)

    @functools.wraps(loop)
    def saving_loop(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(loop).bind(trainer, *args, **kwargs)
        call.apply_defaults()

        def run_from(checkpoint: str | None) -> Any:
            call.arguments["resume_from_checkpoint"] = checkpoint
            return loop(*call.args, **call.kwargs)

        users_checkpoint = call.arguments["resume_from_checkpoint"]
        with _in_loop(getattr(trainer, "callback_handler", None)):
            fit = _begin(trainer, call.arguments, verdict.remark)
            if fit is None:
                return run_from(users_checkpoint)
            with contextlib.closing(fit):
                return _run_fit(trainer, fit, run_from, users_checkpoint)

    setattr(trainer_class, _LOOP, saving_loop)
    _decline_other_loops(module.CallbackHandler)
    _follow_rotation(trainer_class)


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
    for flag, name in _SHARDING_FLAGS.items():
        if getattr(trainer, flag, False):
            return name
    kind = trainer.accelerator.distributed_type.name
    if kind not in _REPLICATING_TYPES:
        return f"the distributed type {kind}"
    if getattr(getattr(trainer.accelerator, "parallelism_config", None), "non_data_parallel_size", 1) > 1:
        return "tensor, context or sequence parallelism"
    return None


def _describe(trainer: Any, arguments: dict[str, Any]) -> dict[str, object]:
    settings = [field.name for field in dataclasses.fields(trainer.args) if not _PASSING_SETTING.fullmatch(field.name)]
    return {
        "the model": [getattr(trainer.model, "name_or_path", None), _digest.shapes(trainer.model)],
        "the optimiser": getattr(trainer.optimizer, "defaults", {}).get("lr"),
        "the data": _digest.data(trainer.train_dataset),
        "the batch size": arguments["batch_size"],
        "resume_from_checkpoint": _foreign_checkpoint(arguments["resume_from_checkpoint"], trainer.args.output_dir),
        **{f"the argument {name}": getattr(trainer.args, name, None) for name in settings},
    }


def _foreign_checkpoint(checkpoint: str | None, output_dir: str) -> str | None:
    """Returns the user's checkpoint, unless it is in the output folder: the fit itself may have written that one."""
    if checkpoint is None or Path(checkpoint).resolve().parent == Path(output_dir).resolve():
        return None
    return os.fspath(checkpoint)


def _step_of(users_checkpoint: str | None) -> int:
    if users_checkpoint is None:
        return 0
    try:
        return int(json.loads((Path(users_checkpoint) / _STATE_FILE).read_bytes())["global_step"])
    except (OSError, ValueError, KeyError, TypeError):
        return 0


def _run_fit(trainer: Any, fit: _fit.Fit, run_from: Callable[[str | None], Any], users_checkpoint: str | None) -> Any:
    if fit.checkpoint is not None and not fit.checkpoint.finished:
        users_step = max(fit.gather(_step_of(users_checkpoint)), default=0)
        if users_step > fit.checkpoint.step:
            fit.start_over(f"the program's own checkpoint is newer than the one of step {fit.checkpoint.step}")
    if fit.checkpoint is not None:
        with contextlib.suppress(_NotLoaded):
            return _Run(trainer, fit).resume(run_from, fit.checkpoint.folder)
    return _Run(trainer, fit).train(run_from, users_checkpoint)


class _NotLoaded(Exception):
    """Leaves Trainer's loop before its first callback, so that it can be entered again without the checkpoint."""


@dataclasses.dataclass
class _Epoch:
    """An epoch, as far as the fit has come in it."""

    # Counted from 0.
    number: int
    # The calls of `get_batch_samples` so far, with those that the user's own checkpoint made Trainer skip.
    updates: int = 0
    skipped_batches: int = 0
    # What `on_epoch_begin` saw. Trainer calls it again when it resumes.
    first_state: dict[str, Any] = dataclasses.field(default_factory=dict)
    first_callback_numbers: dict[Any, Any] = dataclasses.field(default_factory=dict)


class _Run:
    """One pass through Trainer's loop, during which some methods of the Trainer object are wrapped."""

    def __init__(self, trainer: Any, fit: _fit.Fit) -> None:
        self._trainer = trainer
        self._fit = fit
        self._epoch_count = 0
        self._updates_per_epoch = 1
        self._epoch = _Epoch(number=-1)
        self._is_first_epoch = True
        self._batches: Iterator[Any] | None = None
        self._boundary_step: int | None = None
        self._started = time.monotonic()
        self._earlier_runtime_s = 0.0
        # Trainer's tensor with the loss since the last log line, and what an earlier attempt had added to it.
        self._unlogged_loss: Any = None
        self._earlier_loss = 0.0
        # The checkpoint, until the loop has reached its place. A finished fit never does.
        self._saved: Saved | None = None
        self._overridden_for_resuming = contextlib.ExitStack()
        self._place: _place.Place
        self._contents: Contents

    def train(self, run_from: Callable[[str | None], Any], users_checkpoint: str | None) -> Any:
        with self._wrapped():
            output = run_from(users_checkpoint)
        self._fit.finish(self._trainer.state.global_step, functools.partial(self._write_result, output))
        return output

    def resume(self, run_from: Callable[[str | None], Any], folder: Path) -> Any:
        with contextlib.ExitStack() as cleanup:
            entrance: list[str] = []
            if not self._fit.try_load(lambda: entrance.append(self._read(folder, cleanup))):
                raise _NotLoaded
            cleanup.enter_context(self._overridden_for_resuming)
            self._override_for_resuming()
            if self._saved is None or not self._has_finished():
                return self.train(run_from, entrance[0])
            with self._wrapped():
                run_from(entrance[0])
            return self._load_result(self._saved)

    def _read(self, folder: Path, cleanup: contextlib.ExitStack) -> str:
        """Reads the checkpoint, and returns the folder that leads Trainer's loop to its place."""
        self._saved = _trainer_state.read(self._fit, folder)
        state = sys.modules["transformers"].TrainerState()
        for name in ("logging_steps", "eval_steps", "save_steps", "train_batch_size"):
            setattr(state, name, self._saved.own["state"][name])
        state.global_step = self._saved.progress["entrance step"]
        entrance: str = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gpunion-"))
        state.save_to_json(os.path.join(entrance, _STATE_FILE))
        return entrance

    def _override_for_resuming(self) -> None:
        overrides = self._overridden_for_resuming
        overrides.enter_context(_replaced(self._trainer.args, "eval_on_start", False))
        overrides.enter_context(_replaced(self._trainer.args, "ignore_data_skip", False))
        overrides.enter_context(_replaced(self._trainer, "get_resumed_dataloader", lambda loader, _: loader))

    def _has_finished(self) -> bool:
        return self._saved is not None and "output" in self._saved.progress

    @contextlib.contextmanager
    def _wrapped(self) -> Iterator[None]:
        trainer = self._trainer
        wrappers: list[tuple[Any, str, Callable[..., Any]]] = [
            (trainer, "set_initial_training_values", self._note_lengths),
            (trainer, "get_batch_samples", self._get_batch_samples),
            (trainer, "_maybe_log_save_evaluate", self._follow_loss),
            (trainer, "log", self._log),
            (trainer.callback_handler, "on_train_begin", self._on_train_begin),
            (trainer.callback_handler, "on_epoch_begin", self._on_epoch_begin),
            (trainer.callback_handler, "on_train_end", self._on_train_end),
        ]
        with contextlib.ExitStack() as stack:
            for owner, name, wrapper in wrappers:
                stack.enter_context(_replaced(owner, name, functools.partial(wrapper, getattr(owner, name))))
            yield

    @contextlib.contextmanager
    def _abandoning(self) -> Iterator[None]:
        """Stops saving after a failure that would make later checkpoints wrong."""
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self._fit.abandon(explain(error))

    def _note_lengths(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        values = original(*args, **kwargs)
        with self._abandoning():
            self._epoch_count, self._updates_per_epoch = map(int, values[:2])
        return values

    def _on_train_begin(self, original: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self._saved is None:
            with self._abandoning():
                self._watch()
                self._note_users_place()
            return original(args, state, control, **kwargs)
        self._load(self._saved)
        control = original(args, state, control, **kwargs)
        if self._has_finished():
            # Trainer would load the best model again, and remove checkpoints that a later fit has written.
            state.best_model_checkpoint = None
        return control

    def _watch(self) -> None:
        self._contents = Contents(self._trainer)
        self._place = _place.Place(self._trainer.callback_handler.train_dataloader)

    def _note_users_place(self) -> None:
        """Notes where Trainer begins, which is not the start if the user gave it a checkpoint."""
        args = self._trainer.args
        step = self._trainer.state.global_step
        number, updates = divmod(step, self._updates_per_epoch)
        if args.ignore_data_skip:
            updates = 0
        self._epoch = _Epoch(number, updates, updates * args.gradient_accumulation_steps)
        if updates > 0:
            # Trainer sets that checkpoint's generators only after the first fetch, so the first boundary is too early.
            self._boundary_step = step

    def _load(self, saved: Saved) -> None:
        before: list[Saved] = []

        def load() -> None:
            self._watch()
            before.append(self._contents.copy_of_present())
            self._contents.load(saved)

        if not self._fit.try_load(load):
            if before:
                with guard("undo the loading of a checkpoint"):
                    self._contents.load(before[0])
            raise _NotLoaded

    def _on_epoch_begin(self, original: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        self._batches = None
        with self._abandoning():
            if self._saved is not None:
                self._epoch = _Epoch(**self._saved.progress["epoch"])
                vars(state).update(self._epoch.first_state)
                self._contents.restore_callback_numbers(self._epoch.first_callback_numbers)
            elif self._fit.live:
                if not self._is_first_epoch:
                    self._epoch = _Epoch(self._epoch.number + 1)
                self._epoch.first_state = {"epoch": state.epoch, "global_step": state.global_step}
                self._epoch.first_callback_numbers = self._contents.callback_numbers()
        self._is_first_epoch = False
        control = original(args, state, control, **kwargs)
        if self._saved is None and self._fit.live and not _is_lazy(self._place.loader):
            self._place.begin_epoch()
        return control

    def _get_batch_samples(self, original: Callable[..., Any], iterator: Any, *args: Any, **kwargs: Any) -> Any:
        if self._saved is not None:
            self._batches = self._noted(self._return_to_place(self._saved))
        elif self._batches is None:
            if not self._fit.live:
                return original(iterator, *args, **kwargs)
            if _is_lazy(self._place.loader):
                self._place.begin_epoch()
            self._batches = self._noted(iterator)

        step = self._trainer.state.global_step
        # Trainer asks for batches again after the data has ended. Gradients may then be left over without a step.
        if step != self._boundary_step and self._epoch.updates < self._updates_per_epoch:
            self._boundary_step = step
            self._fit.boundary(step, self._write_progress)
        self._epoch.updates += 1
        return original(self._batches, *args, **kwargs)

    def _noted(self, iterator: Iterator[Any]) -> Iterator[Any]:
        with contextlib.suppress(StopIteration):
            while True:
                yield self._place.fetch(iterator.__next__)

    def _return_to_place(self, saved: Saved) -> Iterator[Any]:
        """Undoes what the repeated callbacks have changed, and returns the rest of the epoch's batches."""
        self._saved = None
        self._overridden_for_resuming.close()
        missing = self._load_again(saved)
        self._earlier_loss = saved.progress["unlogged loss"]
        self._earlier_runtime_s = saved.progress["runtime_s"]
        loader = self._place.loader
        if getattr(loader, "_iterator", None) is not None:
            # Trainer has just started these persistent workers, and with them used up the drawing of their seed.
            loader._iterator = None
        try:
            batches = self._place.replay(saved.progress["place"], self._iterate_epoch, self._skipping_loader)
        except TrainingError as error:
            say(f"cannot return to the place in the data, so the next epoch begins: {error}")
            self._place.begin_epoch()
            batches = iter(())
            missing.append("its place in the data")
        self._fit.resumed(missing, _REMEDY)
        return batches

    def _load_again(self, saved: Saved) -> list[str]:
        """Returns what is not back."""
        missing = ["the state of its callbacks"]
        with guard("load the checkpoint after the callbacks have begun"):
            self._contents.load(saved)
            self._contents.load_callbacks(saved)
            missing = []
        with guard("start the persistent workers for evaluation"):
            _start_evaluation_workers(self._trainer, saved.progress["evaluation loaders"])
        return missing

    def _iterate_epoch(self) -> Iterator[Any]:
        loader = self._place.loader
        if self._epoch.skipped_batches > 0:
            skip = getattr(self._trainer, "get_resumed_dataloader", sys.modules["accelerate"].skip_first_batches)
            loader = skip(loader, self._epoch.skipped_batches)
        iterator: Iterator[Any] = iter(self._in_this_epoch(loader))
        return iterator

    def _skipping_loader(self, count: int) -> Any:
        self._in_this_epoch(self._place.loader)
        return _place.skipping_loader(self._place.loader, self._epoch.skipped_batches + count)

    def _in_this_epoch(self, loader: Any) -> Any:
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(self._epoch.number)
        return loader

    def _follow_loss(self, original: Callable[..., Any], tr_loss: Any, *args: Any, **kwargs: Any) -> Any:
        if self._earlier_loss:
            tr_loss += self._earlier_loss
            self._earlier_loss = 0.0
        self._unlogged_loss = tr_loss
        return original(tr_loss, *args, **kwargs)

    def _log(self, original: Callable[..., Any], logs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        if "train_runtime" in logs:
            if self._has_finished():
                return None
            if self._earlier_runtime_s:
                with guard("count the time of earlier attempts"):
                    _add_runtime(logs, self._earlier_runtime_s)
        return original(logs, *args, **kwargs)

    def _on_train_end(self, original: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if not self._has_finished():
            return original(args, state, control, **kwargs)
        # The callbacks have acted on this fit's end in an earlier attempt. Only the progress bar is still open.
        with guard("close the progress bar"):
            for callback in self._trainer.callback_handler.callbacks:
                if type(callback) is sys.modules["transformers"].ProgressCallback:
                    callback.on_train_end(args, state, control)
        return control

    def _load_result(self, saved: Saved) -> Any:
        self._fit.resumed(self._load_again(saved), _REMEDY)
        with guard("set the generators as they were after the training"):
            _generators.restore(saved.progress["generators"])
        return saved.progress["output"]

    def _write_progress(self, folder: Path) -> None:
        unlogged_loss = 0.0 if self._unlogged_loss is None else self._unlogged_loss.item()
        progress = {
            "entrance step": self._epoch.number * self._updates_per_epoch + self._epoch.updates,
            "epoch": vars(self._epoch),
            "place": self._place.state(),
            "unlogged loss": unlogged_loss + self._earlier_loss,
            "runtime_s": self._earlier_runtime_s + time.monotonic() - self._started,
        }
        self._write(folder, progress)

    def _write_result(self, output: Any, folder: Path) -> None:
        entrance_step = self._epoch_count * self._updates_per_epoch
        progress = {"entrance step": entrance_step, "output": output, "generators": _generators.capture()}
        self._write(folder, progress)

    def _write(self, folder: Path, progress: dict[str, Any]) -> None:
        loaders = list(getattr(self._trainer, "_eval_dataloaders", ()))
        self._contents.write(self._fit, folder, {**progress, "evaluation loaders": loaders})


def _is_lazy(loader: object) -> bool:
    """Returns whether `iter(loader)` does nothing until the first fetch, as with Accelerate's loaders."""
    return inspect.isgeneratorfunction(getattr(type(loader), "__iter__", None))


def _start_evaluation_workers(trainer: Any, names: list[str]) -> None:
    """Starts the loaders that Trainer had kept. Only their first iterator draws from the training's generator."""
    datasets = trainer.eval_dataset
    for name in names:
        if isinstance(datasets, dict) and name in datasets:
            loader = trainer.get_eval_dataloader(name)
        elif datasets is not None and not isinstance(datasets, dict):
            loader = trainer.get_eval_dataloader()
        else:
            continue
        iter(getattr(loader, "base_dataloader", loader))


def _add_runtime(metrics: dict[str, Any], earlier_s: float) -> None:
    """Corrects the time and the speeds at a fit's end: Trainer counts all steps, but only this attempt's time."""
    runtime_s = metrics["train_runtime"]
    metrics["train_runtime"] = round(runtime_s + earlier_s, 4)
    for name, value in metrics.items():
        if name.startswith("train_") and name.endswith("_per_second"):
            metrics[name] = round(value * runtime_s / (runtime_s + earlier_s), 3)


@contextlib.contextmanager
def _replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Sets an attribute of one object, not of its class, for a while."""
    attributes = vars(owner)
    previous = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        attributes.pop(name, None)
        attributes.update(previous)
