"""Stops programs that keep their state in variables, and compares each with an undisturbed run, bit for bit."""

import copy
import functools
import importlib
import os
import runpy
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness
import student_parts as parts

torch = importlib.import_module("torch")
numpy = importlib.import_module("numpy")
accelerate = importlib.import_module("accelerate")
lightning = importlib.import_module("lightning.pytorch")
tensorboard = importlib.import_module("torch.utils.tensorboard")
tqdm = importlib.import_module("tqdm")
# These take longer to import than a case takes.
importlib.import_module("torch._dynamo")
importlib.import_module("transformers.trainer")

UNATTACHED = "this training is not attached"


def student(name: str, epochs: int, after_step: Callable[[str], object] = harness.step) -> None:
    parts.after_step = after_step
    sys.argv = [name, str(epochs)]
    runpy.run_path(str(Path(__file__).with_name(f"student_{name}.py")), run_name="__main__")


def train_twice(job: harness.Job, name: str) -> dict[str, bytes]:
    """Runs a student's program, and then as another job for more epochs. Returns its results."""
    job.complete(functools.partial(student, name, 3))
    job.environment.update(SLURM_JOB_ID="8", SLURM_RESTART_COUNT="0")
    job.complete(functools.partial(student, name, 4))
    return {path.name: path.read_bytes() for path in (job.folder / "work/results").glob("*.json")}


def stopped_student(name: str, lack: str = "") -> None:
    stops = [7, 20, 33, 47]
    with harness.new_job(option=False) as home, harness.new_job(requests=dict.fromkeys(stops, "leave")) as job:
        expected, actual = train_twice(home, name), train_twice(job, name)
        job.expect(job.steps() == home.steps(), "the steps differ")
        job.expect(bool(expected) and (actual == expected) == (not lack), "the files are not as they should be")
        endings = [line.partition("resumes at step ")[2] for line in job.lines("output") if "resumes at" in line]
        job.expect([each.partition(";")[0] for each in endings] == [f"{stop}{lack}" for stop in stops], "wrong lines")
        job.expect(("cannot be saved" in job.output()) == bool(lack), "the warning at the first save is wrong")
        job.expect(UNATTACHED not in job.output(), "an attached training is called unattached")


def own_checkpoint_is_newer(name: str) -> None:
    """The job trains on after its save and is killed in a later epoch, as at a time limit."""

    def hang(line: str) -> None:
        harness.step(line)
        if len(job.steps()) == 25:
            signal.pause()

    with harness.new_job(option=False) as home, harness.new_job(requests={15: "keep", 30: "leave"}) as job:
        job.start(functools.partial(student, name, 3, hang))
        job.wait(lambda: len(job.steps()) == 25)
        job.kill()
        job.expect(train_twice(job, name) == train_twice(home, name), "the files differ")
        job.expect("own checkpoint is newer" in job.output() and "resumes at" in job.output(), "a line is missing")


def tensors() -> None:
    """Each rank has values of its own, in tensors and arrays that others refer to."""
    import gpunion

    rank = int(os.environ.get("RANK", "0"))
    torch.manual_seed(0)
    raw_model = model = parts.make_model()
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(raw_model)
    temperature = torch.zeros(1, requires_grad=True)
    optimizer = torch.optim.Adam([*model.parameters(), temperature], lr=0.05)
    group = optimizer.param_groups[0]
    first_row = raw_model[0].weight.data[0]
    averages = [parameter.detach().clone() for parameter in model.parameters()]
    inputs, targets = parts.make_data(12 + rank)
    constant = numpy.ones(20_000_000, dtype="float32")
    order, rewards = numpy.arange(12), torch.zeros(3, 4)
    flat_rewards = rewards.view(-1)
    noise = numpy.random.default_rng(rank)
    hidden, with_graph, best_copy, best_alias = torch.zeros(1), 0, None, None

    run = gpunion.resume(raw_model, optimizer)
    for epoch in run.range(3):
        noise.shuffle(order)
        group["lr"] /= 2
        chunk = inputs[epoch : epoch + 3]
        for number, rows in enumerate(run.batches(order.reshape(4, 3))):
            output = model(inputs[rows] + chunk + noise.normal()) * temperature.exp() + hidden.detach()
            hidden = output.mean() * constant[number]
            loss = torch.nn.functional.mse_loss(output, targets[rows])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            with_graph += loss
            rewards[epoch, number] = loss.item()
            for average, parameter in zip(averages, model.parameters()):
                average.lerp_(parameter.detach(), 0.1)
            harness.step(f"{loss.item()} {first_row.sum().item()} {flat_rewards.sum().item()}")
        if epoch == 0:
            best_copy, best_alias = copy.deepcopy(raw_model.state_dict()), raw_model.state_dict()
    harness.result(model, temperature, averages, with_graph, best_copy, best_alias, rewards, order, inputs)
    sizes = [path.stat().st_size for path in Path().glob(".gpun-training/*/loop-*/*/*")]
    assert sum(sizes) < constant.nbytes / 100, "the constant data is saved"


