"""Checks that the GPU's owner and its guests cannot take what is not theirs."""

import time
from collections.abc import Sequence

import moves
from results import Report

import host
import node
from host import Failure, python, scaled, wait
from node import Job, Output

OPEN_GPU = "import cuda_driver; cuda_driver.open_context(); assert cuda_driver.allocate(1)"


def owners_program() -> str:
    node.require_saving()
    job = Job(moves.folder_of("owner's program"), python("on_gpu.py", "hold", scaled(1024)), *moves.ONE_GPU)
    job.await_steps(moves.STEPS_BEFORE)
    owner = Output(moves.folder_of("owner's program", "owner"))
    process = host.start(python("on_gpu.py", "hold", scaled(10240)), owner.folder)
    owner.await_steps(1)
    started = time.monotonic()
    wait("the guest had left", lambda: not node.marked_pids(job.folder), 90)
    seconds = time.monotonic() - started
    owner.await_steps(len(owner.steps()) + 1)
    process.kill()
    process.wait()
    node.await_owners_end()
    moves.await_continuation(job, 3)
    if len({step.split()[1] for step in job.steps()}) != 1:
        raise Failure("the guest's GPU memory has changed")
    return f"the guest left {seconds:.1f} s after its first step, and later continued with its memory"


def exceeded_slice() -> str:
    code = (
        "import cuda_driver, time; cuda_driver.open_context(); assert cuda_driver.allocate(cuda_driver.free_mib() // 8)"
    )
    program = [
        f"PYTHONPATH={host.PROGRAMS}",
        host.PYTHON,
        "-c",
        f"{code}; print('step 1', flush=True); time.sleep(60)",
    ]
    job = Job(moves.folder_of("exceeded slice"), program, "--gres=shard:1", "--mem=1G")
    wait("the job had ended", job.has_ended, 50)
    if "slice" in job.text():
        return f"the job is {job.state()}: {job.last_line()}"
    if "AssertionError" in job.text():
        return "the driver refuses twice the slice"
    raise Failure(f"the job is {job.state()}: {job.last_line()}")


def unasked_gpu() -> str:
    # Slurm's variables merely hide a GPU, so the job removes them.
    program = ["env", "-u", "CUDA_VISIBLE_DEVICES", f"PYTHONPATH={host.PROGRAMS}", host.PYTHON, "-c", OPEN_GPU]
    if host.uses_doubles():
        program.insert(3, f"LD_LIBRARY_PATH={host.DOUBLES}")
    asking = Job(moves.folder_of("unasked GPU", "asking"), program, "--mem=1G", "--gpus=1")
    unasked = Job(moves.folder_of("unasked GPU"), program, "--mem=1G")
    wait("both jobs had ended", lambda: asking.has_ended() and unasked.has_ended())
    if asking.state() != "COMPLETED":
        raise Failure(f"a job with a GPU cannot use it: {asking.last_line()}")
    if "cuInit returned" not in unasked.text():
        raise Failure(f"the job without a GPU is {unasked.state()}: {unasked.last_line()}")
    return unasked.last_line()


CHECKS = {"unasked GPU": unasked_gpu, "exceeded slice": exceeded_slice, "owner's program": owners_program}


def check(report: Report, names: Sequence[str]) -> None:
    node.await_trial()
    for name in names:
        with report.trying(name):
            report.passed(name, CHECKS[name]())
        node.end_all_programs()
