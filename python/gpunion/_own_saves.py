"""The saves that a script under `python -m gpunion` makes itself, with Accelerate's `save_state`.

Each is noted once it is complete. A later attempt gives the newest to the script's option to resume if the package has
no save of the script's loop, or if the user has set that option. Our save is exact, while the option restores only what
the script's author has thought of.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple

from . import _job, _program, _store, _unattached
from ._messages import guard, say, say_once
from ._tensors import is_instance

_OPTIONS = ("resume_from_checkpoint", "resume")
_NOTES_MAX = 4


class Note(NamedTuple):
    # As the script has named it.
    path: str
    sizes: dict[str, int]
    # The number of finished epochs, or `None` if the script's loop was not attached.
    step: int | None
    # What the run depends on besides its command line.
    inputs: str

    def is_whole(self) -> bool:
        return self.sizes.items() <= _sizes(self.path).items()

    def is_newer_than(self, manifest: dict[str, Any]) -> bool:
        return not manifest["finished"] and (math.inf if self.step is None else self.step) >= manifest["step"]


class _Script:
    def __init__(self) -> None:
        # Only ranks of one launch share the notes, and a later attempt's launch in the same place.
        command = _program.describe()[_program.COMMAND_LINE]
        self._command = command
        self._name = f"own-saves-{command}-{_job.count(f'own saves {command} {_program.slot()}')}"
        self._path = Path(_job.attempts_file(self._name))
        self._notes = [Note(*each) for each in json.loads(self._path.read_bytes())] if self._path.exists() else []
        self._passed: Note | None = None
        # The one training to which the option can apply: its optimisers, and its loop if that is attached.
        self._optimizers: Sequence[object] | None = None
        self._loop: object = None
        self._has_several = False

    def parse(self, method: Callable[..., Any], keeps_best: bool, *arguments: Any, **options: Any) -> Any:
        parsed = method(*arguments, **options)
        with guard("pass the script's newest save to it"):
            actions = method.__self__._actions  # type: ignore[attr-defined]
            takes_path = [each for each in actions if each.nargs in (None, "?") and each.type in (None, str, Path)]
            if action := next((each for each in takes_path if each.dest in _OPTIONS and each.option_strings), None):
                self._pass(action, parsed[0] if isinstance(parsed, tuple) else parsed, keeps_best)
        return parsed

    def _pass(self, action: Any, namespace: argparse.Namespace, keeps_best: bool) -> None:
        whole = [str(index) for index, note in enumerate(self._notes) if note.inputs == _inputs() and note.is_whole()]
        # The ranks cannot talk yet, and must all resume from the same save.
        chosen = _job.settle(self._name, whole[-1] if whole else "none")
        if chosen == "none":
            return
        note = self._notes[int(chosen)]
        option = f"{action.option_strings[-1]} {note.path}"
        if not getattr(namespace, action.dest, None):
            manifests = _store.Store(self._name).other_manifests()
            if any(each["parts"].get(_program.COMMAND_LINE) == self._command for each in manifests):
                return
            if keeps_best:
                _say(f"the script does not get {option}, with which it might forget its best score")
                return
        setattr(namespace, action.dest, (action.type or str)(note.path))
        self._passed = note
        _unattached.settle()
        _say(f"the script gets {option}, its newest complete save; variables that it does not restore begin anew")

    def save(self, method: Any, *arguments: Any, **options: Any) -> Any:
        global is_saving
        accelerator = method.__self__
        if not accelerator.is_main_process:
            return method(*arguments, **options)
        named = arguments[0] if arguments else options.get("output_dir")
        with guard("note the script's save"):
            is_only = self._is_only_training(accelerator)
            # Files that are being replaced have their sizes before they have their contents.
            self._write([each for each in self._notes if is_only and not _is_same_path(each.path, named)])
        is_saving = True
        try:
            path = method(*arguments, **options)
        finally:
            is_saving = False
        with guard("note the script's save"):
            if not self._has_several:
                step = None if loop is None else loop.finished_epochs()
                note = Note(os.fspath(path), _sizes(path), step, _inputs())
                for name in note.sizes:
                    _store.sync(Path(path, name))
                self._write([*self._notes[1 - _NOTES_MAX :], note])
        return path

    def load(self, method: Any, *arguments: Any, **options: Any) -> Any:
        global loaded
        named = arguments[0] if arguments else options.get("input_dir")
        note = next((each for each in reversed(self._notes) if _is_same_path(each.path, named)), None)
        if note is not None and not self._is_only_training(method.__self__) and note is self._passed:
            self._write([])
            raise SystemExit(f"gpunion: the script loads {note.path} for a second training; run it without -m gpunion")
        loaded = note
        return method(*arguments, **options)

    def _is_only_training(self, accelerator: Any) -> bool:
        optimizers = list(accelerator._optimizers)
        if self._optimizers is None:
            self._optimizers = optimizers
        self._loop = self._loop or loop
        self._has_several |= optimizers != self._optimizers or loop not in (None, self._loop)
        if self._has_several:
            say_once("the script saves several trainings, so a later start does not get one of its saves")
        return not self._has_several

    def _write(self, notes: list[Note]) -> None:
        self._notes = notes
        own = self._path.with_suffix(f".{os.getpid()}.part")
        own.write_text(json.dumps(notes), encoding="ascii")
        _store.sync(own)
        own.replace(self._path)


# The attached loop over epochs, while it is saved.
loop: Any = None
# The save that the script has loaded, until a loop begins.
loaded: Note | None = None
# The files that are written meanwhile do not belong into a save of the loop.
is_saving = False


def watched(method: Any, keeps_best: bool) -> Any:
    """Returns what the script calls in place of a method that is named `parse_args`, `save_state` or the like."""
    owner = getattr(method, "__self__", None)
    with guard("follow the script's own saves"):
        if isinstance(owner, argparse.ArgumentParser):
            return functools.partial(_script().parse, method, keeps_best)
        if is_instance(owner, "accelerate", "Accelerator"):
            return functools.partial(_script().save if method.__name__ == "save_state" else _script().load, method)
    return method


@functools.lru_cache(maxsize=None)
def _script() -> _Script:
    return _Script()


def _say(text: str) -> None:
    if _job.variable("RANK") in ("", "0"):
        say(text)


def _inputs() -> str:
    """Scripts look for a save in this run's folder, so one that is named by the time or the host has none."""
    return _job.hash_text(repr([_program.for_all_ranks(_program.describe()), _program.run_names()]))


def _sizes(folder: str) -> dict[str, int]:
    return {str(path.relative_to(folder)): path.stat().st_size for path in Path(folder).rglob("*") if path.is_file()}


def _is_same_path(one: str, other: Any) -> bool:
    return other is not None and os.path.abspath(one) == os.path.abspath(other)
