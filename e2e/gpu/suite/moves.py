"""Takes jobs through a drain, and compares each with an undisturbed run outside of the cluster."""

import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from results import FAILED, NOT_RUN, PASSED, Declined, Report

import host
import node
from host import Failure, python, wait
from node import Job, Output

STEPS_BEFORE = 5
# This is more than an epoch of the program with workers.
STEPS_AFTER = 25
# No training has this many.
ALL_STEPS = 1000
ONE_SHARD = ("--gres=shard:1", "--mem=2G" if host.uses_doubles() else "--mem=6G")
# For a program that only holds GPU memory.
ONE_GPU = ("--gpus=1", "--mem=1G" if host.uses_doubles() else "--mem=4G")


@dataclass(frozen=True)
class Case:
    name: str
    program: list[str]
    packages: tuple[str, ...] = ("torch",)


def on_gpu(name: str, package: str = "torch") -> Case:
    return Case(name, python("on_gpu.py", name), (package,))


MIXED_PRECISION = on_gpu("mixed_precision")
FROM_MEMORY = [
    *map(on_gpu, ("workers", "torch_compile", "graphs", "expandable", "nccl", "nvml", "nvidia_smi")),
    on_gpu("generate", "transformers"),
    on_gpu("jax", "jax"),
    on_gpu("cupy", "numpy" if host.uses_doubles() else "cupy"),
]
FROM_SAVES = [
    Case("trainer", python("training/trainer_job.py"), ("transformers", "accelerate")),
    Case("lightning", python("training/lightning_job.py"), ("lightning",)),
    Case("loop", python("training/loop_job.py")),
    on_gpu("mapped", "transformers"),
]
WITHOUT_CLUSTER = ["8-bit-optimizer", "rate-under-a-graph", "recurrent-dropout", "other-kernel", "compiled"]
OUTCOMES = {"ok": PASSED, "skipped": NOT_RUN, "FAILED": FAILED}


def folder_of(case: str, purpose: str = "job") -> Path:
    return host.user_folder(host.WORK / "cases" / case / purpose)


def start_undisturbed(case: Case, steps: int, variables: Sequence[str] = ()) -> tuple[Output, subprocess.Popen[bytes]]:
    folder = folder_of(case.name, "undisturbed")
    settings = {"STEPS": str(steps), "PYTHONPATH": str(host.ROOT / "python")}
    if host.uses_doubles():
        settings["LD_LIBRARY_PATH"] = ""
    return Output(folder), host.start(["env", *variables, *case.program], folder, settings)


def await_undisturbed(output: Output, process: subprocess.Popen[bytes]) -> Output:
    wait("the undisturbed run had ended", lambda: process.poll() is not None)
    if process.returncode:
        raise Failure(f"the undisturbed run failed: {output.last_line()}")
    return output


def compare(actual: list[str], expected: list[str], steps_before: int) -> str:
    for number, (step, other) in enumerate(zip(actual, expected), 1):
        if step != other:
            raise Failure(f"it moved after step {steps_before}, and line {number} is `{step}` instead of `{other}`")
    if len(actual) != len(expected):
        raise Failure(f"it has printed {len(actual)} steps instead of {len(expected)}")
    return f"moved after step {steps_before}; all {len(actual)} steps equal the undisturbed run's"


def start_all(report: Report, cases: Sequence[Case], variables: Sequence[str], *options: str) -> dict[str, Job]:
    """Return the jobs that have taken their first steps."""
    submitted, started = {}, {}
    for case in cases:
        with report.trying(case.name):
            host.require_packages(*case.packages)
            folder = folder_of(case.name)
            (folder / "slow").touch()
            submitted[case.name] = Job(folder, [*variables, *case.program], *options)
    for name, job in submitted.items():
        with report.trying(name):
            job.await_steps(STEPS_BEFORE)
            started[name] = job
    return started


def await_continuation(job: Job, steps_after: int = STEPS_AFTER) -> None:
    """Wait until a job that has left its node has taken more steps. Fails unless it has continued from its memory."""
    try:
        wait("it ran again", lambda: job.state() == "RUNNING" or job.has_ended())
        job.await_steps(len(job.steps()) + steps_after)
    except Failure as error:
        raise Failure(f"{error}; {job.history()}") from None
    history = job.history()
    if "starts again" in history:
        raise Declined(history)
    if "continues" not in history:
        raise Failure(f"it has not moved: {history}")


