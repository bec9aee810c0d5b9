"""Stops Lightning fits and compares their steps, logged values and weights with those of undisturbed runs.

Arguments name the cases to run. `LIGHTNING_PACKAGE=pytorch_lightning` selects the other package name.
"""

import functools
import importlib
import os
import signal
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import harness
import torch  # type: ignore[import-not-found]
import torchmetrics  # type: ignore[import-not-found]

PACKAGE_NAME = os.environ.get("LIGHTNING_PACKAGE", "lightning.pytorch")
pl: Any = importlib.import_module(PACKAGE_NAME)
# An optimiser imports this when it is first used, which would take seconds in each forked attempt.
importlib.import_module("torch._dynamo")
# If mpi4py is installed, each trainer would start MPI to ask for the number of ranks, which takes seconds too.
importlib.import_module(f"{PACKAGE_NAME}.plugins.environments").MPIEnvironment.detect = staticmethod(lambda: False)

SAMPLES = 24
BATCH_SIZE = 4
# An epoch has six steps, so these lie within an epoch and at its edge.
STOPS = [2, 6, 9]


class Points(torch.utils.data.Dataset):  # type: ignore[misc]
    def __init__(self, count: int = SAMPLES, noise: float = 0.0) -> None:
        self.inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
        self.noise = noise
        self.shift = 0.0

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> Any:
        point = self.inputs[index] + self.shift
        return (point + self.noise * torch.randn(4) if self.noise else point), point.sum(0, keepdim=True)


class Stream(torch.utils.data.IterableDataset):  # type: ignore[misc]
    def __iter__(self) -> Iterator[Any]:
        points = Points(noise=0.1)
        return (points[index] for index in torch.randperm(SAMPLES).tolist())


def loader(data: Any = None, **options: Any) -> Any:
    points = Points(noise=0.1) if data is None else data
    return torch.utils.data.DataLoader(points, **{"batch_size": BATCH_SIZE, "shuffle": True, **options})


def validation_loader(**options: Any) -> Any:
    return loader(Points(8), shuffle=False, **options)


class Model(pl.LightningModule):  # type: ignore[misc]
    """Anneals a weight, and lets a plateau scheduler follow the epoch's mean of the loss."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2))
        self.head = torch.nn.Linear(8, 1)
        self.error = torchmetrics.MeanAbsoluteError()
        self.weight = 1.0
        self.epoch_is_new = False

    def loss(self, batch: Any) -> Any:
        prediction = self.head(self.backbone(batch[0]))
        if self.training:
            self.error(prediction, batch[1])
        return torch.nn.functional.mse_loss(prediction, batch[1]) * self.weight

    def on_train_epoch_start(self) -> None:
        self.weight *= 0.9
        self.epoch_is_new = True
        self.losses: list[Any] = []

    def training_step(self, batch: Any) -> Any:
        loss = self.loss(batch) * (2 if self.epoch_is_new else 1)
        self.epoch_is_new = False
        self.losses.append(loss)
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("largest", loss, on_step=False, on_epoch=True, reduce_fx="max")
        self.log("error", self.error, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch: Any) -> None:
        self.log("validation", self.loss(batch), sync_dist=True)

    def on_train_epoch_end(self) -> None:
        self.log("median", torch.stack(self.losses).median())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam([each for each in self.parameters() if each.requires_grad], lr=0.02)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "loss_epoch"}}


class Recorder(pl.Callback):  # type: ignore[misc]
    """Records each step with all logged values, among which are those of the previous epoch."""

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self.step_before = trainer.global_step

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.global_step != self.step_before:
            rates = [group["lr"] for group in trainer.optimizers[0].param_groups]
            values = sorted((name, value.item()) for name, value in trainer.callback_metrics.items())
            harness.step((trainer.global_step, trainer.current_epoch, rates, values))


def new_trainer(callbacks: Sequence[Any] = (), **options: Any) -> Any:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    settings = {
        "accelerator": "cpu",
        "devices": ranks,
        "strategy": "ddp" if ranks > 1 else "auto",
        "max_epochs": 3,
        "logger": False,
        "enable_checkpointing": any(isinstance(each, pl.callbacks.ModelCheckpoint) for each in callbacks),
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    return pl.Trainer(callbacks=[Recorder(), *callbacks], **{**settings, **options})


def fit(
    model_class: Callable[[], Any] = Model,
    data: Callable[[], Any] = loader,
    validation: Callable[[], Any] = validation_loader,
    callbacks: Callable[[], Sequence[Any]] = list,
    ckpt_path: str | None = None,
    **options: Any,
) -> Any:
    pl.seed_everything(1)
    model = model_class()
    trainer = new_trainer(callbacks(), **options)
    trainer.fit(model, data(), validation(), ckpt_path=ckpt_path)
    values = sorted((name, value.item()) for name, value in trainer.callback_metrics.items())
    harness.result(model, values, trainer.global_step, trainer.current_epoch, torch.rand(1))
    return trainer


def said(output: str) -> list[str]:
    return [line.removeprefix("gpunion: ") for line in output.splitlines() if line.startswith("gpunion: ")]


def exact(program: harness.Program, stops: Sequence[int] = STOPS, **settings: Any) -> None:
    """Checks that the results are equal, and that the package says nothing but where it saved and resumed."""
    lines = said(harness.compare(program, stops, **settings))
    usual = ("training is saved at step", "training resumes at step", "training had finished at step")
    assert all(line.startswith(usual) for line in lines), lines
    assert sum(line.startswith(usual[1:]) for line in lines) >= len(stops), lines


def case(stops: Sequence[int] = STOPS, ranks: int = 1, **options: Any) -> Callable[[], None]:
    return lambda: exact(functools.partial(fit, **options), stops, ranks=ranks)


def with_table() -> None:
    """`CSVLogger` takes a new folder at each start, and removes the table of one that exists."""
    best = pl.callbacks.ModelCheckpoint(monitor="validation", save_top_k=2, save_last=True)
    fit(callbacks=lambda: [best], logger=pl.loggers.CSVLogger("logs"), log_every_n_steps=1)
    harness.result(sorted(Path("logs").rglob("*")), Path("logs/lightning_logs/version_0/metrics.csv").read_text())


class Paired(Model):
    def training_step(self, batch: Any) -> Any:
        return super().training_step([torch.cat(parts) for parts in zip(batch["long"], batch["short"])])


class Manual(Model):
    """Accumulates gradients over two batches by itself."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Any) -> Any:
        self.manual_backward(super().training_step(batch))
        if len(self.losses) % 2 == 0:
            self.optimizers().step()
            self.optimizers().zero_grad()
        else:
            harness.step("accumulated")


