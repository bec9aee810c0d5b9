"""Saves and resumes `Trainer.fit` of Lightning, under both its package names. It is tested with 2.2 to 2.6.

Lightning's own resumption is not used: within an epoch it reads the data from the start, skips the epoch's step of a
plateau scheduler, and forgets what was logged. Instead a resumed fit begins like a new one, up to `on_train_start`.
Then the interrupted epoch is begun again from the state that it began with, so that `on_train_epoch_start` sets up what
no checkpoint holds, and then everything is set as it was at the save.

No callback is called between a step's validation and the next fetch, so methods of Lightning's loops are wrapped.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import operator
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any, Callable

from . import _deepspeed, _digest, _fit, _generators, _identity, _job, _program, _unattached, _versions, _weights
from ._checkpoint import SHARDS_FILE, Checkpoint, State, rank_counts_for
from ._lightning_data import TrainingData
from ._lightning_state import TrainerState, continue_tables, flush_loggers, load_model_checkpoint_state
from ._loading import Loading
from ._messages import OTHER_RESULT, TrainingError, explain, guard, say_once

TESTED_VERSIONS = ("2.2", "2.3", "2.4", "2.5", "2.6")

_KIND = "lightning"
_SHARED_FILE = "lightning.pt"
_OWN_FILE = "lightning"
_TRAINER_NAMES = (
    "_run_stage",
    "_checkpoint_connector._loaded_checkpoint",
    "_checkpoint_connector.dump_checkpoint",
    "_checkpoint_connector.restore_callbacks",
    "_checkpoint_connector.restore_datamodule",
    "_checkpoint_connector.restore_lr_schedulers",
    "_checkpoint_connector.restore_precision_plugin_state",
    "_logger_connector._callback_metrics",
    "_logger_connector._current_fx",
    "_logger_connector._first_loop_iter",
    "fit_loop._combined_loader",
    "fit_loop._data_fetcher",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop._restarting",
    "fit_loop._should_reload_train_dl",
    "fit_loop.on_advance_start",
    "fit_loop.on_run_end",
    "fit_loop.on_run_start",
    "fit_loop.reset",
    "fit_loop.run",
    "fit_loop.setup_data",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._on_after_fetch",
    "fit_loop.epoch_loop._on_before_fetch",
    "fit_loop.epoch_loop._results",
    "fit_loop.epoch_loop._should_accumulate",
    "fit_loop.epoch_loop.advance",
    "fit_loop.epoch_loop.on_run_start",
    "fit_loop.epoch_loop.reset",
    "fit_loop.epoch_loop.val_loop._combined_loader",
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch",
)
_TRAINER_SETTINGS = (
    "accumulate_grad_batches",
    "check_val_every_n_epoch",
    "gradient_clip_val",
    "limit_train_batches",
    "max_epochs",
    "max_steps",
    "min_epochs",
    "min_steps",
    "val_check_interval",
)
_STRATEGIES = ("SingleDeviceStrategy", "DDPStrategy", "ModelParallelStrategy", "FSDPStrategy", "DeepSpeedStrategy")
_SIZE_NAMES = ("num_nodes", "nodes", "nnodes", "world_size", "num_processes")
_OPTIMIZER_SETTINGS = ("lr", "weight_decay", "momentum", "betas")

Method = Callable[..., Any]

# The fits that are running, by the `id` of their trainer. An attribute of the trainer would be copied and pickled.
_trainings: dict[int, _Training] = {}
# Their data is followed from the call of `fit` on, because `estimated_stepping_batches` begins to read it.
_data: dict[int, TrainingData] = {}


def attach(module: ModuleType) -> None:
    """Wraps `Trainer.fit`. Nothing else is wrapped until a fit of a known version and strategy begins."""
    package_name = module.__name__.rsplit(".", 2)[0]

    def fit(original: Method, trainer: Any, *arguments: Any, **options: Any) -> Any:
        if _job.active():
            try:
                _admit(package_name, trainer)
                _data[id(trainer)] = TrainingData(trainer)
            except Exception as error:  # noqa: BLE001
                _fit.decline(_KIND, explain(error))
        # The finders of the learning rate and the batch size take steps before the fit begins.
        try:
            with _unattached.training():
                return original(trainer, *arguments, **options)
        finally:
            _data.pop(id(trainer), None)

    _wrap(module.Trainer, "fit", fit)
    loggers = importlib.import_module(f"{package_name}.loggers")
    for kind in (loggers.CSVLogger, loggers.TensorBoardLogger):
        if hasattr(kind, "_get_next_version"):
            _wrap(kind, "_get_next_version", functools.partial(_keep_version, package_name))


def _keep_version(package_name: str, original: Method, logger: Any) -> Any:
    """Gives a logger the `version_N` of the job's first attempt. The program's checkpoints are in that folder too."""
    version = original(logger)
    with guard("keep the logger's version"):
        if _job.active() and importlib.import_module(f"{package_name}.utilities").rank_zero_only.rank == 0:
            name = repr(["version", os.path.abspath(logger.root_dir), sys.argv])
            name += str(_job.count(name))
            version = int(_job.remember({name: str(version)})[name])
    return version


def _wrap(owner: type, name: str, wrapper: Method) -> None:
    """Replaces a method by one that calls `wrapper` with the original method and the arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        return wrapper(original, *arguments, **options)

    setattr(owner, name, method)


