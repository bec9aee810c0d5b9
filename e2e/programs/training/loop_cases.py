"""Stops plain PyTorch loops in many ways, and compares each with an undisturbed run, bit for bit."""

import errno
import functools
import importlib
import os
import random
import resource
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import harness

torch = importlib.import_module("torch")
numpy = importlib.import_module("numpy")
accelerate = importlib.import_module("accelerate")
fsdp = importlib.import_module("torch.distributed.fsdp")
# The first optimiser of a process imports this, which takes longer than a case.
importlib.import_module("torch._dynamo")

EPOCHS = 3
BATCHES = 5


class Noisy:
    """A data set whose augmentation uses all three generators."""

    def __init__(self, size: int) -> None:
        self.rows = torch.linspace(-1, 1, size * 5).reshape(size, 5).sin()

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> tuple[Any, Any, int]:
        noise = torch.randn(4) + random.random() + float(numpy.random.rand())
        return self.rows[index, :4] + noise / 10, self.rows[index, 4:], index


class Stream(torch.utils.data.IterableDataset):  # type: ignore[name-defined,misc]
    def __iter__(self) -> Iterator[tuple[Any, Any, int]]:
        data = Noisy(2 * BATCHES)
        return (data[index] for index in torch.randperm(len(data)).tolist())


class Ballast:
    """An object whose saving hangs or fails, or whose loading fails, if a file in the job's folder says so."""

    def state_dict(self) -> dict[str, bytes]:
        if os.environ.get("RANK", "0") == "0":
            if Path("../die").exists() and any(Path().glob(".gpun-training/*/*/*.part")):
                Path("../die").unlink()
                Path("../saving").touch()
                time.sleep(harness.TIME_LIMIT_S)
            if Path("../full").exists():
                signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
                resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, resource.RLIM_INFINITY))
        # Ranks with equal states share one file, which rank 0 might then not have to write.
        return {"ballast": bytes(100_000 + int(os.environ.get("RANK", "0")))}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        if os.environ.get("RANK") == "1" and Path("../refuse").exists():
            Path("../refuse").unlink()
            raise ValueError("this state does not suit me")


@dataclass
class Training:
    workers: int = 0
    persistent: bool = False
    own_generator: bool = False
    stream: bool = False
    accumulate: int = 1
    wrapper: str = "ddp"
    seed: int | None = 0
    rate: float = 0.01

    def __call__(self) -> None:
        import gpunion

        ranks = int(os.environ.get("WORLD_SIZE", "1"))
        if self.seed is not None:
            random.seed(self.seed)
            numpy.random.seed(self.seed)
            torch.manual_seed(self.seed)
        if ranks > 1 and not torch.distributed.is_initialized():
            torch.distributed.init_process_group("gloo")
        layers = [torch.nn.Linear(4, 7), torch.nn.BatchNorm1d(7), torch.nn.Dropout(0.3), torch.nn.Linear(7, 1)]
        model = torch.nn.Sequential(*layers)
        loader = self.loader(ranks)
        if self.wrapper == "fsdp":
            fsdp.fully_shard(model, mesh=torch.distributed.device_mesh.init_device_mesh("cpu", (ranks,)))
        elif self.wrapper == "ddp" and ranks > 1:
            model = torch.nn.parallel.DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(model.parameters(), lr=self.rate)
        plan = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
        if self.wrapper == "accelerate":
            model, optimizer, loader = accelerate.Accelerator(cpu=True).prepare(model, optimizer, loader)
        history: dict[str, list[float]] = {"losses": []}

        run = gpunion.resume(model, optimizer, plan, history, Ballast())
        for epoch in run.range(EPOCHS):
            if isinstance(loader.sampler, torch.utils.data.DistributedSampler):
                loader.sampler.set_epoch(epoch)
            if epoch == 1 and ranks == 1:
                layers[0].bias.requires_grad_(False)
            scale = 1 + torch.rand(1).item()
            for number, (x, y, indices) in enumerate(run.batches(loader, accumulate=self.accumulate), 1):
                loss = torch.nn.functional.mse_loss(model(x), y) * scale
                loss.backward()
                history["losses"].append(loss.item())
                if number % self.accumulate == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    harness.step(f"{epoch} {indices.tolist()} {loss.item()}")
            plan.step()
        harness.result(model, optimizer, history, torch.rand(1))

    def loader(self, ranks: int) -> Any:
        if self.stream:
            return torch.utils.data.DataLoader(Stream(), 2, num_workers=self.workers)
        data = Noisy(2 * BATCHES * ranks)
        if self.seed is None:
            data, _ = torch.utils.data.random_split(Noisy(2 * len(data)), [len(data), len(data)])
        is_split = ranks > 1 and self.wrapper != "accelerate"
        return torch.utils.data.DataLoader(
            data,
            2,
            shuffle=not is_split,
            sampler=torch.utils.data.DistributedSampler(data) if is_split else None,
            num_workers=self.workers,
            persistent_workers=self.persistent,
            generator=torch.Generator().manual_seed(5) if self.own_generator else None,
        )


