"""The state of a Lightning trainer: its own checkpoint, and what that checkpoint leaves out.

The *shared* state is equal on all ranks, or sharded among them.
A rank's *own* state has its buffers and metrics, and the *progress*: the
part that is small enough to be noted at the start of every epoch.

A value that is logged with its own `sync_dist_group` is not kept, nor is what a callback did to a data set in earlier
epochs. A failed load ends the training only if the weights or the optimiser cannot be set back.
"""

from __future__ import annotations

import contextlib
import copy
import csv
import dataclasses
import importlib
import os
import sys
from collections.abc import Iterator
from typing import Any, Callable

from . import _deepspeed, _files, _generators, _logs, _weights
from ._messages import guard, say_once
from ._numbers import Numbers
from ._patches import replaced
from ._tensors import is_instance

# Each of these is kept where the version of Lightning has it.
_TRAINER_ATTRIBUTES = ("should_stop", "accumulate_grad_batches")
_LOOP_ATTRIBUTES = (
    "_batches_that_stepped",
    "_has_run",
    "_last_train_dl_reload_epoch",
    "_loaded_from_state_dict",
    "_restart_stage",
    "_restarting",
    "_resuming_from_checkpoint",
    "_seen_batches_per_dataloader",
    "_skip_backward",
)
_LOGGING_ATTRIBUTES = (
    "_callback_metrics",
    "_current_fx",
    "_first_loop_iter",
    "_logged_metrics",
    "_progress_bar_metrics",
)
_CALLBACK_ATTRIBUTES = (
    "_accumulate_grad_batches",
    "_defer_save_until_validation",
    "_last_checkpoint_saved",
    "_last_global_step_saved",
    "_restarting",
    "current_score",
)
_DDP_ATTRIBUTES = ("require_forward_param_sync",)
_METRIC_ATTRIBUTES = ("_update_count", "_update_called", "_forward_cache")
_LOGGED_ATTRIBUTES = ("has_reset", *_METRIC_ATTRIBUTES)
_LOADED_IN_PLACE = ("state_dict", "optimizer_states", "buffers", "gradients", "outside", "engine")

# Pairs of a folder that a `ModelCheckpoint` had in an earlier attempt, and the one that it has now.
_earlier_folders: set[tuple[str | None, str | None]] = set()


