"""Stops scripts that `python -m gpunion` runs, without a cluster, and compares them with undisturbed ones."""

import os
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness

os.environ.update(OMP_NUM_THREADS="1", ACCELERATE_USE_CPU="1")
__import__("torch._dynamo")

START = """
import copy, os, torch
from harness import result, step
torch.manual_seed(1)
x = torch.randn(16, 4)
y = x.sum(dim=1, keepdim=True)
loader = torch.utils.data.DataLoader(list(zip(x, y)), 8, shuffle=True, generator=torch.Generator().manual_seed(2))
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

def train(model, optimizer, loader=loader):
    model.train()
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = (model(inputs) - targets).square().mean()
        loss.backward()
        optimizer.step()
    step(loss.item())
    return loss.item()
"""
WITHOUT_OPTIMISER = """
rate, best = 0.1, None
for epoch in range(1, 7):
    model.zero_grad()
    loss = (model(x) - y).square().mean()
    loss.backward()
    for parameter in model.parameters():
        parameter.data.add_(parameter.grad, alpha=-rate)
    step((epoch, rate, loss.item()))
    if epoch % 2:
        rate /= 4
result(model, rate, epoch)
"""
BARE_TENSOR = """
scale = torch.ones(1, requires_grad=True)
optimizer = torch.optim.Adam([*model.parameters(), scale], 0.05)
for epoch in range(5):
    train(type("Scaled", (), {"train": model.train, "__call__": lambda _, x: model(x) * scale})(), optimizer)
result(model, scale)
"""
FOLDS = """
def main(fold, epochs):
    own = copy.deepcopy(model)
    optimizer = torch.optim.SGD(own.parameters(), 0.05 / (1 + fold), momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    worst, losses = 0, []
    for e in range(epochs):
        losses.append(train(own, optimizer))
        schedule.step()
        if losses[-1] > worst:
            worst = losses[-1]
            torch.save(own.state_dict(), "new.pt")
            os.replace("new.pt", "kept.pt")
    result(own, torch.load("kept.pt"), losses)

for fold in range(2):
    main(fold, 4)
"""
ACCELERATE = """
from accelerate import Accelerator
from tqdm import tqdm
accelerator = Accelerator(gradient_accumulation_steps=2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.05), loader)
average = torch.optim.swa_utils.AveragedModel(accelerator.unwrap_model(model))
for epoch in tqdm(range(6)):
    for inputs, targets in loader:
        with accelerator.accumulate(model):
            accelerator.backward((model(inputs) - targets).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    average.update_parameters(accelerator.unwrap_model(model))
    step(epoch)
result(model, average)
"""
NEW_NAMES = """
import json, tempfile
optimizer = torch.optim.SGD(model.parameters(), 0.05)
folder = tempfile.mkdtemp(dir=".", prefix="run")
log = open(f"{folder}/log", "w")
with tempfile.TemporaryDirectory() as elsewhere:
    best = os.path.join(elsewhere, "best.pt")
    torch.save(model.state_dict(), best)
    with open("best.json", "w") as file:
        json.dump(None, file)
    for epoch in range(5):
        loss = train(model, optimizer)
        print(loss, file=log, flush=True)
        torch.save(model.state_dict(), f"{folder}/{epoch}.pt")
        if epoch == 1:
            torch.save(model.state_dict(), best)
            with open("best.json", "w") as file:
                json.dump(loss, file)
    result(torch.load(best), open("best.json").read(), open(log.name).read(), sorted(os.listdir(folder)))
"""
OWN_CLASSES = """
class Stopping:
    def __init__(self):
        self.losses = []

class Trainer:
    def __init__(self):
        self.model = copy.deepcopy(model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.05)
        self.stopping = Stopping()
        self.best = None

    def fit(self):
        for epoch in range(9):
            self.stopping.losses.append(train(self.model, self.optimizer))
            if epoch == 0:
                self.best = copy.deepcopy(self.model)
            if len(self.stopping.losses) == 4:
                break
        result(self.model, self.best, self.stopping.losses, epoch)

for fold in range(2):
    Trainer().fit()
"""
# The parts that timm's train.py uses.
TIMM = """
import argparse, timm.optim, timm.scheduler, timm.utils

def main():
    args = argparse.Namespace(epochs=6, model="tiny")
    optimizer = timm.optim.create_optimizer_v2(model, "adamw", lr=0.05)
    average = timm.utils.ModelEmaV3(model, decay=0.9)
    scheduler, num_epochs = timm.scheduler.create_scheduler_v2(optimizer, num_epochs=args.epochs, warmup_epochs=1)
    os.makedirs("out", exist_ok=True)
    saver = timm.utils.CheckpointSaver(model, optimizer, args, average, checkpoint_dir="out", max_history=2)
    best_metric, best_epoch, results = None, None, []
    for epoch in range(0, num_epochs):
        metrics = {"loss": train(model, optimizer)}
        average.update(model, step=epoch)
        timm.utils.update_summary(epoch, metrics, metrics, "out/summary.csv", write_header=best_metric is None)
        best_metric, best_epoch = saver.save_checkpoint(epoch, metric=metrics["loss"])
        scheduler.step(epoch + 1)
        results.append(metrics)
    best = torch.load("out/model_best.pth.tar", weights_only=False)["state_dict"]
    result(model, average, best, best_epoch, results, open("out/summary.csv").read(), sorted(os.listdir("out")))

main()
"""
EVALUATION_FIRST = """
for epoch in range(2):
    with open("notes", "a" if epoch else "w") as file:
        print(os.environ["SLURM_RESTART_COUNT"], file=file)
assert open("notes").read().split() == [os.environ["SLURM_RESTART_COUNT"]] * 2
"""
PLAIN = """
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for epoch in range(4):
    train(model, optimizer)
result(model)
"""
STREAM = """
optimizer = torch.optim.SGD(model.parameters(), 0.05)
rates = (0.1 / number for number in range(1, 100))
for epoch in range(4):
    optimizer.param_groups[0]["lr"] = next(rates)
    train(model, optimizer)
result(model)
"""
NEW_OPTIMISERS = """
for epoch in range(4):
    train(model, torch.optim.SGD(model.parameters(), 0.05))
result(model)
"""
# Each attempt scales the targets by a factor of its own, which no save holds.
CHANGING_DATA = """
optimizer = torch.optim.Adam(model.parameters(), 0.05)
factor = 1 + {} * int(os.environ["SLURM_RESTART_COUNT"])
for epoch in range(20):
    train(model, optimizer, ((inputs, factor * targets) for inputs, targets in loader))
"""
NOISE_SCHEDULER = """
from diffusers import DDPMScheduler
noise = DDPMScheduler()
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for epoch in range(4):
    train(model, optimizer, [(noise.add_noise(x, torch.randn_like(x), noise.timesteps[:1]), y)])
    if epoch == 0:
        noise.set_timesteps(2)
        noise.save_pretrained("scheduler")
result(model)
"""
WORKERS = """
import types
batches = torch.utils.data.DataLoader(list(zip(x, y)), 4, shuffle=True, num_workers=1, persistent_workers=True)
wrapper = types.new_class("Prefetcher")()
wrapper.loader = batches
del batches
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for epoch in range(4):
    train(model, optimizer, wrapper.loader)
result(model)
"""
# It resumes as diffusers' examples do. Its data does not depend on chance, so that this is exact.
OWN_SAVES = """
import argparse, time
from accelerate import Accelerator
parser = argparse.ArgumentParser()
parser.add_argument("--resume_from_checkpoint", default=GIVEN)
args = parser.parse_args()
accelerator = Accelerator()
for fold in range(FOLDS):
    own = torch.nn.Linear(4, 1)
    own, optimizer = accelerator.prepare(own, torch.optim.Adam(own.parameters(), 0.05))
    done = first_epoch = skipped = 0
    if args.resume_from_checkpoint == "latest":
        args.resume_from_checkpoint = max((name for name in os.listdir() if name.startswith("save-")), default=None)
    if args.resume_from_checkpoint:
        accelerator.load_state(args.resume_from_checkpoint)
        done = int(args.resume_from_checkpoint[-2:])
        first_epoch, skipped = divmod(done, 4)
    for NAME in range(first_epoch, 4):
        for number in range(4):
            if args.resume_from_checkpoint and NAME == first_epoch and number < skipped:
                continue
            optimizer.zero_grad()
            accelerator.backward((own(x[number::4]) - y[number::4]).square().mean())
            optimizer.step()
            optimizer.param_groups[0]["lr"] *= 0.9
            done += 1
            if done % 3 == 0:
                accelerator.save_state(f"save-{done:02}")
            step(done)
            if os.path.exists(f"../hang-{fold}-{done}"):
                os.remove(f"../hang-{fold}-{done}")
                os.makedirs("save-99", exist_ok=True)
                time.sleep(600)
    result(own)
"""