def equal(training: harness.Program, stops: list[int], ranks: int = 1) -> None:
    output = harness.compare(training, stops, ranks)
    assert output.count("gpunion: training resumes at step") == len(stops), output
    assert "cannot" not in output and "different" not in output, output


def ends_as_undisturbed(job: harness.Job, said: str, steps_repeated: int = 0) -> None:
    steps, results = harness.undisturbed(Training(), ranks=job.ranks)
    job.expect(job.results() == results, "the results differ")
    job.expect(len(job.steps()) == len(steps) + steps_repeated, f"{len(job.steps())} steps for {len(steps)}")
    job.expect(said in job.output(), f"nothing says {said!r}")


def orders(steps: list[str]) -> list[str]:
    return [step.partition("]")[0] for step in steps]


def keeps_the_order_and_warns(program: harness.Program, warning: str) -> None:
    steps, _ = harness.undisturbed(program)
    with harness.new_job(requests={9: "leave"}) as job:
        job.complete(program)
        job.expect(orders(job.steps()) == orders(steps), "the order of the data differs")
        job.expect(warning in job.output(), "there is no warning")


def without_time_to_replay(training: Training) -> None:
    vars(importlib.import_module("gpunion._place"))["REPLAY_LIMIT_S"] = 0
    training()


def slow_replay(training: Training) -> None:
    keeps_the_order_and_warns(functools.partial(without_time_to_replay, training), "so they are skipped")


def sweep_that_skips_what_is_finished() -> None:
    for fold in range(3):
        if not Path(f"fold-{fold}").exists():
            Training()()
            Path(f"fold-{fold}").touch()


def two_fits() -> None:
    Training()()
    Training(rate=0.02)()


def several_fits() -> None:
    output = harness.compare(two_fits, [7, 22])
    assert "training had finished at step 15" in output, output
    harness.compare(sweep_that_skips_what_is_finished, [18, 33])


def unseeded_split() -> None:
    program = Training(seed=None)
    other_steps, _ = harness.undisturbed(program, option=True, seed=99)
    with harness.new_job() as job:
        job.complete(program)
        job.expect(orders(job.steps()) != orders(other_steps), "another job has the same split")
        steps = job.steps()
        results = job.results()
        job.forget()
        job.requests = {4: "leave", 11: "leave"}
        job.complete(program)
        job.expect((job.steps(), job.results()) == (steps, results), "the stopped run differs")


def flipped_bit() -> None:
    with harness.new_job(ranks=2, requests={3: "keep", 7: "leave"}) as job:
        job.attempt(Training())
        (path,) = job.state.glob("loop-*/2/rank-1.loop")
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
        job.complete(Training())
        ends_as_undisturbed(job, "rank-1.loop is damaged", steps_repeated=4)


def killed_during_a_save() -> None:
    with harness.new_job(requests={3: "leave", 7: "keep"}) as job:
        job.attempt(Training())
        (job.folder / "die").touch()
        job.start(Training())
        job.wait((job.folder / "saving").exists)
        job.kill()
        job.expect(any(job.state.glob("loop-*/*.part")), "no save was in progress")
        job.complete(Training())
        ends_as_undisturbed(job, "resumes at step 3", steps_repeated=4)


def no_space() -> None:
    with harness.new_job(ranks=2, requests={3: "leave"}, drained=1) as job:
        (job.folder / "full").touch()
        job.expect(not job.attempt(Training()), "the job reported a save")
        job.expect(all("saved_step" not in report for report in job.reports()), "a report claims a save")
        job.expect(not any(job.state.glob("loop-*/*")), "a failed save left files")
        ends_as_undisturbed(job, f"cannot save the training at step 4: rank 0: [Errno {errno.EFBIG}]")


def withdrawn_request() -> None:
    with harness.new_job(ranks=2, requests={3: "leave"}, drained=1) as job:
        job.start(Training())
        job.wait(job.has_left)
        job.expect(len(list(job.state.glob("loop-*/1/object-1-*"))) == 1, "the ranks do not share the optimiser's file")
        job.request("leave")
        job.wait(job.has_left)
        job.expect(len(list(job.state.glob("loop-*/*"))) == 1, "waiting ranks saved again")
        job.withdraw()
        job.wait()
        ends_as_undisturbed(job, "training continues at step 4")


