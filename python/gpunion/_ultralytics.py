"""Attaches to the trainer of ultralytics.

Its loaders run ahead through the epochs in their workers, so their place cannot be found again. A later attempt draws
the rest of the interrupted epoch anew.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Callable

from . import _digest, _files, _fit, _generators, _identity, _job, _model_files, _stack, _versions
from ._checkpoint import State
from ._loading import Loading
from ._messages import guard, say_once
from ._numbers import Numbers
from ._objects import Objects
from ._patches import replaced
from ._ranks import Ranks

TESTED_VERSIONS = ("8.3", "8.4")

_KIND = "ultralytics"
_NEEDED_NAMES = ("_do_train", "run_callbacks", "final_eval", "_close_dataloader_mosaic")
_LOOP_VARIABLES = ("i", "nb", "last_opt_step")
# Arguments that depend on the machine or on the attempt, or that change no step.
_PASSING_ARGUMENT = re.compile(
    r"device|workers|cache|amp|half|compile|channels_last|batch|name|exist_ok|save.*|plots|verbose|val|conf|iou|max_det"
)
_ATTRIBUTES = ("best_fitness", "fitness", "metrics", "loss_names", "loss", "loss_items", "tloss", "accumulate", "lr")


class _Finished(BaseException):
    """Leaves the trainer's loop, which would run at least one epoch."""


def attach(module: Any) -> None:
    trainer_class = module.BaseTrainer
    train = trainer_class.train
    version = sys.modules["ultralytics"].__version__
    missing = _versions.missing_names(trainer_class, _NEEDED_NAMES)
    missing = missing or _versions.missing_variables(trainer_class._do_train, _LOOP_VARIABLES)
    verdict = _versions.judge("ultralytics", version, TESTED_VERSIONS, missing)

    @functools.wraps(train)
    def saving_train(trainer: Any) -> Any:
        reason = _unsupported(trainer, trainer_class) if verdict.attach else verdict.remark
        if reason:
            _fit.decline(_KIND, reason)
            return train(trainer)
        if verdict.remark:
            say_once(verdict.remark)
        with contextlib.ExitStack() as until_end:
            _Training(trainer, module, until_end)
            return train(trainer)

    trainer_class.train = saving_train
    if verdict.attach:
        module.get_save_dir = _keeping_folder(module.get_save_dir)


def _unsupported(trainer: Any, trainer_class: Any) -> str:
    if _is_distributed(trainer.args):
        return "ultralytics on several GPUs is not supported"
    if trainer.args.time:
        return "the argument time of ultralytics is not supported"
    if type(trainer)._do_train is not trainer_class._do_train:
        return "a trainer that replaces _do_train is not supported"
    return ""


def _is_distributed(arguments: Any) -> bool:
    devices = arguments.device if isinstance(arguments.device, (list, tuple)) else str(arguments.device).split(",")
    return len(devices) > 1 or sys.modules["ultralytics.utils"].RANK != -1


def _keeping_folder(choose: Callable[..., Path]) -> Callable[..., Path]:
    """A second start would take `train-2`, while the script and its user look for the results in `train`."""

    @functools.wraps(choose)
    def choose_as_before(arguments: Any, *args: Any, **kwargs: Any) -> Path:
        folder = choose(arguments, *args, **kwargs)
        if hasattr(arguments, "epochs") and not _is_distributed(arguments):
            with guard("find the folder of the earlier start"):
                identity = _identity.agree("folder", lambda: _describe_arguments(arguments), Ranks())
                key = f"{identity.name} {arguments.project} {arguments.name}"
                earlier = Path(_job.remember_in_job({key: os.path.relpath(folder)})[key]).resolve()
                # Version 8.3 has made the new folder, which would give the script's next training another name.
                if earlier != folder.resolve() and folder.is_dir() and not any(folder.iterdir()):
                    folder.rmdir()
                return earlier
        return folder

    return choose_as_before


def _describe_arguments(arguments: Any) -> dict[str, object]:
    settings = vars(arguments).items()
    return {f"the argument {name}": value for name, value in settings if not _PASSING_ARGUMENT.fullmatch(name)}