def bystanders() -> None:
    import gpunion

    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(*parts.make_data(16))
    sampler = torch.utils.data.DistributedSampler(data, 1, 0)
    loader = torch.utils.data.DataLoader(data, 4, sampler=sampler)
    model, teacher, criterion = parts.make_model(), parts.make_model().eval(), torch.nn.MSELoss()
    optimizer = torch.optim.AdamW(model.parameters())
    accelerator = accelerate.Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, optimizer)
    precision = torch.autocast("cpu", enabled=False)
    run = gpunion.resume(model, optimizer)
    with tempfile.TemporaryDirectory() as folder, tensorboard.SummaryWriter(folder) as writer:
        for epoch in tqdm.tqdm(run.range(2)):
            sampler.set_epoch(epoch)
            bar = tqdm.tqdm(run.batches(loader))
            for x, _ in bar:
                with precision, accelerator.accumulate(model):
                    guess = torch.distributions.Normal(model(x), 1)
                loss = criterion(guess.rsample(), teacher(x))
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
                bar.set_postfix(loss=loss.item())
                writer.add_scalar("loss", loss.item())
                harness.step(loss.item())
    harness.result(model)


def equal_and_silent(program: harness.Program, stops: list[int], ranks: int = 1) -> None:
    output = harness.compare(program, stops, ranks)
    assert output.count("resumes at step") + output.count("had finished") == len(stops), output
    assert "without" not in output and "cannot" not in output, output


def forgotten_objects() -> None:
    """Only rank 1 has the average of the model, and rank 0 must name it."""

    def program() -> None:
        import gpunion

        torch.distributed.init_process_group("gloo")
        model = parts.make_model()
        average = copy.deepcopy(model) if torch.distributed.get_rank() == 1 else None
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        plan = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        for _ in gpunion.resume(model, optimizer).range(8):
            optimizer.step()
            plan.step()
            if average is not None:
                average[0].weight.data.mul_(0.5)
            harness.step()

    with harness.new_job(ranks=2, requests={3: "leave"}) as job:
        job.complete(program)
        job.expect(job.output().count("resumes at step 4 without average, plan;") == 1, "nothing names the objects")
        job.expect({report["reason"] for report in job.reports()} == {"without average, plan"}, "a report is wrong")


def unattached() -> None:
    def plain(*, compiled: bool = False) -> None:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        step = torch.compile(optimizer.step, backend="eager") if compiled else optimizer.step
        for _ in range(3):
            model(torch.ones(1)).sum().backward()
            step()

    def check_that_the_hook_is_gone() -> None:
        plain()
        assert not sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks

    def with_lightning(strategy: str) -> None:
        class Module(lightning.LightningModule):  # type: ignore[name-defined,misc]
            def __init__(self) -> None:
                super().__init__()
                self.layer = torch.nn.Linear(8, 1)
                self.lr = 0.1

            def training_step(self, batch: Any) -> Any:
                return self.layer(batch).square().mean()

            def configure_optimizers(self) -> Any:
                return torch.optim.SGD(self.parameters(), self.lr)

        trainer = lightning.Trainer(max_epochs=2, strategy=strategy, logger=False, enable_progress_bar=False)
        loader = torch.utils.data.DataLoader(torch.randn(4, 8))
        if strategy == "auto":
            lightning.tuner.Tuner(trainer).lr_find(Module(), loader, num_training=3)
        trainer.fit(Module(), loader)

    programs: list[tuple[harness.Program, int, int]] = [
        (check_that_the_hook_is_gone, 2, 1),
        (functools.partial(plain, compiled=True), 1, 0),
        (functools.partial(with_lightning, "auto"), 1, 0),
        (functools.partial(with_lightning, "ddp_fork"), 1, 0),
    ]
    for program, ranks, lines in programs:
        with harness.new_job(ranks=ranks) as job:
            job.complete(program)
            job.expect(job.output().count(UNATTACHED) == lines, f"the line is not there {lines} times")


CASES: dict[str, harness.Program] = {
    "globals": functools.partial(stopped_student, "globals"),
    "functions": functools.partial(stopped_student, "functions"),
    "trainer": functools.partial(stopped_student, "trainer"),
    "simulator": functools.partial(stopped_student, "simulator", " without env"),
    **{
        f"{name}-with-a-newer-checkpoint": functools.partial(own_checkpoint_is_newer, name)
        for name in ("globals", "functions", "trainer")
    },
    "tensors": functools.partial(equal_and_silent, tensors, [1, 4, 6, 11, 12]),
    "tensors-of-two-ranks": functools.partial(equal_and_silent, tensors, [2, 6], 2),
    "bystanders": functools.partial(equal_and_silent, bystanders, [2, 4, 6]),
    "forgotten-objects": forgotten_objects,
    "unattached": unattached,
}

if __name__ == "__main__":
    harness.main(CASES)