def last_rank_stays() -> None:
    """When the drained node has ended its rank, the other must not return to the program."""
    with harness.new_job(ranks=2, requests={3: "leave"}, drained=1) as job:
        job.start(Training())
        job.wait(job.has_left)
        drained = job.running.pop()
        os.kill(drained, signal.SIGKILL)
        os.waitpid(drained, 0)
        # Rank 0 learns of the loss within one ballot. It still answers two requests, one after the other.
        job.drained = 0
        for _ in range(2):
            job.request("leave")
            job.expect(job.wait(job.has_left), "rank 0 has ended")
        job.kill()
        job.complete(Training())
        ends_as_undisturbed(job, "resumes at step 4")


def save_at_every_step() -> None:
    with harness.new_job(ranks=2, requests=dict.fromkeys(range(15), "keep")) as job:
        job.complete(Training())
        job.expect(len(list(job.state.glob("loop-*/*"))) == 1, "a finished fit keeps more than its result")
        ends_as_undisturbed(job, "")


def one_rank_cannot_load() -> None:
    with harness.new_job(ranks=2, requests={6: "leave"}) as job:
        job.attempt(Training())
        (job.folder / "refuse").touch()
        job.complete(Training())
        ends_as_undisturbed(job, "training starts at step 0: cannot load its checkpoint", steps_repeated=7)


def uneven_ranks() -> None:
    """Rank 1 has a longer stream, and then rank 0 trains alone. Neither may hang or end the program."""

    def program() -> None:
        import gpunion

        vars(importlib.import_module("gpunion._ranks"))["ROLL_CALL_S"] = 5
        torch.distributed.init_process_group("gloo")
        rank = torch.distributed.get_rank()
        seen = list(gpunion.resume({}).batches(iter(range(3 + 4 * rank))))
        torch.distributed.barrier()
        if rank == 0:
            seen += gpunion.resume({}).range(2)
        torch.distributed.barrier(torch.distributed.new_group())
        harness.result(seen)

    with harness.new_job(ranks=2) as job:
        job.complete(program)
        job.expect(job.results() == harness.undisturbed(program, ranks=2)[1], "the results differ")
        job.expect("different numbers of steps" in job.output(), "nothing names the uneven ranks")
        job.expect("not all of the 2 ranks began it" in job.output(), "nothing names the missing rank")


def uneven_streams_under_join() -> None:
    """The rank whose stream ends first waits for the other in `Join`, inside the fit or after it."""

    def program() -> None:
        import gpunion

        torch.manual_seed(0)
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        length = 4 + 3 * torch.distributed.get_rank()

        def train(run: Any) -> None:
            with model.join():
                for number in run.batches(iter(range(length))):
                    model(torch.ones(1) * number).sum().backward()

        train(gpunion.resume(model))
        run = gpunion.resume(model)
        for _ in run.range(2):
            train(run)
        harness.result(model.module.weight.grad)

    with harness.new_job(ranks=2, skips_ballots=True) as job:
        job.complete(program)
        job.expect(job.results() == harness.undisturbed(program, ranks=2)[1], "the results differ")
        job.expect("do not answer" not in job.output(), "a rank has waited in vain")


def swapped_tasks() -> None:
    """The tasks swap their ranks in each attempt. The program runs two equal fits."""

    def program() -> None:
        hooks = importlib.import_module("gpunion._hooks")
        task = str((int(os.environ["RANK"]) + int(os.environ["SLURM_RESTART_COUNT"])) % 2)
        hooks.first_environment.update(SLURM_PROCID=task, SLURM_NODEID=task, SHARD=task)
        # The harness has installed the hooks before these variables were set.
        importlib.import_module("gpunion._program").describe.cache_clear()
        importlib.import_module("gpunion._program")._description.cache_clear()
        for _ in range(2):
            Training()()

    equal(program, [3, 8, 20], 2)