class WithoutScheduler(Model):
    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=0.02, momentum=0.9)


class HeldRate(Model):
    """Holds the tensor of its learning rate, as a CUDA graph does, and names another kernel in each attempt."""

    def configure_optimizers(self) -> Any:
        self._rate = torch.tensor(0.02)
        self._foreach = None if int(os.environ["SLURM_RESTART_COUNT"]) % 2 else False
        optimizer = torch.optim.Adam(self.parameters(), lr=self._rate, foreach=self._foreach)
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 4, 12], 0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    def training_step(self, batch: Any) -> Any:
        (group,) = self.trainer.optimizers[0].param_groups
        assert group["lr"] is self._rate and group["foreach"] is self._foreach
        return super().training_step(batch)


class Curriculum(Model):
    """Chooses other samples whenever it is asked for a loader, and changes them at the start of each epoch."""

    def train_dataloader(self) -> Any:
        self.points = Points(SAMPLES * 2)
        chosen = torch.randperm(SAMPLES * 2)[:SAMPLES].tolist()
        return loader(torch.utils.data.Subset(self.points, chosen))

    def val_dataloader(self) -> Any:
        return loader(Points(8 + self.current_epoch), shuffle=False)

    def on_train_epoch_start(self) -> None:
        super().on_train_epoch_start()
        self.points.shift = self.weight


class Unloadable(Model):
    def __init__(self, first_failing_epoch: int) -> None:
        super().__init__()
        self.first_failing_epoch = first_failing_epoch

    def on_load_checkpoint(self, checkpoint: Any) -> None:
        if self.current_epoch >= self.first_failing_epoch:
            raise ValueError("this model cannot be loaded")


def two_fits() -> None:
    data = loader(generator=torch.Generator().manual_seed(3))
    trainer = fit(data=lambda: data, max_epochs=1)
    model = trainer.lightning_module
    trainer.fit_loop.max_epochs = 2
    trainer.fit(model, data, validation_loader())
    new_trainer(max_epochs=1).fit(model, data, validation_loader())
    harness.result(model)