def _admit(package_name: str, trainer: Any) -> None:
    """Prepares for a fit, or raises the reason why it is not saved."""
    package = importlib.import_module(package_name)
    missing = [name for name in _TRAINER_NAMES if not _has(trainer, name)]
    verdict = _versions.judge("Lightning", package.__version__, TESTED_VERSIONS, missing)
    if not verdict.attach:
        raise TrainingError(verdict.remark)
    refusal = _refusal(package, trainer.strategy)
    if refusal:
        raise TrainingError(refusal)
    _wrap_loops(package)
    _let_settings_be_written_again(package_name, trainer)
    if verdict.remark and trainer.is_global_zero:
        say_once(verdict.remark)


def _let_settings_be_written_again(package_name: str, trainer: Any) -> None:
    """`LightningCLI` refuses to start if its `config.yaml` exists, and the job's first attempt has written that."""
    cli = sys.modules.get(f"{package_name}.cli")
    if cli is not None and _job.is_restarted():
        for callback in trainer.callbacks:
            if isinstance(callback, cli.SaveConfigCallback):
                callback.overwrite = True


def _has(owner: object, dotted_name: str) -> bool:
    try:
        operator.attrgetter(dotted_name)(owner)
    except AttributeError:
        return False
    return True


def _refusal(package: Any, strategy: Any) -> str:
    """Returns why a strategy is not supported, or an empty string. A subclass may have state of its own."""
    name = type(strategy).__name__
    if name not in _STRATEGIES or type(strategy) is not getattr(package.strategies, name, None):
        return f"Lightning's strategy {name} is not supported; use one device, ddp, fsdp or deepspeed"
    start_method = getattr(strategy, "_start_method", "popen")
    if start_method != "popen":
        return f"Lightning's strategy ddp_{start_method} is not supported; use ddp"
    if getattr(strategy, "_ddp_comm_state", None) is not None:
        return "Lightning's strategy ddp is not supported with ddp_comm_state"
    return ""


@functools.lru_cache(maxsize=None)
def _wrap_loops(package: Any) -> None:
    fit_loop = package.loops._FitLoop
    epoch_loop = package.loops._TrainingEpochLoop
    combined_loader = package.utilities.CombinedLoader
    _wrap(fit_loop, "run", _during_training(_Training.run))
    _wrap(fit_loop, "on_advance_start", _during_training(_Training.begin_epoch))
    _wrap(fit_loop, "on_run_end", _during_training(_Training.end))
    _wrap(epoch_loop, "reset", _during_training(_Training.reset_batches))
    _wrap(epoch_loop, "on_run_start", _during_training(_Training.begin_batches))
    _wrap(epoch_loop, "advance", _during_training(_Training.advance))
    _wrap(combined_loader, "__iter__", _for_training_data(TrainingData.iterate))
    _wrap(combined_loader, "__next__", _for_training_data(TrainingData.fetch))
    _wrap(package.callbacks.ModelCheckpoint, "load_state_dict", load_model_checkpoint_state)
    _wrap(package.Trainer, "_run_stage", functools.partial(_run_stage, package))


