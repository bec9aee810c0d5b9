"""Times a training's step in jobs against one outside, and a drain against NVIDIA's API and CRIU called bare."""

import os
import re
import shutil
import signal
import statistics
import time
from collections.abc import Callable, Sequence

import moves
import sealed
from results import FAILED, PASSED, Report

import host
import node
from host import Failure, python, run, scaled, wait
from node import Job, Output

STEP_RATIO_MAX = 1.01
TURNS = 12
SIZES_MIB = {"1 GiB": 1024, "16 GiB": 16384}


def start_outside(case: str, program: Sequence[str]) -> tuple[Output, int]:
    folder = moves.folder_of(case, "outside")
    # CRIU needs fewer privileges for a program of its own user.
    return Output(folder), host.start(program, folder, user=0).pid


def signal_all(output: Output, number: int) -> None:
    for pid in node.marked_pids(output.folder):
        os.kill(pid, number)


def step_times(outputs: Sequence[Output]) -> list[float]:
    """Return each program's milliseconds for a step. They take turns, because a GPU's speed drifts by several percent."""
    for output in outputs:
        output.await_steps(1)
        signal_all(output, signal.SIGSTOP)
    earlier = [len(output.steps()) for output in outputs]
    try:
        for _ in range(TURNS):
            for output in outputs:
                signal_all(output, signal.SIGCONT)
                time.sleep(1)
                signal_all(output, signal.SIGSTOP)
    finally:
        for output in outputs:
            signal_all(output, signal.SIGCONT)
    samples = [output.steps()[count + 1 :] for output, count in zip(outputs, earlier)]
    if not all(samples):
        raise Failure("a program has taken no steps in its turns")
    return [statistics.median(float(step.split()[1]) for step in steps) for steps in samples]


def steps(report: Report, names: Sequence[str]) -> None:
    host.require_packages("torch")
    node.await_trial()
    program = python("on_gpu.py", "timed")
    jobs: dict[str, Callable[[str], Job]] = {
        "step in a job": lambda name: Job(moves.folder_of(name), program, "--gpus=1", "--mem=16G"),
        "step in a sealed job": lambda name: sealed.submit(name, "timed"),
    }
    with node.ignoring_the_owner():
        for name in names:
            with report.trying(name):
                job = jobs[name](name)
                job.await_steps(1)
                inside, outside = step_times([job, start_outside(name, program)[0]])
                # On CPUs the job competes with the cluster's daemons, so the ratio says nothing.
                is_fast = inside <= STEP_RATIO_MAX * outside or host.uses_doubles()
                detail = f"{inside:.3f} ms against {outside:.3f} ms outside: {inside / outside:.3f}"
                report.add(name, PASSED if is_fast else FAILED, detail)
            node.end_all_programs()


class Taker(Output):
    """Another process, which allocates the memory of a program as soon as that has left the GPU."""

    def __init__(self, case: str, mib: int) -> None:
        super().__init__(moves.folder_of(case, "taker"))
        program = python("cuda_driver.py", "take", mib * 3 // 4)
        self.process = host.start(program, self.folder, user=0)
        wait("the second process had a context", lambda: "waiting" in self.text(), 30)

    def moment(self) -> float:
        wait("the second process had got the memory", lambda: self.process.poll() is not None, 10)
        if not self.lines("taken"):
            raise Failure(f"the second process failed: {self.last_line()}")
        return float(self.lines("taken")[0])


def check_memory(output: Output) -> None:
    if len({step.split()[1] for step in output.steps()}) != 1:
        raise Failure("the program's GPU memory has changed")


def drained(case: str, mib: int) -> tuple[float, float, str]:
    """Return the seconds until the memory is taken and until the job's next step, and when the owner is told."""
    job = Job(moves.folder_of(case), python("on_gpu.py", "hold", mib), *moves.ONE_GPU)
    job.await_steps(moves.STEPS_BEFORE)
    taker = Taker(case, mib)
    started = time.time()
    told = node.drain()
    taken_s = taker.moment() - started
    node.await_owners_end()
    job.await_steps(len(job.steps()) + 1)
    pause_s = time.time() - started
    moves.await_continuation(job, 1)
    check_memory(job)
    node.end_all_programs()
    early = re.search(r"GPU 0 of \S+ is yours after (\S+ s)", told)
    return taken_s, pause_s, f"after {early[1]}" if early else "only at the drain's end"


def bare(case: str, mib: int) -> tuple[float, float]:
    output, pid = start_outside(case, python("on_gpu.py", "hold", mib))
    output.await_steps(moves.STEPS_BEFORE)
    taker = Taker(case, mib)
    images = output.folder / "images"
    images.mkdir()
    criu = [host.ROOT / "usr/lib/gpunion/criu/criu", "--images-dir", images, "--work-dir", output.folder]
    try:
        started = time.time()
        host.call_driver("off", pid)
        run(*criu, "dump", "--tree", pid, "--log-file=dump.log")
        os.waitpid(pid, 0)
        run("sync", "--file-system", images)
        steps_before = len(output.steps())
        taken_s = taker.moment() - started
        run(*criu, "restore", "--restore-detached", "--log-file=restore.log")
        host.call_driver("on", pid)
        output.await_steps(steps_before + 1)
        pause_s = time.time() - started
    finally:
        shutil.rmtree(images)
    check_memory(output)
    return taken_s, pause_s


def drains(report: Report, names: Sequence[str]) -> None:
    node.require_saving()
    for name in names:
        mib = scaled(SIZES_MIB[name])
        with report.trying(name):
            host.require_memory(mib)
            taken_s, pause_s, told = drained(name, mib)
            ours = f"memory taken after {taken_s:.1f} s, owner told {told}, pause {pause_s:.1f} s"
            try:
                bare_taken_s, bare_pause_s = bare(name, mib)
            except Failure as error:
                raise Failure(f"{ours}; bare: {error}") from None
            report.passed(name, f"{ours}; bare: {bare_taken_s:.1f} s and {bare_pause_s:.1f} s")
        node.end_all_programs()
        node.await_owners_end()
