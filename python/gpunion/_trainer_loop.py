"""Saves and resumes one fit of Hugging Face's Trainer.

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
import math
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, Callable

from . import _fit, _generators, _place, _stack, _trainer_state
from ._checkpoint import State, rank_counts_for
from ._loading import Loading
from ._messages import OTHER_RESULT, TrainingError, explain, guard, say
from ._patches import replaced
from ._trainer_state import Contents, Saved

STATE_FILE = "trainer_state.json"
_OLDER_LOOP = {"steps_skipped", "epoch_iterator"}


class NotLoaded(Exception):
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


class Pass:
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
        self._updates_to_pass = 0
        self._started = time.monotonic()
        self._earlier_runtime_s = 0.0
        # Trainer's tensor with the loss since the last log line, and what an earlier attempt had added to it.
        self._unlogged_loss: Any = None
        self._earlier_loss = 0.0
        # The checkpoint, until the loop has reached its place. A finished fit never does.
        self._saved: Saved | None = None
        self._overridden_for_resuming = contextlib.ExitStack()
        self._loading: Loading
        self._place: _place.Place
        self._contents: Contents

    def train(self, run_from: Callable[..., Any], users_checkpoint: str | None) -> Any:
        with self._wrapped():
            output = run_from(users_checkpoint)
        self._fit.finish(self._trainer.state.global_step, functools.partial(self._result, output))
        return output

    def resume(self, run_from: Callable[..., Any]) -> Any:
        self._loading = Loading(self._fit)
        with contextlib.ExitStack() as cleanup:
            entrance: list[str] = []
            if not self._loading.attempt(lambda: entrance.append(self._read(cleanup)), only_reads=True):
                raise NotLoaded
            self._take_saved_batches(cleanup)
            run_from = functools.partial(run_from, batch_size=self._trainer._train_batch_size)
            cleanup.enter_context(self._overridden_for_resuming)
            self._override_for_resuming()
            if self._saved is None or not self._has_finished():
                return self.train(run_from, entrance[0])
            with self._wrapped():
                run_from(entrance[0])
            return self._load_result(self._saved)

    def _read(self, cleanup: contextlib.ExitStack) -> str:
        """Reads the checkpoint, and returns the folder that leads Trainer's loop to its place."""
        self._saved = _trainer_state.read(self._loading.checkpoint)
        state = sys.modules["transformers"].TrainerState()
        for name in ("logging_steps", "eval_steps", "save_steps", "train_batch_size"):
            setattr(state, name, self._saved.own["state"][name])
        state.global_step = self._saved.progress["entrance step"]
        entrance: str = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gpunion-"))
        state.save_to_json(os.path.join(entrance, STATE_FILE))
        # With DeepSpeed, Trainer refuses a checkpoint without such a folder.
        os.mkdir(os.path.join(entrance, "global_step"))
        return entrance

    def _take_saved_batches(self, cleanup: contextlib.ExitStack) -> None:
        """Keeps the size of a batch and their number in a step, whatever this attempt's GPUs and their number are."""
        assert self._saved is not None
        trainer = self._trainer
        checkpoint = self._loading.checkpoint
        progress = self._saved.progress
        if trainer._train_batch_size != self._saved.own["state"]["train_batch_size"]:
            cleanup.enter_context(replaced(trainer, "_train_batch_size", self._saved.own["state"]["train_batch_size"]))
        if "accumulation" in progress:
            accumulation = checkpoint.rescaled(progress["accumulation"])
            cleanup.enter_context(replaced(trainer.args, "gradient_accumulation_steps", accumulation))
        if checkpoint.is_resized and not checkpoint.finished:
            progress["place"] = _place.rescaled(progress["place"], checkpoint.rescaled(progress["place"]["fetched"]))
            progress["epoch"]["skipped_batches"] = checkpoint.rescaled(progress["epoch"]["skipped_batches"])

    def _override_for_resuming(self) -> None:
        trainer = self._trainer
        overrides = self._overridden_for_resuming
        overrides.enter_context(replaced(trainer.args, "eval_on_start", False))
        overrides.enter_context(replaced(trainer.args, "ignore_data_skip", False))
        overrides.enter_context(replaced(trainer, "get_resumed_dataloader", lambda loader, _: loader))
        for name in ("_load_from_checkpoint", "_load_optimizer_and_scheduler"):
            overrides.enter_context(replaced(trainer, name, lambda *_, **__: None))
        if trainer.is_deepspeed_enabled:
            engine_class = __import__("deepspeed").DeepSpeedEngine
            overrides.enter_context(replaced(engine_class, "load_checkpoint", lambda _, path, **__: (path, {})))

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
                stack.enter_context(replaced(owner, name, functools.partial(wrapper, getattr(owner, name))))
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
        loading = self._loading
        loading.attempt(self._watch)
        # Trainer cannot enter its loop again with a model that it has sharded.
        if not (self._trainer.is_fsdp_enabled or self._trainer.is_deepspeed_enabled):
            loading.keep_first_state(lambda: self._contents.files(self._fit, {}, writes_shared=True))
        if not loading.attempt(lambda: self._contents.load(saved)):
            loading.undo(lambda first_state: self._contents.load(_trainer_state.read(first_state)))
            raise NotLoaded
        loading.close()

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
            self._advance_older_loop()
        elif self._batches is None:
            if not self._fit.live:
                return original(iterator, *args, **kwargs)
            if _is_lazy(self._place.loader):
                self._place.begin_epoch()
            self._batches = self._noted(iterator)

        if self._updates_to_pass > 0:
            self._updates_to_pass -= 1
            return [], None

        step = self._trainer.state.global_step
        # Trainer asks for batches again after the data has ended. Gradients may then be left over without a step.
        has_stepped = step != self._boundary_step and self._trainer.accelerator.sync_gradients
        if has_stepped and self._epoch.updates < self._updates_per_epoch:
            self._boundary_step = step
            self._fit.boundary(step, self._progress)
        self._epoch.updates += 1
        return original(self._batches, *args, **kwargs)

    def _advance_older_loop(self) -> None:
        """Before 4.57 a resumed epoch counts its batches and updates from 0, and so misses its last step."""
        loop = next((frame for frame in _stack.callers() if _OLDER_LOOP <= set(frame.f_code.co_varnames)), None)
        if loop is not None:
            skipped = self._epoch.skipped_batches
            _stack.assign_local(loop, "step", self._place.fetched - 1)
            _stack.assign_local(loop, "steps_skipped", skipped)
            self._updates_to_pass = self._epoch.updates - skipped // self._trainer.args.gradient_accumulation_steps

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
        self._fit.resumed(missing, OTHER_RESULT)
        return batches

    def _load_again(self, saved: Saved) -> list[str]:
        """Returns what is not back."""
        missing: list[str] = []
        self._loading.attempt(lambda: missing.extend(self._contents.load(saved)))
        missing.append("the state of its callbacks")
        with guard("load the state of the callbacks"):
            self._contents.load_callbacks(saved)
            missing.pop()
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
        self._fit.resumed(self._load_again(saved), OTHER_RESULT)
        with guard("set the generators as they were after the training"):
            _generators.restore(saved.progress["generators"])
        self._fit.close(is_wanted=True)
        return saved.progress["output"]

    def _progress(self) -> State:
        unlogged_loss = 0.0 if self._unlogged_loss is None else self._unlogged_loss.item()
        progress = {
            "entrance step": self._epoch.number * self._updates_per_epoch + self._epoch.updates,
            "epoch": vars(self._epoch),
            "place": self._place.state(),
            "unlogged loss": unlogged_loss + self._earlier_loss,
            "runtime_s": self._earlier_runtime_s + time.monotonic() - self._started,
        }
        return self._state(progress)

    def _result(self, output: Any) -> State:
        entrance_step = self._epoch_count * self._updates_per_epoch
        progress = {"entrance step": entrance_step, "output": output, "generators": _generators.capture()}
        return self._state(progress)

    def _state(self, progress: dict[str, Any]) -> State:
        progress["evaluation loaders"] = list(getattr(self._trainer, "_eval_dataloaders", ()))
        progress["accumulation"] = self._trainer.args.gradient_accumulation_steps
        return State(self._contents.files(self._fit, progress, writes_shared=self._fit.rank == 0), self._rank_counts())

    def _rank_counts(self) -> list[int]:
        """Returns the numbers of ranks that give each step the same samples, and each epoch as many steps."""
        trainer = self._trainer
        loader = self._place.loader
        is_dealt_out = type(loader).__name__ == "DataLoaderShard" and not trainer.accelerator.split_batches
        if not (is_dealt_out and _place.has_fixed_order(loader) and self._contents.can_change_ranks()):
            return []
        per_step = trainer.args.gradient_accumulation_steps * self._fit.size
        counts = rank_counts_for(per_step)
        if not trainer.args.dataloader_drop_last:
            return counts
        batches = len(loader.dataset) // trainer._train_batch_size
        return [each for each in counts if math.ceil((batches - batches % each) / per_step) == self._updates_per_epoch]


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
