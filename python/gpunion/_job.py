"""What the node tells a process about its job, and the counters that all processes of an attempt share."""

from __future__ import annotations

import contextlib
import glob
import hashlib
import os
import re
import time
from collections.abc import Mapping

from . import _folders, _hooks

_ATTEMPTS = "attempts"
# This file is created before a job's other files. Earlier releases did not create it.
_RULES_MARK = "rules-2"
_SCRIPT_NAME = re.compile(r"(?<![-\w./${}])[-\w./${}]+\.(?:sh|bash|sbatch|slurm)\b")
_SCRIPTS_MAX = 16
_SCRIPT_LETTERS_MAX = 1 << 22


def variable(name: str) -> str:
    """Returns a variable as it was when Python started, or an empty string."""
    return (_hooks.first_environment or os.environ).get(name, "")


def active() -> bool:
    """Returns whether this process belongs to a job with `--checkpoint=training`."""
    # A job that was submitted from inside such a job inherits the variables, but has no door.
    has_door = os.path.isdir(variable("GPUN_TRAINING_DOOR"))
    return has_door and bool(variable("GPUN_TRAINING_STATE")) and bool(variable("GPUN_TRAINING_SEED"))


def hash_text(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "backslashreplace")).hexdigest()[:24]


def key() -> str:
    """Returns a name of the job. The seed is part of it, because another cluster or a reset one uses the same IDs."""
    return hash_text(repr([variable("GPUN_TRAINING_SEED"), variable("SLURM_CLUSTER_NAME"), origin()]))


def origin() -> str:
    """Returns the ID of the job that began the saves. With `--resume`, that is an earlier one."""
    return variable("GPUN_TRAINING_JOB") or variable("SLURM_JOB_ID")


def attempt() -> str:
    """Returns a name that no other start of the script has among those that share the saves. The first has none."""
    restarts = variable("SLURM_RESTART_COUNT")
    return f"{variable('SLURM_JOB_ID')}.{restarts}" if variable("GPUN_TRAINING_JOB") else restarts


def state_path() -> str:
    return _folders.choose(variable("GPUN_TRAINING_STATE"), variable("GPUN_TRAINING_DOOR"))


def state_folder() -> str:
    """Creates the state folder if necessary, and returns its path."""
    folder = state_path()
    os.makedirs(folder, mode=0o700, exist_ok=True)
    return folder


def count(name: str) -> int:
    """Returns how often this node's processes have asked for `name` before, in this attempt.

    The counters are in the state folder, because they must outlast a restore from memory. Each node has a file
    of its own, because appending is not atomic between the clients of a network file system.
    """
    line = f"{hash_text(name)}\n".encode()
    path = attempts_file(f"{attempt() or 0}-{variable('SLURM_NODEID') or 0}")
    with open(path, "a+b", buffering=0) as file:
        file.write(line)
        end = file.tell()
        return os.pread(file.fileno(), end - len(line), 0).count(line)


def remember(proposals: Mapping[str, str]) -> dict[str, str]:
    """Returns for each name the first line that this task has proposed for it, in any attempt."""
    path = attempts_file(f"notes-{variable('SLURM_NODEID') or 0}")
    return _remember(proposals, variable("SLURM_PROCID"), path, glob.escape(path))


def remember_in_job(proposals: Mapping[str, str]) -> dict[str, str]:
    """Is like `remember` for all tasks together. Nodes that propose at the same time must propose the same."""
    stem = attempts_file("shared-")
    return _remember(proposals, "", f"{stem}{variable('SLURM_NODEID') or 0}", f"{glob.escape(stem)}*")


def _remember(proposals: Mapping[str, str], scope: str, own_path: str, all_paths: str) -> dict[str, str]:
    codes = {name: hash_text(f"{scope} {name}") for name in proposals}
    notes = _read_notes(all_paths)
    new = "".join(f"{code} {proposals[name]}\n" for name, code in codes.items() if code not in notes)
    if new:
        with open(own_path, "ab", buffering=0) as file:
            file.write(new.encode())
        # Another process may have come first.
        notes = _read_notes(all_paths)
    return {name: notes.get(code, proposals[name]) for name, code in codes.items()}