class TrainerState:
    def __init__(self, package: Any, trainer: Any) -> None:
        self._package = package
        self._trainer = trainer
        self._module = trainer.lightning_module
        # FSDP1's outermost wrapper holds weights of its own.
        is_wrapped = is_instance(trainer.model, "torch.distributed.fsdp", "FullyShardedDataParallel")
        self.model = trainer.model if is_wrapped else self._module
        self.engine = trainer.model if _deepspeed.is_engine(trainer.model) else None
        # What the last loading has not brought back.
        self.missing: list[str] = []
        self._since_fit_start: list[Numbers] = []
        self._since_epoch_start: list[Numbers] = []
        with guard("watch the attributes of the model"):
            self._since_fit_start = self._watch()

    def watch_epoch(self) -> None:
        """Call this after `on_train_epoch_start`: a value that it sets may later return to that of the fit's start."""
        self._since_epoch_start = self._watch()

    def is_sharded(self) -> bool:
        return _weights.is_sharded(self.model) or any(map(_weights.is_optimizer_sharded, self._optimizers()))

    def can_change_ranks(self) -> bool:
        return self.engine is None and _weights.can_change_ranks(self.model, self._optimizers())

    def capture_shared(self) -> dict[str, Any]:
        weights = _weights.capture_module(self.model)
        # The strategy's own methods would gather the shards, or copy them to the CPU.
        strategy = self._trainer.strategy
        with contextlib.ExitStack() as stack:
            stack.enter_context(replaced(strategy, "lightning_module_state_dict", lambda: copy.copy(weights)))
            stack.enter_context(replaced(strategy, "optimizer_state", self._capture_optimizer))
            checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(False)
        # `on_save_checkpoint` may remove, rename or replace weights. Tensors that are in both are written once.
        return {"checkpoint": checkpoint, "weights": weights}

    def _capture_optimizer(self, optimizer: Any) -> Any:
        return _weights.capture_optimizer(optimizer) if self.engine is None else {}

    def _optimizers(self) -> list[Any]:
        return list(self._trainer.optimizers) if self.engine is None else []

    def capture_own(self) -> dict[str, Any]:
        manual = not self._module.automatic_optimization
        metrics = {name: _metric_state(metric) for name, metric in _metrics(self._module)}
        return {
            "progress": self.capture_progress(),
            "buffers": dict(self._module.named_buffers()),
            # With manual optimisation only the program knows whether gradients are being accumulated.
            "gradients": {name: value.grad for name, value in self._module.named_parameters() if manual},
            "metrics": metrics,
            "logged": _capture_logged(self._trainer.fit_loop.epoch_loop._results, metrics),
            "outside": _weights.capture_outside([self.model], self._optimizers()),
            "engine": None if self.engine is None else _deepspeed.capture(self.engine),
        }

    def capture_progress(self) -> dict[str, Any]:
        _weights.reshard(self.model)
        names = {id(parameter): name for name, parameter in self._module.named_parameters()}
        numbers = [watched.changed() for watched in self._since_fit_start]
        for changed, watched in zip(numbers, self._since_epoch_start):
            changed.update(watched.changed())
        return {
            "counters": [counter.state_dict() for counter in self._counters()],
            "attributes": [_attributes(owner, kept) for owner, kept in self._attribute_owners()],
            "trainable": {name: parameter.requires_grad for name, parameter in self._module.named_parameters()},
            "modes": {name: module.training for name, module in self._module.named_modules()},
            "groups": [_capture_groups(optimizer, names) for optimizer in self._optimizers()],
            "numbers": numbers,
            "generators": _generators.capture(),
        }

    def unmapped(self, state: dict[str, Any]) -> dict[str, Any]:
        """Copies Lightning's checkpoint or a rank's own state, except for the large parts that are loaded in place."""
        _weights.reshard(self.model)
        small = {key: value for key, value in state.items() if key not in _LOADED_IN_PLACE}
        return {**state, **_weights.into(None, small, list(self.model.parameters()))}

    def restore_for_epoch_start(self, shared: dict[str, Any]) -> None:
        """Loads what `on_train_epoch_start` may read. The weights may belong to modules that it has yet to make."""
        self._call_loading_hooks(shared["checkpoint"])
        _weights.restore_module(self.model, shared["weights"], strict=False)
        self._trainer._checkpoint_connector._loaded_checkpoint = {}

    def restore(self, shared: dict[str, Any], own: dict[str, Any]) -> None:
        self._call_loading_hooks(shared["checkpoint"])
        _weights.restore_module(self.model, shared["weights"], strict=self._module.strict_loading)
        self._restore_training(own)

    def undo_loading(self, shared: dict[str, Any], own: dict[str, Any]) -> None:
        """Returns to the state before a load that failed. A hook of the program that failed then may fail again."""
        for watched in self._since_fit_start:
            watched.reset()
        self._since_epoch_start = []
        self.restore_progress(own["progress"])
        with contextlib.suppress(Exception):
            self._call_loading_hooks(shared["checkpoint"])
        _weights.restore_module(self.model, shared["weights"], strict=False)
        self._restore_training(own)

    def _restore_training(self, own: dict[str, Any]) -> None:
        """Restores all but the weights, from `own` and from the checkpoint that `_call_loading_hooks` was given."""
        connector = self._trainer._checkpoint_connector
        self.restore_progress(own["progress"])
        connector.restore_precision_plugin_state()
        for optimizer, state in zip(self._optimizers(), connector._loaded_checkpoint["optimizer_states"]):
            _weights.restore_optimizer(optimizer, state)
        self.missing = _weights.restore_outside([self.model], self._optimizers(), own.get("outside"))
        if self.engine is not None:
            _deepspeed.restore(self.engine, own["engine"])
        for config, state in zip(self._trainer.lr_scheduler_configs, connector._loaded_checkpoint["lr_schedulers"]):
            _weights.restore_scheduler(config.scheduler, state)
        connector._loaded_checkpoint = {}
        _restore_buffers(self._module, own["buffers"])
        _weights.restore_gradients(self._module, own["gradients"])
        metrics = _weights.by_plain_name(own["metrics"])
        for name, metric in _weights.by_plain_name(_metrics(self._module)).items():
            vars(metric).update(metrics.get(name, {}), _computed=None)
        self._restore_logged(own["logged"])
        _generators.restore(own["progress"]["generators"])

    def restore_progress(self, progress: dict[str, Any]) -> None:
        for counter, state in zip(self._counters(), progress["counters"]):
            counter.load_state_dict(state)
        for (owner, _), attributes in zip(self._attribute_owners(), progress["attributes"]):
            vars(owner).update({name: copy.copy(value) for name, value in attributes.items()})
        _weights.reshard(self.model)
        _weights.restore_modes(self._module, progress["trainable"], progress["modes"])
        parameters = _weights.by_plain_name(self._module.named_parameters())
        for optimizer, groups in zip(self._optimizers(), progress["groups"]):
            _restore_groups(optimizer, groups, parameters)
        for watched, changed in zip(self._since_fit_start, progress["numbers"]):
            watched.restore(changed)
        _generators.restore(progress["generators"])

    def _watch(self) -> list[Numbers]:
        """Lightning's own callbacks are left out: they have a `state_dict`, and some hold readings of a clock."""
        prefix = f"{self._package.__name__}."
        callbacks = [each for each in self._trainer.callbacks if not type(each).__module__.startswith(prefix)]
        return [Numbers(owner) for owner in (self._module, self._trainer.datamodule, *callbacks)]

    def _loops(self) -> list[Any]:
        epoch = self._trainer.fit_loop.epoch_loop
        return [self._trainer.fit_loop, epoch, epoch.val_loop, epoch.automatic_optimization, epoch.manual_optimization]

    def _counters(self) -> list[Any]:
        kind = self._package.loops.progress._BaseProgress
        return [value for loop in self._loops() for value in vars(loop).values() if isinstance(value, kind)]

    def _attribute_owners(self) -> list[tuple[Any, tuple[str, ...]]]:
        trainer = self._trainer
        return [
            (trainer, _TRAINER_ATTRIBUTES),
            (trainer._logger_connector, _LOGGING_ATTRIBUTES),
            (trainer.model, _DDP_ATTRIBUTES),
            *((loop, _LOOP_ATTRIBUTES) for loop in self._loops()),
            *((callback, _CALLBACK_ATTRIBUTES) for callback in trainer.callbacks),
        ]

    def _call_loading_hooks(self, checkpoint: dict[str, Any]) -> None:
        connector = self._trainer._checkpoint_connector
        connector._loaded_checkpoint = checkpoint
        for callback in self._trainer.checkpoint_callbacks:
            if isinstance(callback, self._package.callbacks.ModelCheckpoint):
                _update_model_files(callback, checkpoint.get("callbacks", {}).get(callback.state_key, {}))
        self._module.on_load_checkpoint(checkpoint)
        connector.restore_datamodule()
        connector.restore_callbacks()

    def _restore_logged(self, logged: dict[str, dict[str, Any]]) -> None:
        """Restores the sums from which Lightning computes the epoch's value of everything that was logged."""
        result = importlib.import_module(f"{self._package.__name__}.trainer.connectors.logger_connector.result")
        results = self._trainer.fit_loop.epoch_loop._results
        results.clear()
        for key, saved in logged.items():
            metadata = result._Metadata(**saved["metadata"])
            metadata.sync = result._Sync(fn=self._trainer.strategy.reduce, **saved["sync"])
            entry = result._ResultMetric(metadata, saved["is tensor"])
            vars(entry).update(saved["state"])
            if not saved["is tensor"]:
                entry.value = self._module.get_submodule(metadata.metric_attribute)
            results[key] = entry


