"""Notes the files that a script writes during its loop over epochs."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

from . import _job, _model_files, _own_saves
from ._patches import replaced

_OTHERS_MAX = 32
_OTHER_BYTES_MAX = 4 << 20
# Python's audit events whose second argument is a file that gets the contents of the first.
_COPYING_EVENTS = ("os.rename", "os.link", "shutil.copyfile")

_watching: list[WrittenFiles] = []


class WrittenFiles:
    def __init__(self, epoch: Callable[[], int]) -> None:
        # The latest files that `torch.save` has written, or their copies, and the latest of all others.
        self.models: list[str] = []
        self.others: list[str] = []
        self._all_models: set[str] = set()
        self._epoch = epoch
        self._own_folders = (os.path.abspath(_job.state_path()), _job.variable("GPUN_TRAINING_DOOR"))

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        torch = sys.modules["torch"]
        save = torch.save

        @functools.wraps(save)
        def noting_save(obj: object, f: Any, *args: Any, **kwargs: Any) -> Any:
            with contextlib.suppress(Exception):
                self._note(f if isinstance(f, (str, os.PathLike)) else f.name, is_model=True)
            return save(obj, f, *args, **kwargs)

        _add_audit_hook()
        _watching.append(self)
        try:
            with replaced(torch, "save", noting_save):
                yield
        finally:
            _watching.clear()

    def small_others(self) -> list[str]:
        return [path for path in self.others if os.path.isfile(path) and os.path.getsize(path) <= _OTHER_BYTES_MAX]

    def note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open":
            self._note(arguments[1], is_model=os.path.abspath(arguments[0]) in self._all_models)
        elif arguments[2] & os.O_TRUNC:
            self._note(arguments[0], is_model=False)

    def _note(self, name: Any, *, is_model: bool) -> None:
        path = os.path.abspath(os.fsdecode(name))
        if path.startswith(self._own_folders) or _own_saves.is_saving:
            return
        if is_model:
            self._all_models.add(path)
            self.models = _model_files.with_written(self.models, path, self._epoch())
            return
        # Libraries keep their caches elsewhere, or in hidden folders, and the next machine lacks those.
        if not any(part[0] in "._" for part in Path(os.path.relpath(path)).parts):
            self.others = _model_files.with_written(self.others, path, self._epoch(), _OTHERS_MAX)


@functools.lru_cache(maxsize=None)
def _add_audit_hook() -> None:
    sys.addaudithook(_note_event)


def _note_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Python calls this for many events. An exception would reach the program."""
    if _watching and (event == "open" or event in _COPYING_EVENTS):
        with contextlib.suppress(Exception):
            _watching[0].note_event(event, arguments)