class _Training:
    """Follows one call of `train` through its callbacks."""

    def __init__(self, trainer: Any, module: ModuleType, until_end: contextlib.ExitStack) -> None:
        self._trainer = trainer
        self._module = module
        self._until_end = until_end
        # The trainer replaces the batch size if it finds it by the GPU's memory, and the optimiser's name if it chooses.
        self._arguments = {**_describe_arguments(trainer.args), _identity.BATCH_SIZE: trainer.args.batch}
        self._fit: _fit.Fit | None = None
        self._step = 0
        # What was loaded, until the loop is back at its place.
        self._saved: dict[str, Any] | None = None
        self._wrap("_do_train", self._run)
        self._wrap("run_callbacks", self._on_event)
        self._wrap("final_eval", self._finish)

    def _wrap(self, name: str, hook: Callable[..., None]) -> None:
        wrapped = functools.partial(hook, getattr(self._trainer, name))
        self._until_end.enter_context(replaced(self._trainer, name, wrapped))

    def _run(self, do_train: Callable[..., None], *args: Any) -> None:
        try:
            do_train(*args)
        except _Finished:
            self._trainer.final_eval()
            if self._trainer.args.plots:
                self._trainer.plot_metrics()
            self._trainer.run_callbacks("on_train_end")

    def _on_event(self, run_callbacks: Callable[[str], None], event: str) -> None:
        if event == "on_train_batch_start" and self._fit is not None:
            self._on_batch_start(self._fit, sys._getframe(1))
        run_callbacks(event)
        if event == "on_train_start":
            self._begin()

    def _describe(self) -> dict[str, object]:
        trainer = self._trainer
        model = getattr(trainer.model, "_orig_mod", trainer.model)
        values = [model, trainer.ema.ema, trainer.optimizer, trainer.scheduler, trainer.scaler]
        self._objects = Objects(values)
        self._numbers = [Numbers(trainer.stopper), Numbers(trainer.ema)]
        self._own_generators = _generators.of_loader(trainer.train_loader)
        return {**self._arguments, "the model": _digest.shapes(model), "the data": len(trainer.train_loader.dataset)}

    def _begin(self) -> None:
        trainer = self._trainer
        self._step = trainer.start_epoch * len(trainer.train_loader)
        fit = self._fit = _fit.begin(_KIND, self._describe, own_step=self._step)
        if fit is None:
            return
        self._until_end.callback(fit.close)
        fit.follow_names({"the trainer's folder": str(trainer.save_dir)})
        if fit.checkpoint is None:
            return
        if fit.checkpoint.step < self._step:
            fit.start_over(f"the program's own checkpoint is newer than the one of step {fit.checkpoint.step}")
            return
        loading = self._loading = Loading(fit)
        checkpoint = loading.checkpoint
        saved: dict[str, Any] = {}
        if not loading.attempt(lambda: saved.update(_files.unmapped(checkpoint.read_own(_KIND))), only_reads=True):
            return
        loading.attempt(lambda: self._load(saved))
        loading.attempt(lambda: _model_files.restore(fit, saved["files"]))
        self._step = checkpoint.step
        trainer.train_time_start = time.time() - saved["seconds"]
        trainer.start_epoch = trainer.epoch = saved["epoch"]
        if checkpoint.finished:
            fit.resumed()
            raise _Finished
        self._saved = saved
        if trainer.args.close_mosaic and trainer.start_epoch > trainer.epochs - trainer.args.close_mosaic:
            trainer._close_dataloader_mosaic()
        # Workers that have started already would repeat the random numbers of the first epoch.
        trainer.train_loader.reset()
        trainer.scheduler.last_epoch = saved["epoch"] - 1
        self._module.enumerate = functools.partial(self._enumerate, saved)  # type: ignore[attr-defined]
        self._until_end.callback(vars(self._module).pop, "enumerate", None)

    def _enumerate(self, saved: dict[str, Any], items: Any, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Takes the place of the built-in function, to begin the interrupted epoch at its saved batch."""
        if items is not self._trainer.train_loader or self._trainer.epoch != saved["epoch"]:
            yield from enumerate(items, start)
            return
        # Another GPU may have led to another batch size.
        first = saved["batch"] * len(items) // saved["batches"]
        yield from enumerate(itertools.islice(items, len(items) - first), first)
        if first:
            items.reset()

    def _load(self, saved: dict[str, Any]) -> None:
        trainer = self._trainer
        self._objects.load(self._loading.checkpoint, saved["objects"])
        for numbers, changed in zip(self._numbers, saved["numbers"]):
            numbers.restore(changed)
        vars(trainer).update(saved["attributes"])
        model = getattr(trainer.model, "_orig_mod", trainer.model)
        if saved["loss updates"]:
            # The loss of a model without NMS shifts its weights after each epoch.
            model.criterion = model.init_criterion()
            model.criterion.updates = saved["loss updates"] - 1
            model.criterion.update()
        _generators.restore(saved["generators"], self._own_generators)

    def _on_batch_start(self, fit: _fit.Fit, loop: FrameType) -> None:
        if self._saved is not None:
            saved, self._saved = self._saved, None
            # The start of the epoch has cleared the gradients and set the learning rates.
            self._loading.attempt(lambda: self._load(saved))
            _stack.assign_local(loop, "last_opt_step", self._number_of_batch(loop) - saved["batches since step"])
            fit.resumed()
        fit.boundary(self._step, lambda: self._capture(fit, loop))
        self._step += 1

    def _number_of_batch(self, loop: FrameType) -> int:
        return int(loop.f_locals["i"] + loop.f_locals["nb"] * self._trainer.epoch)

    def _finish(self, final_eval: Callable[[], None]) -> None:
        if (fit := self._fit) is not None:
            fit.finish(self._step, lambda: self._capture(fit, None))
        final_eval()

    def _capture(self, fit: _fit.Fit, loop: FrameType | None) -> State:
        trainer = self._trainer
        objects = self._objects.capture(gradients=loop is not None, shared=False)
        attributes = {name: value for name, value in vars(trainer).items() if name in _ATTRIBUTES}
        files = [str(path) for path in (trainer.best, trainer.last, trainer.csv)]
        saved = {
            "files": files,
            "epoch": trainer.epoch,
            "seconds": time.time() - trainer.train_time_start,
            "objects": list(objects),
            "numbers": [numbers.changed() for numbers in self._numbers],
            "attributes": attributes,
            "loss updates": getattr(getattr(trainer.model, "criterion", None), "updates", 0),
            "generators": _generators.capture(self._own_generators),
        }
        if loop is not None:
            saved["batch"], saved["batches"] = loop.f_locals["i"], loop.f_locals["nb"]
            saved["batches since step"] = self._number_of_batch(loop) - loop.f_locals["last_opt_step"]
        return State({**objects, fit.own_name(_KIND): saved, **_model_files.capture(files)})
