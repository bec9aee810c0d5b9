"""Says, once in a job's attempt, that a PyTorch optimiser steps outside any training that the package follows."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from types import FrameType, ModuleType
from typing import Any

from . import _job, _script, _stack
from ._messages import guard, say

_LINE = (
    "this training is not attached, so only a checkpoint of memory or its own files can keep it; if the program has an"
    " option to resume, pass it whenever its checkpoint exists; to attach a loop of your own, import gpunion and use"
    " run = gpunion.resume(model, optimizer), run.range(epochs) and run.batches(loader)"
)
_TOPIC = "unattached"
# A CUDA graph needs a few steps before its capture, and a search for the learning rate commonly takes 100.
_WARM_UP_STEPS_MAX = 200

_hook: Any = None
# Whether the line has been said, or is not to be said.
_is_settled = False
# Has an entry for each fit that is running.
_trainings: list[None] = []
# The steps outside any fit since the last one began.
_steps_outside = 0


def attach(module: ModuleType) -> None:
    global _hook
    # PyTorch has this hook since version 2.0.
    register = getattr(module, "register_optimizer_step_pre_hook", None)
    if register is not None and _job.active():
        _hook = register(_note_step)


@contextlib.contextmanager
def training() -> Iterator[None]:
    """Marks the time in which the steps belong to a training that the package follows."""
    global _steps_outside
    _steps_outside = 0
    _trainings.append(None)
    try:
        yield
    finally:
        _trainings.pop()


def settle() -> bool:
    """Keeps all processes of this attempt from saying the line. Returns whether this process is the first to do so."""
    global _is_settled
    if _is_settled:
        return False
    _is_settled = True
    try:
        return _job.is_first_in_attempt(_TOPIC)
    except OSError:
        return _job.variable("RANK") in ("", "0")


def _advice() -> str:
    script = _script.script_in_loop(_stack.callers())
    if script is None:
        return _LINE
    name = os.path.basename(script)
    return f"this training is not attached; to keep its finished epochs, put `-m gpunion` before {name} in your command"


def _is_warming_up() -> bool:
    """Counts a step outside any fit, and returns whether the program may still begin one."""
    global _steps_outside
    _steps_outside += 1
    return _steps_outside <= _WARM_UP_STEPS_MAX and any(map(_uses_package, _stack.callers()))


def _uses_package(frame: FrameType) -> bool:
    """The code's names tell also of an import that is still to come."""
    package = sys.modules["gpunion"]
    is_imported = any(value is package or value is package.resume for value in list(frame.f_globals.values()))
    return is_imported or not {"gpunion", _script.FUNCTION}.isdisjoint(frame.f_code.co_names)


def _note_step(*_: object) -> None:
    # A compiled step would be compiled with this function in it.
    if getattr(sys.modules.get("torch.compiler"), "is_compiling", bool)():
        return
    if _trainings and not _is_settled:
        return
    with guard("watch the optimizer"):
        if not _is_settled and _is_warming_up():
            return
        if settle():
            say(_advice())
        # PyTorch is iterating over its hooks, and only the removal of the last one does not make that fail.
        if next(reversed(_hook.hooks_dict_ref()), None) == _hook.id:
            _hook.remove()