def _during_training(handler: Callable[[_Training, Method], Any]) -> Method:
    """Returns a wrapper that lets `handler` make the calls of a loop whose fit is saved."""

    def wrapper(original: Method, loop: Any, *arguments: Any, **options: Any) -> Any:
        call = functools.partial(original, loop, *arguments, **options)
        training = _trainings.get(id(loop.trainer))
        return call() if training is None or training.paused else handler(training, call)

    return wrapper


def _for_training_data(handler: Callable[[TrainingData, Method], Any]) -> Method:
    def wrapper(original: Method, loader: Any) -> Any:
        for data in list(_data.values()):
            if data.follows(loader):
                return handler(data, functools.partial(original, loader))
        return original(loader)

    return wrapper


def _run_stage(package: Any, original: Method, trainer: Any) -> Any:
    """Marks the fit itself. The trial runs of Lightning's tuner come before it, and are not saved."""
    if not trainer.training or id(trainer) in _trainings or id(trainer) not in _data:
        return original(trainer)
    _trainings[id(trainer)] = _Training(package, trainer)
    try:
        return original(trainer)
    finally:
        _trainings.pop(id(trainer)).close()


class _Training:
    """One fit. Each public method that takes `original` is called in place of a method of Lightning's loops."""

    def __init__(self, package: Any, trainer: Any) -> None:
        self._data = _data[id(trainer)]
        # While this is set, Lightning's loops run as they are.
        self.paused = False
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._state = TrainerState(package, trainer)
        self._fit: _fit.Fit | None = None
        self._running = False
        self._must_resume = False
        self._enters_saved_epoch = False
        self._epoch_start: dict[str, Any] | None = None
        # The start of the latest epoch that made a new loader, by `reload_dataloaders_every_n_epochs`.
        self._reload_start: dict[str, Any] | None = None

    def close(self) -> None:
        self._data.close()
        if self._fit is not None:
            self._fit.close()

    def run(self, original: Method) -> None:
        if self._running:
            # A callback, such as the finder of the learning rate, runs the loop within the loop.
            self._run_paused(original)
            return
        self._running = True
        self._loop.setup_data()
        self._fit = _fit.begin(_KIND, self._describe, self._trainer.global_step)
        if self._fit is None:
            self._run_paused(original)
            return
        self._yield_to_newer_checkpoint(self._fit)
        saved = self._fit.checkpoint
        if saved is not None and saved.finished:
            self._run_finished(original)
        else:
            self._must_resume = saved is not None
            original()

    def begin_epoch(self, original: Method) -> None:
        if self._must_resume:
            self._must_resume = False
            if self._resume(original):
                return
        self._epoch_start = None
        with guard("note the start of an epoch"):
            self._epoch_start = self._state.capture_progress()
        if self._loop._should_reload_train_dl:
            self._reload_start = self._epoch_start
        original()
        with guard("note the start of an epoch"):
            self._state.watch_epoch()

    def reset_batches(self, original: Method) -> None:
        if not self._enters_saved_epoch:
            original()

    def begin_batches(self, original: Method) -> None:
        if not self._enters_saved_epoch:
            original()
        self._enters_saved_epoch = False

    def advance(self, original: Method) -> None:
        epoch_loop = self._loop.epoch_loop
        engine = self._state.engine
        is_within_step = epoch_loop._should_accumulate() if engine is None else _deepspeed.is_accumulating(engine)
        # After the program's own `ckpt_path`, Lightning's first call may only finish the step of that checkpoint.
        if self._fit is not None and not epoch_loop.restarting and not is_within_step:
            self._fit.boundary(self._trainer.global_step, lambda: self._capture(self._capture_epoch))
        original()

    def end(self, original: Method) -> None:
        if self._fit is not None:
            self._fit.finish(self._trainer.global_step, lambda: self._capture(self._capture_result))
        original()

    def _run_paused(self, original: Method) -> None:
        self.paused = True
        try:
            original()
        finally:
            self.paused = False

    def _describe(self) -> dict[str, object]:
        trainer = self._trainer
        module = trainer.lightning_module
        _weights.reshard(self._state.model)
        if self._state.engine is not None:
            _deepspeed.check(self._state.engine)
        return {
            "the model": [type(module).__name__, _digest.shapes(module)],
            "the hyperparameters": [_hyperparameters(module), _hyperparameters(trainer.datamodule)],
            _identity.TRAINER_SETTINGS: [_describe_setting(trainer, name) for name in _TRAINER_SETTINGS],
            "the optimizer": [_describe_optimizer(optimizer) for optimizer in trainer.optimizers],
            "the data": self._data.describe(),
            "the checkpoint that it starts from": _starting_checkpoint(trainer),
        }

    def _yield_to_newer_checkpoint(self, fit: _fit.Fit) -> None:
        """Keeps what Lightning has loaded from `ckpt_path` or its `hpc_ckpt`, if that is further than the saved fit."""
        saved = fit.checkpoint
        path = self._trainer.ckpt_path
        if saved is not None and not saved.finished and path is not None and self._trainer.global_step > saved.step:
            fit.start_over(f"{path} is newer than the save at step {saved.step}")

    def _run_finished(self, original: Method) -> None:
        """Calls the hooks of a fit's start and end around the loading of its result."""
        self._loop.reset()
        self._loop.on_run_start()
        if self._load([self._load_result]):
            self._loop.on_run_end()
        else:
            original()

    def _capture(self, capture_more: Callable[[], dict[str, Any]]) -> State:
        is_first = self._trainer.is_global_zero
        files = self._files(capture_more, writes_shared=is_first)
        if is_first:
            flush_loggers(self._trainer)
        batches_per_step = self._trainer.accumulate_grad_batches * self._trainer.world_size
        return State(files, rank_counts_for(batches_per_step) if self._can_change_ranks() else ())

    def _files(self, capture_more: Callable[[], dict[str, Any]], *, writes_shared: bool) -> dict[str, Any]:
        assert self._fit is not None
        with _generators.preserved():
            # This may be a collective, so it comes before all that can fail on one rank.
            shared = self._state.capture_shared()
        files = {self._fit.own_name(_OWN_FILE): {**self._state.capture_own(), **capture_more()}}
        if self._state.is_sharded():
            files[self._fit.own_name(SHARDS_FILE)] = shared
        elif writes_shared:
            files[_SHARED_FILE] = shared
        return dict(_weights.for_file(files, [self._state.model]))

    def _can_change_ranks(self) -> bool:
        """Returns whether Lightning alone decides which batches make a step, and no setting counts a rank's batches."""
        trainer = self._trainer
        counts_batches = int in (type(trainer.val_check_interval), type(trainer.limit_train_batches))
        is_scheduled = any(hasattr(callback, "get_accumulate_grad_batches") for callback in trainer.callbacks)
        is_automatic = trainer.lightning_module.automatic_optimization and not (counts_batches or is_scheduled)
        return is_automatic and self._data.order() is not None and self._state.can_change_ranks()

    def _capture_result(self) -> dict[str, Any]:
        return {"loaders": self._data.capture_generators()}

    def _capture_epoch(self) -> dict[str, Any]:
        if self._epoch_start is None:
            raise TrainingError("the state at the start of the epoch is not known")
        return {"epoch start": self._epoch_start, "reload start": self._reload_start, "data": self._data.capture()}

    def _read(self, checkpoint: Checkpoint) -> tuple[dict[str, Any], dict[str, Any]]:
        """Returns the shared state and this rank's. They are read anew, since the program's hooks may change them."""
        shared = checkpoint.read_shared(_SHARED_FILE)
        shared["checkpoint"] = self._state.unmapped(shared["checkpoint"])
        return shared, self._state.unmapped(checkpoint.read_own(_OWN_FILE))

    def _resume(self, begin_epoch: Method) -> bool:
        stages: list[Method] = [self._load_epoch_start, lambda _: begin_epoch(), self._load_within_epoch]
        self._enters_saved_epoch = self._load(stages)
        return self._enters_saved_epoch

    def _load(self, stages: list[Method]) -> bool:
        """Runs the stages of loading. If one fails on any rank, all return to the state that the fit began with."""
        fit = self._fit
        assert fit is not None
        loading = Loading(fit)
        loading.keep_first_state(lambda: self._files(dict, writes_shared=True))
        if all(loading.attempt(functools.partial(stage, loading.checkpoint)) for stage in stages):
            loading.close()
            fit.resumed(self._state.missing, OTHER_RESULT)
            continue_tables(self._trainer)
            return True
        loading.undo(lambda first_state: self._state.undo_loading(*self._read(first_state)))
        self._reload_start = None
        self._data.start_again()
        return False

    def _load_result(self, checkpoint: Checkpoint) -> None:
        shared, own = self._read(checkpoint)
        self._state.restore(shared, own)
        self._rescale(checkpoint)
        self._data.restore_generators(own["loaders"])

    def _load_epoch_start(self, checkpoint: Checkpoint) -> None:
        self._epoch_start, self._reload_start, data = self._read_place(checkpoint)
        self._data.keep_order(data.get("order"))
        self._state.restore_for_epoch_start(self._read(checkpoint)[0])
        if self._reload_start is not None and self._reload_start is not self._epoch_start:
            self._state.restore_progress(self._reload_start)
            self._loop.setup_data()
        self._state.restore_progress(self._epoch_start)

    def _load_within_epoch(self, checkpoint: Checkpoint) -> None:
        self._state.watch_epoch()
        _, _, data = self._read_place(checkpoint)
        self._data.restore_validation(data)
        self._state.restore(*self._read(checkpoint))
        self._rescale(checkpoint)
        self._data.restore(data, checkpoint)

    def _read_place(self, checkpoint: Checkpoint) -> tuple[dict[str, Any], dict[str, Any] | None, dict[str, Any]]:
        own = self._state.unmapped(checkpoint.read_own(_OWN_FILE))
        return own["epoch start"], own["reload start"], own["data"]

    def _rescale(self, checkpoint: Checkpoint) -> None:
        """Converts what counts a rank's batches to this attempt's number of ranks."""
        self._trainer.accumulate_grad_batches = checkpoint.rescaled(self._trainer.accumulate_grad_batches)
        batches = self._loop.epoch_loop.batch_progress.current
        batches.load_state_dict({name: checkpoint.rescaled(count) for name, count in batches.state_dict().items()})