def flush_loggers(trainer: Any) -> None:
    """TensorBoard's writer keeps events for up to two minutes and `CSVLogger` 100 rows, and a saved job is killed."""
    for writer in _writers(trainer):
        with guard("write the training's log"):
            if type(writer).__name__ == "SummaryWriter":
                writer.flush()
            elif hasattr(writer, "metrics_file_path"):
                writer.save()
                _logs.follow(writer.metrics_file_path)


def continue_tables(trainer: Any) -> None:
    """Tells each `CSVLogger` the columns of its restored file. It would raise at one that it has not seen yet."""
    for writer in _writers(trainer):
        if hasattr(writer, "metrics_keys") and os.path.isfile(writer.metrics_file_path):
            with guard("continue the training's log"), open(writer.metrics_file_path, newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])


def _writers(trainer: Any) -> list[Any]:
    return [getattr(logger, "_experiment", None) for logger in trainer.loggers]


def load_model_checkpoint_state(original: Callable[..., None], callback: Any, state_dict: dict[str, Any]) -> None:
    """Lets a `ModelCheckpoint` take an earlier attempt's folder for its own, also for a later `ckpt_path="best"`."""
    if (state_dict.get("dirpath"), callback.dirpath) in _earlier_folders:
        state_dict = {**state_dict, "dirpath": callback.dirpath}
    original(callback, state_dict)


