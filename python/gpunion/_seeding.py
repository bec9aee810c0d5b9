"""Seeds `random`, `numpy.random` and `torch` when they are imported, alike in every attempt of the job.

Without this, an unseeded program would split its data differently after a restart. A seed that the program sets comes
later and wins. With `--checkpoint=best`, seeding waits for the import of a framework, and leaves out a
generator that has been seeded or used by then.
"""

from __future__ import annotations

import os
import sys
from types import ModuleType

from . import _hooks, _job, _program

# Children of `multiprocessing` start in no fixed order, so they derive their seeds from their parent's.
_PARENT_VARIABLE = "GPUN_TRAINING_PARENT"
# These are equal on all ranks of one launch, and tell it from another that runs at the same time.
_LAUNCH_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID")

_process_key = ""
# The process that `_process_key` belongs to. Forked children that import a library must not all get the same seed.
_keyed_pid = 0


def attach(module: ModuleType) -> None:
    global _process_key, _keyed_pid
    if not _job.active():
        return
    try:
        if _keyed_pid != os.getpid():
            _process_key = _new_process_key()
    except OSError:
        # The state folder cannot be written. A fit says so when it begins, and other programs need no message.
        return
    if not _process_key:
        # A child of `multiprocessing` imports `random` before it has its name.
        if module.__name__ == "random":
            _hooks.unseeded["random"] = _hooks.generator_state(module)
        return
    _keyed_pid = os.getpid()
    os.environ[_PARENT_VARIABLE] = _process_key
    while _hooks.unseeded:
        name, first_state = _hooks.unseeded.popitem()
        if _hooks.generator_state(sys.modules[name]) == first_state:
            _seed(sys.modules[name])
    _seed(module)


def _seed(module: ModuleType) -> None:
    seed = int(_job.hash_text(f"{_process_key} {module.__name__}")[:8], 16)
    if module.__name__ == "torch":
        module.manual_seed(seed)
    elif "random" in module.__name__:
        module.seed(seed)


def _new_process_key() -> str:
    """Returns what this process's seeds derive from, or an empty string if that is not known yet."""
    name = _program.process_name()
    if _process_key:
        program = f"{_process_key} {name}"
    elif _program.is_spawned():
        if name == "MainProcess":
            return ""
        program = f"{_job.key()} {_job.variable(_PARENT_VARIABLE)} {name}"
    else:
        return _former_key() if _job.has_former_rules() else _rank_key()
    return _numbered(program)


def _numbered(program: str) -> str:
    return _job.hash_text(f"{program} {_job.count(program)}")


def _spans_launchers() -> bool:
    """Returns whether several launchers share the ranks. Their rendezvous may deal these out anew in each attempt."""
    sizes = {_job.variable("WORLD_SIZE"), _job.variable("LOCAL_WORLD_SIZE")}
    return bool(_job.variable("RANK")) and len(sizes) == 2 and "" not in sizes


def _rank_key() -> str:
    """Returns a key that belongs to this rank, whichever task runs it and however many ranks there are."""
    own = _key_of_launch(_program.for_all_ranks(_program.describe()))
    # A command that no attempt has run takes the key of one that only evaluated, logged or saved at other intervals.
    similar = _key_of_launch(f"without reporting {_program.for_all_ranks(_program.without_reporting())}")
    proposal = _job.remember_in_job({similar: _first_key_of_launch(own) if _spans_launchers() else own})[similar]
    shared = _job.remember_in_job({own: proposal})[own]
    return _job.hash_text(f"{shared} {_job.variable('RANK') or _job.variable('LOCAL_RANK') or 0}")


def _key_of_launch(program: str) -> str:
    return _job.hash_text(f"{program} {_first_task_of_launch()} {_job.count(f'{program} {_program.slot()}')}")


def _first_task_of_launch() -> int:
    task = int(_job.variable("SLURM_PROCID") or 0)
    if not _spans_launchers():
        return task
    # Launchers may have different numbers of ranks, so their own count is better than the quotient.
    quotient = int(_job.variable("WORLD_SIZE")) // int(_job.variable("LOCAL_WORLD_SIZE"))
    return task - task % int(_job.variable("GROUP_WORLD_SIZE") or quotient or 1)


def _first_key_of_launch(own: str) -> str:
    """The tasks' commands and variables may differ, and the ranks cannot talk yet. So all adopt the first one's key."""
    script = next((word for word in _program.command() if not word.startswith("-")), "")
    launch = repr([script, *map(_job.variable, _LAUNCH_VARIABLES)])
    number = _job.count(f"{launch} {_job.variable('SLURM_PROCID')} {_job.variable('LOCAL_RANK')}")
    return _job.settle(f"{launch} {number}", own)


def _former_key() -> str:
    if not _spans_launchers():
        return _numbered(repr(sorted(_program.describe().items())))
    own = _numbered(repr(sorted(item for item in _program.describe().items() if item[0] != "$RANK")))
    shared = _job.remember({own: _first_key_of_launch(own)})[own]
    return _job.hash_text(f"{shared} {_job.variable('RANK')}")