def script(text: str, *, is_attached: bool = True) -> Callable[[], None]:
    def program() -> None:
        path = f"train-{os.environ.get('RANK', '0')}/train.py"
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_text(START + text)
        sys.argv = ["gpunion", path]
        if is_attached:
            runpy.run_module("gpunion")
        else:
            runpy.run_path(path, run_name="__main__")

    return program


def says(program: Callable[[], None], words: str) -> None:
    """The job is asked to leave, is not saved, and runs to its end."""
    with harness.new_job(requests={2: "leave"}) as job:
        job.expect(not job.attempt(program) and len(job.steps()) == 4, "it has not run on")
        job.expect(job.output().count(words) == 1, f"it has not said once: {words}")


def case_shared_file() -> None:
    program = script(PLAIN.replace("    train(", "    open('table', 'w').write('ours')\n    train("))
    with harness.new_job(requests={2: "leave"}) as job:
        job.attempt(program)
        (job.folder / "work/table").write_text("another job's")
        os.utime(job.folder / "work/table", (1, 1))
        job.complete(program)
        job.expect(job.lines("work/table.before-resume") == ["another job's"], "the other job's line is lost")


def case_long_epochs() -> None:
    """The node learns at once that no save comes, and the one from the epoch's start counts."""
    pause = "    if epoch == 2 and os.environ['SLURM_RESTART_COUNT'] == '0' and 'GPUN_TRAINING_DOOR' in os.environ:\n"
    pause += "        __import__('time').sleep(600)\n"
    long = script(PLAIN.replace("    train(", pause + "    train("))

    def program() -> None:
        epochs: Any = __import__("gpunion._epochs")._epochs
        epochs.SHORT_EPOCH_S = 0
        epochs._SAVING_SHARE_MAX = float("inf")
        long()

    steps, results = harness.undisturbed(program)
    with harness.new_job() as job:
        job.start(program)
        job.wait(lambda: any(report.get("saved_step") == 2 for report in job.reports()))
        number = job.request("leave")
        job.wait(lambda: [(report["state"], report.get("request")) for report in job.reports()] == [("failed", number)])
        job.kill()
        job.complete(program)
        job.expect((job.steps(), job.results()) == (steps, results), "the results differ")