def best_model() -> None:
    """The first epoch stays the best, and the logger takes a new folder in each attempt."""
    best = pl.callbacks.ModelCheckpoint(monitor="validation", mode="max", save_last=True)
    early = pl.callbacks.EarlyStopping(monitor="loss_epoch", mode="max", patience=2, check_on_train_epoch_end=True)
    logger = pl.loggers.CSVLogger("logs")
    trainer = fit(callbacks=lambda: [best, early], max_epochs=9, logger=logger, enable_progress_bar=True)
    assert trainer.current_epoch < 9
    harness.result(Path(best.best_model_path).name, Model.load_from_checkpoint(best.best_model_path))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.validate(trainer.lightning_module, validation_loader(), ckpt_path="best", verbose=False)
    assert not any("dirpath has changed" in str(each.message) for each in caught)


def last_checkpoint() -> list[Any]:
    return [pl.callbacks.ModelCheckpoint("checkpoints", save_last=True)]


def from_earlier_training() -> None:
    if not os.path.exists("earlier.ckpt"):
        fit(max_steps=4).save_checkpoint("earlier.ckpt")
    fit(model_class=ResumedByLightning, ckpt_path="earlier.ckpt")


class ResumedByLightning(Model):
    """Lightning does not call `on_train_epoch_start` for an epoch that it resumes."""

    def __init__(self) -> None:
        super().__init__()
        self.losses = []

    def on_train_epoch_start(self) -> None:
        self.losses = []


class Crash(pl.Callback):  # type: ignore[misc]
    """Ends the first attempt after two epochs, without a save."""

    def on_train_epoch_start(self, trainer: Any, _: Any) -> None:
        if trainer.current_epoch == 2 and os.environ["SLURM_RESTART_COUNT"] == "0":
            os._exit(0)


def replaced_best_model() -> None:
    """The first attempt replaces its best model after the save. The second finds no better one."""

    class Scored(Model):
        def validation_step(self, batch: Any) -> None:
            self.log("score", float(self.current_epoch) * (1 if os.environ["SLURM_RESTART_COUNT"] == "0" else -1))

    def program() -> None:
        best = pl.callbacks.ModelCheckpoint("checkpoints", monitor="score", mode="max")
        fit(Scored, callbacks=lambda: [Crash(), best])
        assert os.path.exists(best.best_model_path)

    with harness.new_job(requests={8: "keep"}) as job:
        job.attempt(program)
        job.attempt(program)
        job.expect("training resumes at step 8" in said(job.output()), "the training did not resume")


def newer_own_checkpoint() -> None:
    program = functools.partial(fit, callbacks=lambda: [Crash(), *last_checkpoint()], ckpt_path="last")
    with harness.new_job(requests={3: "keep"}) as job:
        job.attempt(program)
        job.attempt(program)
        job.expect(len(job.steps()) == 18, f"{len(job.steps())} steps")
        job.expect("training starts at step 12: " in job.output(), "the newer checkpoint was not used")


def auto_requeue() -> None:
    """Lightning's handler of SIGUSR1 writes `hpc_ckpt_1.ckpt`, which Lightning loads in every later attempt."""

    class Signaller(pl.Callback):  # type: ignore[misc]
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 3 and "GPUN_TRAINING_DOOR" in os.environ:
                signal.raise_signal(signal.SIGUSR1)

    def program() -> None:
        Path("scontrol").write_text("#!/bin/sh\n")
        Path("scontrol").chmod(0o755)
        os.environ["PATH"] = f"{os.getcwd()}:{os.environ['PATH']}"
        fit(callbacks=lambda: [Signaller()])
        assert os.path.exists("hpc_ckpt_1.ckpt") == ("GPUN_TRAINING_DOOR" in os.environ)

    exact(program, [3, 8], environment=slurm_variables(0, 1))


def slurm_variables(rank: int, ranks: int) -> dict[str, str]:
    values = {"NTASKS": ranks, "NTASKS_PER_NODE": ranks, "PROCID": rank, "LOCALID": rank, "NODEID": 0, "JOB_NAME": "a"}
    return {f"SLURM_{name}": str(value) for name, value in values.items()}


def under_srun() -> None:
    os.environ.update(slurm_variables(int(os.environ.pop("RANK")), 2))
    del os.environ["LOCAL_RANK"]
    trainer = fit(data=lambda: loader(Points(SAMPLES * 2)))
    assert type(trainer.strategy.cluster_environment).__name__ == "SLURMEnvironment"


