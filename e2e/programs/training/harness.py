"""Plays the node for trainings, so that a stopped run can be compared with an undisturbed one without a cluster.

A program is a function. It calls `step()` after each optimiser step and `result(...)` at its end. Each rank of each
attempt is forked from the calling process, which should have imported the frameworks and must not have imported
`gpunion` or computed with several threads.

If `GPUN_RELEASED_PACKAGE` names the folder `python` of a release, the first attempt of each job uses that package.
"""

import compileall
import contextlib
import ctypes
import gc
import hashlib
import json
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PACKAGE = Path(__file__).resolve().parents[3] / "python"
TIME_LIMIT_S = 600
_PR_SET_PDEATHSIG = 1

Program = Callable[[], object]


class Skipped(Exception):
    """This machine cannot run a case. The argument says why."""


@dataclass
class Job:
    """A job's folders and attempts. Each rank has a door of its own, as on a node of its own."""

    folder: Path
    ranks: int = 1
    # Whether a single rank gets the variables of `torchrun` too.
    has_launcher: bool = False
    option: bool = True
    seed: int = 1234
    environment: dict[str, str] = field(default_factory=dict)
    # The request that `step()` writes to the door of rank `drained` after each of these steps, counted over the job.
    requests: dict[int, str] = field(default_factory=dict)
    drained: int = 0
    # Unless this is set, several ranks vote at every step, so that a case knows at which step they save.
    skips_ballots: bool = False
    # The bytes that each door's spool may hold. With `None` there is no spool.
    spool_room: int | None = 1 << 32
    attempts: int = 0
    running: list[int] = field(default_factory=list)

    @property
    def state(self) -> Path:
        return self.folder / "work/.gpun-training/7"

    def door(self, rank: int) -> Path:
        return self.folder / f"door-{self.attempts}-{rank}"

    def lines(self, name: str) -> list[str]:
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    def steps(self) -> list[str]:
        return self.lines("steps-0")

    def results(self) -> list[list[str]]:
        return [self.lines(f"results-{rank}") for rank in range(self.ranks)]

    def output(self) -> str:
        return "\n".join(self.lines("output"))

    def reports(self) -> list[dict[str, Any]]:
        paths = [path for rank in range(self.ranks) for path in self.door(rank).glob("reports/*.json")]
        return [json.loads(path.read_text()) for path in paths]

    def request(self, kind: str) -> int:
        number = time.monotonic_ns() // 1000
        door = self.door(self.drained)
        (door / "request.new").write_text(f"{number} {kind}\n")
        (door / "request.new").rename(door / "request")
        return number

    def withdraw(self) -> None:
        (self.door(self.drained) / "request").unlink()

    def has_left(self) -> bool:
        """Returns whether all ranks have saved for a `leave`, so that a node would end the attempt."""
        try:
            number, kind = (self.door(self.drained) / "request").read_text().split()
        except FileNotFoundError:
            return False
        saved = [report for report in self.reports() if report["state"] == "saved"]
        answered = any(report["request"] == int(number) for report in saved)
        return kind == "leave" and answered and len(saved) == self.ranks

    def start(self, program: Program) -> None:
        self.attempts += 1
        (self.folder / "work").mkdir(parents=True, exist_ok=True)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        for rank in range(self.ranks):
            (self.door(rank) / "reports").mkdir(parents=True)
            if self.spool_room is not None:
                (self.door(rank) / "spool").mkdir()
                (self.door(rank) / "spool-room").write_text(f"{self.spool_room}\n")
        (self.folder / "training-folders").write_text(f"={self.state}\0+{self.folder}\0")
        sys.stdout.flush()
        for rank in range(self.ranks):
            child = os.fork()
            if child == 0:
                _run_rank(self, rank, port, program)
            self.running.append(child)

    def wait(self, condition: Callable[[], bool] = lambda: False) -> bool:
        """Returns true once `condition` holds, or false once all ranks have ended well."""
        deadline = time.monotonic() + TIME_LIMIT_S
        while self.running:
            if condition():
                return True
            for child in list(self.running):
                ended, status = os.waitpid(child, os.WNOHANG)
                if ended:
                    self.running.remove(child)
                    self.expect(status == 0, f"a rank ended with status {status}")
            self.expect(time.monotonic() < deadline, "the attempt hangs")
            time.sleep(0.03)
        return False

    def kill(self) -> None:
        for child in self.running:
            os.kill(child, signal.SIGSTOP)
        for child in self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
        self.running.clear()

    def forget(self) -> None:
        """Removes the state and the records, so that the same job can run from its beginning in the same folder."""
        shutil.rmtree(self.state)
        for path in [*self.folder.glob("steps-*"), *self.folder.glob("results-*")]:
            path.unlink()

    def attempt(self, program: Program) -> bool:
        """Runs one attempt. Returns true if it was stopped by a `leave`, and false if it ran to its end."""
        self.start(program)
        stopped = self.wait(self.has_left)
        self.kill()
        self.deliver()
        return stopped

    def deliver(self) -> None:
        """Copies what the ranks have left in their spools, as their nodes would."""
        for spool in self.folder.glob(f"door-{self.attempts}-*/spool/*"):
            shutil.copytree(spool, self.state / spool.name, ignore=shutil.ignore_patterns("*.part"), dirs_exist_ok=True)

    def complete(self, program: Program) -> None:
        while self.attempt(program):
            pass

    def expect(self, holds: bool, failure: str) -> None:
        if not holds:
            self.kill()
            raise AssertionError(f"{failure}\n--- output of the job ---\n{self.output()[-6000:]}")