def _read_notes(paths: str) -> dict[str, str]:
    notes: dict[str, str] = {}
    for path in sorted(glob.glob(paths)):
        with open(path, encoding="utf-8", errors="replace") as file:
            for line in file.read().split("\n")[:-1]:
                code, _, value = line.partition(" ")
                notes.setdefault(code, value)
    return notes


def settle(name: str, proposal: str) -> str:
    """Returns the first word that a process on any node has proposed for `name`, in this attempt."""
    folder = attempts_file(f"{attempt() or 0}-{hash_text(name)}")
    own = f"{folder}-{os.urandom(8).hex()}.part"
    os.mkdir(own)
    os.close(os.open(os.path.join(own, proposal), os.O_CREAT | os.O_WRONLY, 0o600))
    try:
        # A rename onto a folder that is not empty fails, also between the clients of a network file system.
        os.rename(own, folder)
    except OSError:
        os.remove(os.path.join(own, proposal))
        os.rmdir(own)
    return os.listdir(folder)[0]


def is_first_in_attempt(name: str) -> bool:
    """Returns true to only one of this attempt's processes that ask for `name`."""
    own = os.urandom(8).hex()
    return settle(name, own) == own


def is_first_in_job(name: str) -> bool:
    try:
        os.mkdir(attempts_file(name))
    except FileExistsError:
        return False
    return True


def script(name: str = "script") -> str:
    """Returns the lines of the job's script that are no comments, or an empty string."""
    return _commands(os.path.join(os.path.dirname(variable("GPUN_TRAINING_DOOR")), name))


def scripts() -> str:
    """Is like `script`, and adds the shell scripts that it names, and those that these name."""
    texts = [script()]
    seen: set[str] = set()
    for text in texts:
        for name in _SCRIPT_NAME.findall(text):
            for folder in (variable("SLURM_SUBMIT_DIR"), ""):
                path = os.path.abspath(os.path.join(folder, os.path.expandvars(name)))
                if path not in seen and len(seen) < _SCRIPTS_MAX and os.path.isfile(path):
                    seen.add(path)
                    texts.append(_commands(path))
    return "\n".join(texts)


def _commands(path: str) -> str:
    with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
        lines = file.read(_SCRIPT_LETTERS_MAX).split("\n")
        return "\n".join(line for line in lines if not line.lstrip().startswith("#"))
    return ""


def has_former_rules() -> bool:
    """Returns whether an earlier release has begun the job, which then keeps that release's names and seeds."""
    return not os.path.exists(attempts_file(_RULES_MARK))


def is_restarted() -> bool:
    return attempt() not in ("", "0")


def attempt_start() -> int:
    """Returns when this attempt began, in seconds since 1970, or the present time if that is not known."""
    start = int(time.time())
    with contextlib.suppress(ValueError):
        start = min(start, int(variable("SLURM_JOB_START_TIME")))
    return start


def first_start() -> int:
    """Returns when the first attempt that used the package began, in seconds since 1970."""
    path = attempts_file("start")
    if not os.path.exists(path) or os.path.getsize(path) == 0:
        with open(path, "a", encoding="ascii") as file:
            file.write(f"{attempt_start()}\n")
    with open(path, encoding="ascii") as file:
        return int(file.readline())


def attempts_file(name: str) -> str:
    """Returns the path of a small file that all attempts of the job share."""
    folder = os.path.join(state_folder(), _ATTEMPTS)
    os.makedirs(folder, exist_ok=True)
    stem = os.path.join(folder, f"{key()}-")
    if not os.path.exists(stem + _RULES_MARK) and not glob.glob(f"{glob.escape(stem)}*"):
        os.close(os.open(stem + _RULES_MARK, os.O_CREAT | os.O_WRONLY, 0o600))
    return stem + name