def with_own_subprocesses() -> None:
    """Lightning starts the second rank by running the script again, so this case needs real interpreters."""
    script = Path(__file__).with_name("lightning_job.py").read_text()
    script = script.replace('"WORLD_SIZE", "1"', '"WORLD_SIZE", "2"').replace('"LOCAL_WORLD_SIZE", "1"', '"NONE", "2"')
    script = script.replace("time.sleep(0.5)", 'os.replace("slow", os.environ["GPUN_TRAINING_DOOR"] + "/request")')
    script = script.replace("global_step >= 5", "global_step >= 8 and self.trainer.is_global_zero")

    def program() -> None:
        Path("job.py").write_text(script)
        if "GPUN_TRAINING_DOOR" in os.environ and os.environ["SLURM_RESTART_COUNT"] == "0":
            Path("slow").write_text("1 leave\n")
        paths = [str(harness.PACKAGE / "site"), str(harness.PACKAGE), *filter(None, [os.environ.get("PYTHONPATH")])]
        subprocess.run([sys.executable, "job.py"], env={**os.environ, "PYTHONPATH": ":".join(paths)}, check=True)

    def printed(job: harness.Job) -> list[str]:
        return [line for line in job.lines("output") if line.startswith(("step ", "result "))]

    with harness.new_job(option=False) as undisturbed, harness.new_job() as job:
        undisturbed.complete(program)
        job.start(program)
        stopped = job.wait(lambda: [report["state"] for report in job.reports()] == ["saved", "saved"])
        job.expect(stopped, "the ranks did not save")
        job.kill()
        job.complete(program)
        job.expect(printed(job) == printed(undisturbed) and len(printed(job)) == 31, "the steps or weights differ")


def after_tuner() -> None:
    class Tuned(WithoutScheduler):
        lr = 0.1

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=self.lr)

    pl.seed_everything(1)
    model = Tuned()
    trainer = new_trainer()
    pl.tuner.Tuner(trainer).lr_find(model, loader(), num_training=20, early_stop_threshold=None, max_lr=0.01)
    trainer.fit(model, loader(), validation_loader())
    harness.result(model)


class OneCycle(WithoutScheduler):
    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.01)
        plan = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": plan, "interval": "step"}]


def with_saved_settings() -> None:
    """Uses the callback of `LightningCLI` without the parser, which needs another package."""

    class Parser:
        def save(self, config: object, path: str, **_: Any) -> None:
            Path(path).write_text("")

    fit(callbacks=lambda: [importlib.import_module(f"{PACKAGE_NAME}.cli").SaveConfigCallback(Parser(), {})])
    assert os.path.exists("config.yaml")


def spawned_ranks() -> None:
    def program() -> None:
        new_trainer(devices=2, strategy="ddp_fork", max_epochs=1).fit(Model(), loader(), validation_loader())

    with harness.new_job() as job:
        job.complete(program)
        lines = said(job.output())
        job.expect(len(lines) == 1 and "ddp_fork is not supported" in lines[0], f"it said {lines}")
        job.expect([report["state"] for report in job.reports()] == ["declined"], f"it reported {job.reports()}")


def every_step() -> None:
    steps, results = harness.undisturbed(fit)
    with harness.new_job(requests=dict.fromkeys(range(1, 18), "keep")) as job:
        job.complete(fit)
        job.expect((job.steps(), job.results()) == (steps, results), "saving changed the training")


def augmentation_in_persistent_workers() -> None:
    program = functools.partial(fit, data=lambda: loader(num_workers=1, persistent_workers=True))
    with harness.new_job(requests={9: "leave"}) as job:
        job.complete(program)
        job.expect(len(job.steps()) == 18, f"{len(job.steps())} steps")
        job.expect("the weights will not equal" in job.output(), "there is no warning")


def slow_data() -> None:
    def program() -> None:
        importlib.import_module("gpunion._place").__dict__["REPLAY_LIMIT_S"] = 0.0
        fit(data=lambda: loader(Points()))

    assert "so they are skipped" in harness.compare(program, [11])


def failed_load(first_failing_epoch: int) -> None:
    program = functools.partial(fit, model_class=lambda: Unloadable(first_failing_epoch))
    steps, results = harness.undisturbed(program)
    with harness.new_job(requests={9: "leave"}) as job:
        job.complete(program)
        job.expect("starts at step 0: cannot load its checkpoint" in job.output(), "no reason is given")
        job.expect((job.steps()[9:], job.results()) == (steps, results), "the training did not start afresh")


def other_settings() -> None:
    with harness.new_job(requests={3: "leave"}) as job:
        job.complete(lambda: fit(max_epochs=1 + int(os.environ["SLURM_RESTART_COUNT"])))
        job.expect(len(job.steps()) == 3 + 12, f"{len(job.steps())} steps")
        job.expect("the saved training differs in the trainer's settings" in job.output(), "no reason is given")