_import_folder = PACKAGE
_job: Job | None = None
_rank = 0


def step(note: object = "") -> None:
    """Records a step, with a note that must equal that of the undisturbed run, and writes the request that is due."""
    assert _job is not None
    assert str(_job.state) not in Path("/proc/self/maps").read_text(), "the training holds a file of its save"
    with (_job.folder / f"steps-{_rank}").open("a") as file:
        file.write(f"{note}\n")
    kind = _job.requests.get(len(_job.lines(f"steps-{_rank}")))
    if kind and _rank == _job.drained:
        _job.request(kind)


def result(*values: Any) -> None:
    """Records the exact bits of modules, tensors and other values."""
    assert _job is not None
    with (_job.folder / f"results-{_rank}").open("a") as file:
        file.write(hashlib.sha256(repr(_exact(values)).encode()).hexdigest() + "\n")


def _exact(value: Any) -> object:
    if hasattr(value, "state_dict"):
        return _exact(value.state_dict())
    if isinstance(value, Mapping):
        return [(key, _exact(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple)):
        return [_exact(item) for item in value]
    if hasattr(value, "to_local"):
        return value.to_local().tolist()
    return value.tolist() if hasattr(value, "tolist") else value


def _run_rank(job: Job, rank: int, port: int, program: Program) -> None:
    global _job, _rank
    _job = job
    _rank = rank
    status = 1
    try:
        os.setsid()
        # A rank that waits after a `leave` must not outlive the harness.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os.chdir(job.folder / "work")
        output = os.open(job.folder / "output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.update(_environment(job, rank, port))
        sys.path.insert(0, (job.attempts == 1 and os.environ.get("GPUN_RELEASED_PACKAGE")) or str(_import_folder))
        __import__("gpunion._hooks")._hooks.install()
        if job.option and job.ranks > 1 and not job.skips_ballots:
            __import__("gpunion._fit")._fit.STEPS_PER_BALLOT_MAX = 1
        # The package looks at the calling code up to the main module, which must not include the harness.
        exec(compile("program()", "<job>", "exec"), {"__name__": "__main__", "program": program})  # noqa: S102
        status = 0
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        for child in __import__("multiprocessing").active_children():
            child.kill()
        os._exit(status)


def _environment(job: Job, rank: int, port: int) -> dict[str, str]:
    variables: dict[str, object] = {"SLURM_JOB_ID": 7, "SLURM_RESTART_COUNT": job.attempts - 1}
    variables.update(SLURM_GPUS_ON_NODE=job.ranks)
    if job.option:
        variables.update(GPUN_TRAINING_DOOR=job.door(rank), GPUN_TRAINING_STATE=job.state, GPUN_TRAINING_SEED=job.seed)
    if job.ranks > 1 or job.has_launcher:
        variables.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=job.ranks, LOCAL_WORLD_SIZE=job.ranks)
        variables.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo")
    return {**{name: str(value) for name, value in variables.items()}, **job.environment}


@contextlib.contextmanager
def new_job(**settings: Any) -> Iterator[Job]:
    with tempfile.TemporaryDirectory(prefix="training-") as folder:
        job = Job(Path(folder), **settings)
        try:
            yield job
        finally:
            job.kill()


def undisturbed(program: Program, **settings: Any) -> tuple[list[str], list[list[str]]]:
    """Returns the steps and the results of a run without the option."""
    with new_job(**{"option": False, **settings}) as job:
        job.complete(program)
        job.expect(all(job.results()), "the program recorded no result")
        return job.steps(), job.results()


def compare(program: Program, stops: Sequence[int], ranks: int = 1, **settings: Any) -> str:
    """Stops a job after each of the steps `stops`, checks it against an undisturbed run, and returns its output.

    Several ranks with short steps save one step after the request, so their stops must be two steps apart.
    """
    steps, results = undisturbed(program, ranks=ranks, **settings)
    with new_job(ranks=ranks, requests=dict.fromkeys(stops, "leave"), drained=ranks - 1, **settings) as job:
        job.complete(program)
        job.expect(job.attempts == len(stops) + 1, f"{job.attempts} attempts for {len(stops)} stops")
        job.expect(job.steps() == steps, f"the steps differ:\n{job.steps()}\n{steps}")
        # A result that was recorded before a stop is recorded again by the next attempt.
        distinct = [list(dict.fromkeys(lines)) for lines in job.results()]
        job.expect(distinct == [list(dict.fromkeys(lines)) for lines in results], "the results differ")
        return job.output()


def rehearse(program: Program, stop: int, verdict: str, ranks: int = 1) -> None:
    """Moves a job as `gpun try` does, and checks what its comparison says."""
    environment = {"GPUN_TRAINING_REHEARSAL": "1"}
    with new_job(ranks=ranks, requests={stop: "leave"}, environment=environment, spool_room=None) as job:
        job.expect(job.attempt(program), "it has not left")
        job.start(program)
        job.wait(lambda: any(report.get("comparison", "pending") != "pending" for report in job.reports()))
        verdicts = {report.get("comparison") for report in job.reports()} - {"pending"}
        job.expect(verdicts == {verdict}, f"the comparison says {verdicts}")


@contextlib.contextmanager
def _compiled_package() -> Iterator[None]:
    """Lets the attempts import a compiled copy of the package. Compiling it would take half of each attempt's time."""
    global _import_folder
    with tempfile.TemporaryDirectory(prefix="training-package-") as folder:
        shutil.copytree(PACKAGE / "gpunion", Path(folder, "gpunion"))
        compileall.compile_dir(folder, quiet=1, force=True)
        _import_folder = Path(folder)
        yield


@_compiled_package()
def main(cases: Mapping[str, Callable[[], object]]) -> None:
    """Runs the cases that the command line names, or all, and exits with 1 if any fails."""
    # A collection in a forked attempt would copy all that has been imported.
    gc.freeze()
    outcomes = [_run_case(name, cases[name]) for name in sys.argv[1:] or cases]
    sys.exit(0 if all(outcomes) else 1)


@_compiled_package()
def main_side_by_side(cases: Mapping[str, Callable[[], object]], where: str) -> None:
    """Is like `main`, with a process for each case. Its line has `where`, and the text that the case returns."""
    gc.freeze()
    children = []
    for name, case in [(name, cases[name]) for name in sys.argv[1:] or cases]:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
                status = 0 if _run_case(f"{name} {where}", case, shows_remark=True) else 1
            except BaseException:  # noqa: BLE001
                print(f"FAILED {name} {where}", flush=True)
                traceback.print_exc()
            finally:
                os._exit(status)
        children.append(child)
    statuses = [os.waitpid(child, 0)[1] for child in children]
    sys.exit(1 if any(statuses) else 0)


def _run_case(name: str, case: Callable[[], object], *, shows_remark: bool = False) -> bool:
    started = time.monotonic()
    try:
        remark = case()
    except Skipped as reason:
        print(f"skipped {name}: {reason}", flush=True)
    except AssertionError as error:
        print(f"FAILED {name}", flush=True)
        print(f"{name}: {error}", file=sys.stderr, flush=True)
        return False
    else:
        ending = f": {remark}" if remark and shows_remark else ""
        print(f"ok {name} ({time.monotonic() - started:.1f} s){ending}", flush=True)
    return True