def _update_model_files(callback: Any, state: dict[str, Any]) -> None:
    """Adapts the saved state of a `ModelCheckpoint` to the files as they are now."""
    if "dirpath" in state:
        # A logger takes a new folder in each attempt, and the callback would then forget its best model.
        paths = [state.get("best_model_path"), state.get("last_model_path"), *state.get("best_k_models", {})]
        for folder in (state["dirpath"], *(os.path.dirname(path) for path in paths if path)):
            _earlier_folders.add((folder, callback.dirpath))
    # Steps after the save may have replaced a best model. On a GPU, their repetition need not be better than it again.
    best = state.get("best_k_models", {})
    for path in list(best):
        if "://" not in path and not os.path.exists(path):
            del best[path]


def _attributes(owner: object, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: _detached(vars(owner)[name]) for name in names if name in vars(owner)}


def _detached(value: Any) -> Any:
    """Returns a copy of a value. A logged tensor may belong to a graph, which `deepcopy` refuses."""
    if type(value) is dict:
        return {key: _detached(item) for key, item in value.items()}
    if type(value) is list:
        return [_detached(item) for item in value]
    return value.detach().clone() if sys.modules["torch"].is_tensor(value) else copy.copy(value)


def _metrics(module: Any) -> Iterator[tuple[str, Any]]:
    kind = importlib.import_module("torchmetrics").Metric
    return ((name, each) for name, each in module.named_modules() if isinstance(each, kind))


def _metric_state(metric: Any) -> dict[str, Any]:
    return _attributes(metric, (*metric._defaults, *_METRIC_ATTRIBUTES))


def _capture_logged(results: Any, metrics: dict[str, Any]) -> dict[str, dict[str, Any]]:
    logged = {}
    for key, entry in results.items():
        metadata = entry.meta
        sync = metadata.sync
        if sync.group is not None or not (entry.is_tensor or metadata.metric_attribute in metrics):
            say_once(f"the logged value {metadata.name} is not saved, so its value for a resumed epoch will differ")
            continue
        fields = [field.name for field in dataclasses.fields(metadata) if field.name != "_sync"]
        logged[key] = {
            "metadata": {name: getattr(metadata, name) for name in fields},
            "sync": {"_should": sync.should, "_op": sync.op, "rank_zero_only": sync.rank_zero_only},
            "is tensor": entry.is_tensor,
            "state": _attributes(entry, (*entry._defaults, *_LOGGED_ATTRIBUTES)),
        }
    return logged


def _capture_groups(optimizer: Any, names: dict[int, str]) -> list[dict[str, Any]]:
    """Returns the parameter groups. A parameter is given by its name, or if it is not the model's by its position."""
    positions = {id(parameter): position for position, parameter in enumerate(_weights.optimized(optimizer))}
    groups = []
    for group in optimizer.param_groups:
        settings = {name: _detached(value) for name, value in group.items() if name != "params"}
        groups.append({**settings, "params": [names.get(id(each), positions[id(each)]) for each in group["params"]]})
    return groups


def _restore_groups(optimizer: Any, groups: list[dict[str, Any]], parameters: dict[str, Any]) -> None:
    """Sets the parameter groups, to which fine-tuning adds at the start of an epoch."""
    by_position = _weights.optimized(optimizer)

    def find(key: int | str) -> Any:
        return by_position[key] if isinstance(key, int) else parameters[_weights.plain_name(key)]

    members = [list(map(find, group["params"])) for group in groups]
    defaults = getattr(optimizer, "defaults", {})
    kernels = {key: value for key, value in defaults.items() if key in _weights.KERNEL_SETTINGS}
    present = optimizer.param_groups
    present[:] = [present[index] if index < len(present) else dict(kernels) for index in range(len(groups))]
    for group, its_parameters in zip(present, members):
        group["params"] = its_parameters
    _weights.restore_settings(present, groups)


def _restore_buffers(module: Any, buffers: dict[str, Any]) -> None:
    owners = _weights.by_plain_name(module.named_modules())
    for name, saved in _weights.by_plain_name(buffers).items():
        path, _, attribute = name.rpartition(".")
        owner = owners[path]
        present = getattr(owner, attribute, None)
        if present is None or present.shape != saved.shape or saved.layout != sys.modules["torch"].strided:
            setattr(owner, attribute, _files.unmapped(saved))
        elif not present.equal(saved.to(present)):
            # DDP holds the buffer itself, so it is changed in place.
            present.detach().copy_(saved)
