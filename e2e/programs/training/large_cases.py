"""Checks the memory, the size and the way of saves that are too large to be committed before the next step."""

import bisect
import contextlib
import ctypes
import importlib
import os
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import harness

torch = importlib.import_module("torch")
pl = importlib.import_module("lightning.pytorch")
trainer_cases = importlib.import_module("trainer_cases")

# A layer has 4 MiB of weights.
WIDTH = 1024
STEPS = 6
MIB = 1 << 20
FRAMEWORKS = ("loop", "trainer", "lightning")
# The limits on memory that are tried lie this far apart.
LIMIT_STEP = 16 * MIB
_M_MMAP_THRESHOLD = -3


class Layers(pl.LightningModule):  # type: ignore[name-defined,misc]
    def __init__(self, trained: int, frozen: int) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(frozen + trained)))
        self.layers[:frozen].requires_grad_(False)

    def forward(self, x: Any) -> dict[str, Any]:
        return {"loss": self.layers(x).square().mean()}

    def training_step(self, batch: Any) -> Any:
        return self(**batch)

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        harness.step()

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW([each for each in self.parameters() if each.requires_grad])


@dataclass
class Training:
    framework: str = "loop"
    trained: int = 3
    frozen: int = 0
    changes_frozen: bool = False

    def __call__(self) -> None:
        torch.manual_seed(0)
        model = Layers(self.trained, self.frozen)
        data = [{"x": x} for x in torch.randn(STEPS, WIDTH)]
        if self.framework == "trainer":
            trainer_cases.make_trainer(lambda: model, lambda: data, max_steps=STEPS).train()
        elif self.framework == "lightning":
            trainer = pl.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
            trainer.fit(model, torch.utils.data.DataLoader(data))
        else:
            self.loop(model, data)
        harness.result([each.sum() for each in model.parameters()])

    def loop(self, model: Any, data: Any) -> None:
        import gpunion

        if "WORLD_SIZE" in os.environ:
            torch.distributed.init_process_group("gloo")
        optimizer = model.configure_optimizers()
        for batch in gpunion.resume({"model": model, "optimizer": optimizer}).batches(data):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
            if self.changes_frozen:
                model.layers[0].weight.data.neg_()
            harness.step()


@contextlib.contextmanager
def limited(program: harness.Program, limit: int) -> Iterator[harness.Program]:
    """Yields the program in a cgroup of either version that has this much memory and no swap."""
    version_1 = Path("/sys/fs/cgroup/memory")
    group = (version_1 if version_1.is_dir() else version_1.parent) / f"training-cases-{os.getpid()}"
    settings = {"limit_in_bytes": limit, "swappiness": 0, "max": limit, "swap.max": 0}

    def run() -> None:
        (group / "cgroup.procs").write_text(str(os.getpid()))
        # Otherwise the memory that malloc keeps differs by more than the margin from one run to the next.
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, MIB)
        program()

    group.mkdir()
    try:
        for name, value in settings.items():
            if (group / f"memory.{name}").exists():
                (group / f"memory.{name}").write_text(str(value))
        yield run
    finally:
        while (group / "cgroup.procs").read_text():
            time.sleep(0.01)
        group.rmdir()


def runs_and_saves_within(training: Training, limit: int) -> bool:
    with limited(training, limit) as program, harness.new_job(requests={2: "leave"}) as job:
        try:
            return job.attempt(program)
        except AssertionError:
            return False


def resumes_within_its_memory(seed: int) -> None:
    """Finds the least memory in which a random training runs and saves, and resumes it with one step of margin."""
    generator = random.Random(seed)
    training = Training(FRAMEWORKS[seed % 3], generator.randint(1, 16), generator.randint(16, 64))
    least = 4 * MIB * (4 * training.trained + training.frozen)
    limits = range(least, least + 16 * LIMIT_STEP, LIMIT_STEP)
    limit = limits[bisect.bisect_left(limits, True, key=partial(runs_and_saves_within, training))]
    with limited(training, limit + LIMIT_STEP) as program:
        trainer_cases.equal(program, [2])


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def frozen_weights_are_stored_once(framework: str) -> None:
    training = Training(framework, trained=1, frozen=8)
    with harness.new_job(requests={1: "leave", 3: "leave"}) as job:
        job.attempt(training)
        job.attempt(training)
        (fit,) = job.state.glob(f"{framework}-*")
        sizes = {name: size_of(fit / name) // MIB for name in ("1", "2", "frozen/1", "frozen/2")}
        job.expect(sizes == {"1": 12, "2": 12, "frozen/1": 32, "frozen/2": 0}, f"the sizes in MiB are {sizes}")
        job.complete(training)
        job.expect((job.steps(), job.results()) == harness.undisturbed(training), "the results differ")


def spool_that_never_arrives() -> None:
    """The save before it counts."""
    with harness.new_job(ranks=2, requests={1: "leave", 4: "leave"}) as job:
        job.attempt(Training())
        job.start(Training())
        job.wait(job.has_left)
        job.expect(all(report.get("spooled") for report in job.reports()), f"it reports {job.reports()}")
        job.kill()
        job.complete(Training())
        job.expect(job.output().count("resumes at step 2") == 2, "it has not fallen back")
        job.expect(job.results() == harness.undisturbed(Training(), ranks=2)[1], "the results differ")


def keeps_its_save(framework: str, fault: str, reason: str) -> None:
    def run_out_of_memory(*_: object, **__: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory.")

    def program() -> None:
        gpus = vars(importlib.import_module("gpunion._gpus"))
        is_faulty = os.environ["SLURM_RESTART_COUNT"] == "1"
        gpus.update(is_in_use=lambda: True, is_available=lambda: not (is_faulty and fault == "no gpu"))
        gpus.update(needs=dict, prepare_for_threads=lambda: None)
        if is_faulty and fault == "memory":
            torch.nn.Module.load_state_dict = run_out_of_memory
        try:
            Training(framework, trained=1)()
        except importlib.import_module("gpunion._loading").ResumeError as error:
            print(error)

    with harness.new_job(requests={2: "leave"}) as job:
        job.complete(program)
        job.expect(f"cannot resume at step 2: {reason}" in job.output(), "no reason is given")
        job.expect(all(report.get("unfinished") for report in job.reports()), "the node may remove the save")
        job.complete(program)
        job.expect(len(job.steps()) == STEPS, "steps are lost or repeated")


CASES: dict[str, harness.Program] = {
    "two-ranks": partial(trainer_cases.equal, Training(frozen=2), [1, 3, 6], 2),
    "several-files": partial(trainer_cases.equal, Training("lightning", trained=24), [2, 4]),
    "small-spool": partial(harness.compare, Training(frozen=4), [2, 4], spool_room=24 * MIB),
    "no-spool": partial(harness.compare, Training(), [2], spool_room=None),
    "lost-spool": spool_that_never_arrives,
    "changing-frozen-weight": partial(trainer_cases.equal, Training(frozen=2, changes_frozen=True), [1, 2, 5]),
    **{f"frozen-{name}": partial(frozen_weights_are_stored_once, name) for name in FRAMEWORKS},
    **{f"no-gpu-{name}": partial(keeps_its_save, name, "no gpu", "it ran on a GPU") for name in FRAMEWORKS},
    **{f"no-memory-{name}": partial(keeps_its_save, name, "memory", "the job or its GPU") for name in FRAMEWORKS},
    **{f"memory-{seed}": partial(resumes_within_its_memory, seed) for seed in range(6)},
}

if __name__ == "__main__":
    harness.main(CASES)
