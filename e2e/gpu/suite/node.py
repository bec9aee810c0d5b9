"""A cluster of one node, with the settings that `gpun up` gives a new one, and the jobs on it."""

import contextlib
import json
import os
import shlex
import subprocess
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import host
from host import MARK, Clock, Failure, Unfit, run, wait

FOLDER = host.WORK / "cluster"
SHARDS = 16
GRACE = "200s"

# The files of cgroup v2 and v1, each with its word for no limit.
MEMORY_LIMITS = [("memory.max", "max"), ("memory.memsw.limit_in_bytes", "-1"), ("memory.limit_in_bytes", "-1")]

# The logs that the node removes with an attempt's folder, or with that of its own trial.
ATTEMPT_LOGS = [
    f"{attempt}/{log}"
    for attempt in (f"nodes/{host.NODE}/jobs/*", "doctor-gpu/from/*")
    for log in ("*.log", "checkpoint/work/*.log")
]


def gpun(*words: object, check: bool = True) -> str:
    return run("gpun", *words, check=check)


@contextlib.contextmanager
def running(logs: Path) -> Iterator[None]:
    """Keep the node up, and its logs in a folder. The result of its trial stays for the next stage."""
    has_stopped = threading.Event()
    keeper = threading.Thread(target=keep_logs, args=(logs, has_stopped))
    keeper.start()
    try:
        if not (FOLDER / "gpunion.toml").exists():
            configure()
        gpun("up")
        gpun("resume", check=False)
        yield
    finally:
        try:
            Clock.allow(30)
            end_all_programs()
            gpun("down", check=False)
        finally:
            has_stopped.set()
            keeper.join()


def configure() -> None:
    # The cases share the GPU, and each job's few processes the cores.
    gpun("up", "--cpus", 2 * SHARDS, "--gres", f"shard:{SHARDS}")
    if host.uses_doubles():
        gpun("down")
        settings = FOLDER / "gpunion.toml"
        settings.write_text(
            settings.read_text().replace("\n[[node]]\n", f'\n[[node]]\ndriver_root = "{host.DRIVER_ROOT}"\n')
        )
        (FOLDER / "gpund.toml").write_text(f'writable = ["{host.DOUBLES}"]\n')


def keep_logs(logs: Path, has_stopped: threading.Event) -> None:
    logs.mkdir(parents=True, exist_ok=True)
    while not has_stopped.wait(0.1):
        for pattern in ["log/*", *ATTEMPT_LOGS]:
            with contextlib.suppress(OSError):
                for log in FOLDER.glob(pattern):
                    link = logs / f"{'_'.join(log.relative_to(FOLDER).parts)}.{log.stat().st_ino}"
                    if not link.exists():
                        os.link(log, link)


def failed_checks() -> dict[str, str]:
    """Return what `gpun doctor` finds wrong with the machine, by check."""
    report = host.WORK / "doctor.json"
    if not report.exists():
        report.write_text(gpun("doctor", "--json", check=False))
    return {check["check"]: check["found"] for check in json.loads(report.read_text())["checks"] if check.get("advice")}


def await_trial() -> str | None:
    """Wait until the node has tested its GPU by itself. Return why it does not save programs there, if it does not."""

    def find_verdict() -> str | None:
        devices = gpun("devices")
        is_open = any(words in devices for words in ("is testing it", "has not tested", "has not finished"))
        return None if is_open else devices

    devices = wait("the node had tested its GPU", find_verdict)
    if "programs can move" in devices:
        return None
    return next((line for line in devices.splitlines() if "cannot be saved" in line), devices)


def require_saving() -> None:
    if why := await_trial():
        raise Unfit(why)


def marked_pids(folder: Path | str = "") -> list[int]:
    """Return the processes of the case with this folder, or of all cases."""
    mark = f"\0{MARK}={folder}\0" if folder else f"\0{MARK}={host.WORK}/"
    pids = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if mark.encode() in b"\0" + environment.read_bytes():
                pids.append(int(environment.parent.name))
    return pids