def own_saves(
    events: str, repeated: int, name: str = "epoch", given: str | None = None, folds: int = 1, more: str = ""
) -> None:
    """Each event is a step after which the job is asked to `leave`, or is killed in the middle of a save."""
    program = script(f"GIVEN, FOLDS = {given!r}, {folds}\n{more}" + OWN_SAVES.replace("NAME", name))
    steps, results = harness.undisturbed(program)
    with harness.new_job() as job:
        for event in events.split():
            if event.startswith("leave"):
                job.requests = {int(event.removeprefix("leave-")): "leave"}
                job.expect(job.attempt(program), "it has not left")
                continue
            (job.folder / event).touch()
            job.start(program)
            job.wait(lambda mark=job.folder / event: not mark.exists())  # type: ignore[misc]
            job.kill()
        job.complete(program)
        job.expect(job.results()[0][-folds:] == results[0], "the results differ")
        job.expect(len(job.steps()) - len(steps) == repeated, f"it has taken these steps: {job.steps()}")


CASES: dict[str, Callable[[], object]] = {
    "without_optimiser": lambda: harness.compare(script(WITHOUT_OPTIMISER), [1, 4]),
    "bare_tensor": lambda: harness.compare(script(BARE_TENSOR), [2]),
    "folds": lambda: harness.compare(script(FOLDS), [2, 6]),
    "new_names": lambda: harness.compare(script(NEW_NAMES), [3]),
    "own_classes": lambda: harness.compare(script(OWN_CLASSES), [2, 6]),
    "accelerate": lambda: harness.compare(script(ACCELERATE), [2]),
    "timm": lambda: harness.compare(script(TIMM), [2, 4]),
    "two_ranks": lambda: harness.compare(script(ACCELERATE), [2], ranks=2),
    "evaluation_first": lambda: harness.compare(script(EVALUATION_FIRST + PLAIN), [2]),
    "noise_scheduler": lambda: harness.compare(script(NOISE_SCHEDULER), [2]),
    "workers": lambda: harness.compare(script(WORKERS), [2]),
    "own_save_without_loop": lambda: own_saves("hang-0-7 hang-0-14", 3, name="turn"),
    "own_save_in_first_epoch": lambda: own_saves("hang-0-3 leave-7 hang-0-11", 3),
    "own_save_is_newer": lambda: own_saves("leave-3 hang-0-7 leave-11", 3),
    "own_save_without_best": lambda: own_saves("hang-0-7", 7, name="turn", more="best_loss = 9"),
    "own_save_is_older": lambda: own_saves("leave-7", 0),
    "own_save_is_latest": lambda: own_saves("leave-3 hang-0-7", 1, given="latest"),
    "own_saves_of_folds": lambda: own_saves("hang-1-7", 23, name="turn", folds=2),
    "rehearsal": lambda: harness.rehearse(script(CHANGING_DATA.format(0)), 2, "equal"),
    "rehearsal_rounded": lambda: harness.rehearse(script(CHANGING_DATA.format(1e-4)), 2, "close"),
    "rehearsal_other_data": lambda: harness.rehearse(script(CHANGING_DATA.format(-2)), 2, "different"),
    "shared_file": case_shared_file,
    "long_epochs": case_long_epochs,
    "stream": lambda: says(script(STREAM), "no longer saved: the loop changes what cannot be saved: rates"),
    "new_optimisers": lambda: says(script(NEW_OPTIMISERS), "an optimiser SGD that was in no variable"),
    "advice": lambda: says(script(PLAIN, is_attached=False), "put `-m gpunion` before train.py"),
}

if __name__ == "__main__":
    harness.main(CASES)