def move_from_memory(report: Report, cases: Sequence[Case], jobs: dict[str, Job]) -> None:
    node.drain()
    steps_before = {name: len(job.steps()) for name, job in jobs.items()}
    node.lend()
    continued = []
    for case in cases:
        if job := jobs.get(case.name):
            with report.trying(case.name):
                await_continuation(job)
                continued.append((case, job.steps()))
    node.end_all_programs()
    runs = [(case, steps, start_undisturbed(case, len(steps))) for case, steps in continued]
    for case, steps, undisturbed in runs:
        with report.trying(case.name):
            report.passed(case.name, compare(steps, await_undisturbed(*undisturbed).steps(), steps_before[case.name]))


def whole_gpu(report: Report, _names: Sequence[str]) -> None:
    with report.trying("node's trial"):
        started = time.monotonic()
        if why := node.await_trial():
            raise Failure("; ".join([why, *node.failed_checks().values()]))
        report.passed("node's trial", f"passed without a command, {time.monotonic() - started:.0f} s after `gpun up`")
    node.require_saving()
    move_from_memory(report, [MIXED_PRECISION], start_all(report, [MIXED_PRECISION], [], "--gpus=1", "--mem=8G"))


def from_memory(report: Report, names: Sequence[str]) -> None:
    node.require_saving()
    cases = [case for case in FROM_MEMORY if case.name in names]
    move_from_memory(report, cases, start_all(report, cases, [], *ONE_SHARD))


def from_saves(report: Report, names: Sequence[str]) -> None:
    node.await_trial()
    cases = [case for case in FROM_SAVES if case.name in names]
    # No training may end while another still starts.
    variables = [
        f"MIXED_PRECISION_ON={'cpu' if host.uses_doubles() else 'cuda'}",
        "SLOW_STEP_S=3",
        f"STEPS={ALL_STEPS}",
    ]
    # These programs end by themselves, so they must not be restored from memory.
    jobs = start_all(report, cases, variables, *ONE_SHARD, "--checkpoint=best,signal")
    node.drain()
    for job in jobs.values():
        (job.folder / "slow").unlink()
    steps_before = {name: len(job.steps()) for name, job in jobs.items()}
    node.lend()
    for job in jobs.values():
        wait("the trainings had ended", job.has_ended)
    runs = [(case, start_undisturbed(case, ALL_STEPS, variables)) for case in cases if case.name in jobs]
    for case, undisturbed in runs:
        with report.trying(case.name):
            expected = await_undisturbed(*undisturbed)
            report.passed(case.name, compare_resumed(jobs[case.name], expected, steps_before[case.name]))


def compare_resumed(job: Job, expected: Output, steps_before: int) -> str:
    history, steps = job.history(), job.steps()
    if job.state() != "COMPLETED":
        raise Failure(f"the job is {job.state()}: {job.last_line()}; {history}")
    if not 0 < steps_before < len(expected.steps()):
        raise Failure("the drain has missed the training")
    # A map goes through its finished items again, without computing them.
    if "the map's first" in job.text():
        steps = steps[steps_before:]
    if job.lines("result") != expected.lines("result") or not job.lines("result"):
        raise Failure(f"its result is {job.lines('result')} instead of {expected.lines('result')}")
    return f"{compare(steps, expected.steps(), steps_before)}, and so does the result"


def without_cluster(report: Report, names: Sequence[str]) -> None:
    """Resume trainings whose state lies partly in CUDA itself. The program plays the node's part."""
    host.require_packages("torch")
    node.await_trial()
    output = Output(folder_of("package"))
    process = host.start(python("training/gpu_cases.py", *names), output.folder)
    wait("the cases had ended", lambda: process.poll() is not None)
    for name in names:
        lines = [(outcome, line) for word, outcome in OUTCOMES.items() for line in output.lines(f"{word} {name}")]
        outcome, line = lines[0] if lines else (FAILED, output.last_line())
        report.add(name, outcome, line.partition(": ")[2] or line)