def declines(program: harness.Program, reason: str) -> None:
    with harness.new_job(requests={3: "leave"}) as job:
        job.complete(program)
        lines = said(job.output())
        job.expect(len(lines) == 1 and reason in lines[0], f"it said {lines}")
        job.expect([report["state"] for report in job.reports()] == ["declined"], f"it reported {job.reports()}")
        job.expect(job.attempts == 1 and len(job.steps()) == 18, "the training did not run through")


def as_version(version: str) -> harness.Program:
    def program() -> None:
        pl.__version__ = version
        fit()

    return program


def versions() -> None:
    declines(as_version("2.1.4"), "Lightning 2.1.4 is not supported")
    declines(as_version("3.0.0"), "Lightning 3.0.0 is not supported")
    assert "Lightning 2.99.0 is untested" in harness.compare(as_version("2.99.0"), [3])


def unknown_strategy() -> None:
    class Sharding(pl.strategies.SingleDeviceStrategy):  # type: ignore[misc]
        pass

    declines(lambda: fit(strategy=Sharding()), "strategy Sharding is not supported")


PERSISTENT = {"num_workers": 1, "persistent_workers": True}
CASES: dict[str, Callable[[], object]] = {
    "logged-values": case([1, 5, 6, 7, 17]),
    "rehearsal": functools.partial(harness.rehearse, fit, 2, "equal"),
    "accumulation": case([1, 2, 3], accumulate_grad_batches=4),
    "accumulation-schedule": case([4, 8], callbacks=lambda: [pl.callbacks.GradientAccumulationScheduler({1: 2})]),
    "validation-within-epoch": case([2, 3, 8], val_check_interval=2),
    "validation-over-epochs": case([4, 8], val_check_interval=4, check_val_every_n_epoch=None, max_steps=15),
    "workers": case([2, 9], data=lambda: loader(num_workers=2)),
    "persistent-workers": case(
        [2, 9],
        data=lambda: loader(Points(), **PERSISTENT),
        validation=lambda: validation_loader(**PERSISTENT),
        num_sanity_val_steps=0,
    ),
    "augmentation-in-persistent-workers": augmentation_in_persistent_workers,
    "own-generator": case([9], data=lambda: loader(generator=torch.Generator().manual_seed(3))),
    "stream": case([5, 6, 9], data=lambda: loader(Stream(), shuffle=False)),
    "two-loaders": case(
        [11, 22], model_class=Paired, data=lambda: {"long": loader(Points(48)), "short": loader(Points(20))}
    ),
    "reloaded-data": case(
        [14, 20],
        model_class=Curriculum,
        data=lambda: None,
        validation=lambda: None,
        max_epochs=5,
        reload_dataloaders_every_n_epochs=2,
    ),
    "estimated-steps": case([2, 4, 9], model_class=OneCycle, data=lambda: loader(num_workers=1)),
    "slow-data": slow_data,
    "manual-optimization": case([3, 8], model_class=Manual),
    "held-rate": case([2, 9], model_class=HeldRate),
    "fine-tuning": case([8, 14], model_class=WithoutScheduler, callbacks=lambda: [pl.callbacks.BackboneFinetuning(1)]),
    "weight-averaging": case(
        [8, 14], model_class=WithoutScheduler, callbacks=lambda: [pl.callbacks.StochasticWeightAveraging(0.01, 2)]
    ),
    "best-model-and-early-stopping": lambda: exact(best_model, [8, 15]),
    "table": lambda: exact(with_table),
    "several-fits": lambda: exact(two_fits, [3, 9, 15]),
    "tuner": lambda: exact(after_tuner, [8]),
    "last-checkpoint": case([3, 6, 9], callbacks=last_checkpoint, ckpt_path="last"),
    "earlier-checkpoint": lambda: exact(from_earlier_training, [5, 9]),
    "newer-own-checkpoint": newer_own_checkpoint,
    "replaced-best-model": replaced_best_model,
    "auto-requeue": auto_requeue,
    "two-ranks": case([2, 5, 9], ranks=2, data=lambda: loader(Points(SAMPLES * 2, 0.1)), val_check_interval=3),
    "two-ranks-of-srun": lambda: exact(under_srun, [8], ranks=2),
    "own-subprocesses": with_own_subprocesses,
    "every-step": every_step,
    "failed-load": lambda: failed_load(0),
    "load-that-fails-halfway": lambda: failed_load(1),
    "settings-of-the-cli": lambda: exact(with_saved_settings, [3]),
    "other-settings": other_settings,
    "versions": versions,
    "unknown-strategy": unknown_strategy,
    "spawned-ranks": spawned_ranks,
}

if __name__ == "__main__":
    harness.main(CASES)