def _hyperparameters(owner: Any) -> dict[str, object]:
    """Returns the hyperparameters of a module or a data module, without those that may depend on the node."""
    values = getattr(owner, "hparams", None) or {}
    return {
        str(name): _digest.Varying(value) if name in _SIZE_NAMES else value
        for name, value in values.items()
        if not _program.is_place_name(str(name)) and "workers" not in str(name)
    }


def _describe_setting(trainer: Any, name: str) -> object:
    value = getattr(trainer, name)
    return _digest.Varying(value) if name in ("check_val_every_n_epoch", "val_check_interval") else value


def _describe_optimizer(optimizer: Any) -> list[object]:
    defaults = getattr(optimizer, "defaults", {})
    return [type(optimizer).__name__, *(defaults.get(name) for name in _OPTIMIZER_SETTINGS)]


def _starting_checkpoint(trainer: Any) -> str | None:
    """Returns the program's `ckpt_path`, unless it may be the fit's own progress, which differs in each attempt."""
    if trainer.ckpt_path is None:
        return None
    path = Path(trainer.ckpt_path).absolute()
    folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
    is_in_own_folder = any(Path(folder).absolute() in path.parents for folder in folders if folder)
    if is_in_own_folder or path.name.startswith("hpc_ckpt_"):
        return None
    with contextlib.suppress(OSError):
        if os.path.getmtime(path) >= _job.first_start():
            return None
    return str(trainer.ckpt_path)