def lift_memory_limit(pid: int) -> None:
    """Let a job's process hold its GPU memory beside its own. Otherwise the kernel would kill it during the copy."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        own_groups = Path("/proc/self/cgroup").read_text().splitlines()
        for line in set(Path(f"/proc/{pid}/cgroup").read_text().splitlines()).difference(own_groups):
            _, controller, name = line.split(":", 2)
            group = Path("/sys/fs/cgroup", controller, name[1:])
            for folder in (folder for folder in (group, *group.parents) if "/job_" in str(folder)):
                for file, none in MEMORY_LIMITS:
                    if (folder / file).exists():
                        (folder / file).write_text(none)


def end_all_programs() -> None:
    """End all cases, each only after it has left the GPU. Killing a restored program there has hung a machine."""
    for pid in marked_pids():
        lift_memory_limit(pid)
    host.call_driver("off", *marked_pids())
    gpun("scancel", "--user=nobody", check=False)
    for pid in marked_pids():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, 9)
    wait("all jobs had ended", lambda: not gpun("squeue", "--noheader", check=False) and not marked_pids())


@dataclass
class Output:
    """The output of one of the suite's programs, in or outside of a job."""

    folder: Path

    def text(self) -> str:
        try:
            return (self.folder / "out").read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def lines(self, word: str) -> list[str]:
        """Return the whole lines that begin with a word, without it."""
        whole = self.text().split("\n")[:-1]
        return [line.removeprefix(f"{word} ") for line in whole if line.startswith(f"{word} ")]

    def steps(self) -> list[str]:
        return self.lines("step")

    def last_line(self) -> str:
        return (self.text().strip().splitlines() or ["it has printed nothing"])[-1][:300]

    def has_ended(self) -> bool:
        return False

    def await_steps(self, count: int) -> None:
        def is_done() -> bool:
            has_failed = bool(self.lines("error")) or self.has_ended()
            if len(self.steps()) >= count:
                return True
            if has_failed:
                raise Failure(f"it failed after {len(self.steps())} steps: {self.last_line()}")
            return False

        wait(f"step {count}", is_done)


class Job(Output):
    def __init__(self, folder: Path, program: Sequence[str], *options: str) -> None:
        super().__init__(folder)
        line = shlex.join(["env", f"{MARK}={folder}", *program])
        common = ["--parsable", "--output=out", "--open-mode=append", "--cpus-per-task=2"]
        self.id = run("gpun", "sbatch", *common, *options, "--wrap", line, user_in=folder).split()[-1]

    def state(self) -> str:
        return gpun("squeue", "--noheader", "--states=all", "--format=%T", "--jobs", self.id).strip()

    def has_ended(self) -> bool:
        return self.state() not in ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING", "SUSPENDED", "REQUEUED")

    def history(self) -> str:
        """Return what the cluster has recorded of the job's moves, and keep its longer explanation in the folder."""
        (self.folder / "why").write_text(gpun("why", self.id, check=False))
        rows = gpun("sacct", "-D", "-X", "-n", "-P", "-o", "SystemComment", "-j", self.id)
        return "; ".join(row for row in rows.splitlines() if row)


def drain() -> str:
    """Take the machine back as its owner does, and return what she is told until it is hers."""
    told = ""
    command = ["timeout", str(Clock.left()), "gpun", "drain", "--now", "--grace", GRACE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        for line in process.stdout or []:
            print(line, end="", flush=True)
            told += line
            if line.startswith(f"{host.NODE} is yours"):
                # The command would wait for seconds to say on which other node the jobs continue.
                process.terminate()
                return told
    raise Failure(f"the drain has not ended: {told}")


@contextlib.contextmanager
def ignoring_the_owner() -> Iterator[None]:
    def set_policy(text: str) -> None:
        run("sh", "-c", 'echo "$0" | gpun policy edit -', text)

    set_policy("reclaim = []")
    try:
        yield
    finally:
        set_policy('reclaim = ["gpu"]')


def lend() -> None:
    gpun("resume")


def await_owners_end() -> None:
    """Lend the GPU again after a program outside of the jobs, as soon as the node has noticed its end."""

    def is_lent() -> bool:
        gpun("resume", check=False)
        return all(gpu["state"] in ("free", "used") for gpu in json.loads(gpun("devices", "--json"))["gpus"])

    wait("the GPU was lent again", is_lent, 30)