def mistakes() -> None:
    def train(*, passes: bool = True, every: int = 1, accumulate: int = 1, overflows: bool = False) -> None:
        import gpunion

        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.Adam(model.parameters())
        plan = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        scaler = torch.amp.GradScaler("cpu", enabled=overflows)
        run = gpunion.resume(model, plan, scaler, {"optimizer": optimizer} if passes else {})
        for _ in run.range(2):
            for number in run.batches(range(12), accumulate):
                if number % every == 0:
                    optimizer.zero_grad()
                scaler.scale(model(torch.ones(1)).sum() * (1e38 if overflows and number % 4 < 3 else 1)).backward()
                if (number + 1) % every == 0:
                    scaler.step(optimizer)
                    scaler.update()
            list(run.batches(range(3)))

    programs: list[tuple[harness.Program, str]] = [
        (functools.partial(train, passes=False), "the optimizer Adam is not saved"),
        (functools.partial(train, every=6), "less often than accumulate=1"),
        (functools.partial(train, every=4, accumulate=2), "less often than accumulate=2"),
        (functools.partial(train, every=3, accumulate=3), ""),
        (functools.partial(train, overflows=True), ""),
        (Training(wrapper="accelerate"), ""),
    ]
    for program, warning in programs:
        with harness.new_job() as job:
            job.complete(program)
            job.expect(job.output().count("gpunion:") == bool(warning), "the number of warnings is wrong")
            job.expect(warning in job.output(), f"nothing says {warning!r}")


def with_precise_state() -> None:
    """Has weights of 16 bits, and a momentum of 32."""
    import gpunion

    class Precise(torch.optim.Optimizer):  # type: ignore[name-defined,misc]
        def step(self) -> None:
            for weight in self.param_groups[0]["params"]:
                momentum = self.state[weight].setdefault("momentum", torch.zeros(weight.shape))
                weight.data.sub_(momentum.mul_(0.9).add_(weight.grad), alpha=0.01)

    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4).bfloat16()
    optimizer = Precise(model.parameters(), {})
    for _ in gpunion.resume(model, optimizer).range(8):
        model(torch.randn(4).bfloat16()).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        harness.step()
    harness.result(model, optimizer)


def other_type_of_weights() -> None:
    """The state of PyTorch's own optimisers must have the type of the weights."""

    def program() -> None:
        import gpunion

        dtype = torch.float32 if os.environ["SLURM_RESTART_COUNT"] == "0" else torch.bfloat16
        model = torch.nn.Linear(4, 4, dtype=dtype)
        optimizer = torch.optim.Adam(model.parameters())
        for _ in gpunion.resume(model, optimizer).range(6):
            model(torch.ones(4, dtype=dtype)).sum().backward()
            optimizer.step()
            harness.step(int(optimizer.state[model.weight]["step"]))

    with harness.new_job(requests={3: "leave"}) as job:
        job.complete(program)
        job.expect(job.steps() == list("123456"), f"the steps are {job.steps()}")


CASES: dict[str, harness.Program] = {
    "one-rank": functools.partial(equal, Training(), [1, 4, 5, 6, 10, 14]),
    "workers": functools.partial(equal, Training(workers=2), [2, 5, 8]),
    "own-generator": functools.partial(equal, Training(own_generator=True), [3, 5, 12]),
    "stream": functools.partial(equal, Training(stream=True), [2, 5, 9]),
    "accumulate": functools.partial(equal, Training(accumulate=2), [1, 2, 5]),
    "rehearsal-of-two-ranks": functools.partial(harness.rehearse, Training(), 2, "equal", ranks=2),
    "rehearsal-of-a-stream": functools.partial(harness.rehearse, Training(stream=True), 2, "equal", ranks=2),
    "ddp": functools.partial(equal, Training(), [2, 4, 11], 2),
    "ddp-with-few-ballots": functools.partial(harness.compare, Training(), [2], 2, skips_ballots=True),
    "accelerate": functools.partial(equal, Training(wrapper="accelerate"), [1, 4, 5, 12]),
    "accelerate-ddp": functools.partial(equal, Training(wrapper="accelerate"), [2, 4, 11], 2),
    "fsdp2": functools.partial(equal, Training(wrapper="fsdp"), [2, 9], 2),
    "persistent-workers": functools.partial(
        keeps_the_order_and_warns, Training(workers=1, persistent=True), "is different when it is read again"
    ),
    "slow-replay": functools.partial(slow_replay, Training(workers=1)),
    "slow-replay-accelerate": functools.partial(slow_replay, Training(wrapper="accelerate")),
    "several-fits": several_fits,
    "unseeded-split": unseeded_split,
    "flipped-bit": flipped_bit,
    "killed-during-a-save": killed_during_a_save,
    "no-space": no_space,
    "withdrawn-request": withdrawn_request,
    "last-rank-stays": last_rank_stays,
    "save-at-every-step": save_at_every_step,
    "one-rank-cannot-load": one_rank_cannot_load,
    "uneven-ranks": uneven_ranks,
    "uneven-streams-under-join": uneven_streams_under_join,
    "swapped-tasks": swapped_tasks,
    "mistakes": mistakes,
    "precise-state": functools.partial(equal, with_precise_state, [3]),
    "other-type-of-weights": other_type_of_weights,
}

if __name__ == "__main__":
    harness.main(CASES)
