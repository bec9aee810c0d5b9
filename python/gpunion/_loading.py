"""Loads a fit's checkpoint on all ranks, and decides what follows from a failure.

If the checkpoint does not suit the program, the loading is undone and the training starts without it. If the machine is
at fault, or nothing can be undone, the program ends, because its next save would replace a good one.
"""

from __future__ import annotations

import os
import re
import shutil
from typing import Any, Callable

from . import _gpus, _job, _tensor_files
from ._checkpoint import Checkpoint
from ._fit import Fit
from ._messages import explain, guard
from ._new_save import LARGE_BYTES, Files

_LACK_OF_MEMORY = re.compile(r"MemoryError|out of memory|can(no|')t allocate memory", re.IGNORECASE)


class ResumeError(Exception):
    """The only error of the package that is meant to reach the program."""


class Loading:
    """All ranks call the same methods in the same order."""

    def __init__(self, fit: Fit) -> None:
        assert fit.checkpoint is not None
        self.checkpoint = fit.checkpoint
        # The state before the loading, once `keep_first_state` has written it.
        self._first_state: Checkpoint | None = None
        self._fit = fit
        self._files = Files(self.checkpoint.folder.with_name(f"undo-{fit.rank}.part"), fit.rank)
        fit.until_end.callback(self.close)
        if any(fit.gather(bool(self.checkpoint.manifest.get("on gpu")) and not _gpus.is_available())):
            raise self._refusal(f"it ran on a GPU, and PyTorch finds none that it can use on {os.uname().nodename}")

    def keep_first_state(self, capture: Callable[[], dict[str, Any]]) -> None:
        """Writes the files of the present state to disk, where they take none of the job's memory."""
        if self.checkpoint.is_resized:
            return
        with guard("keep a copy of the training's first state"):
            values = capture()
            is_large = sum(size for size, _ in self.checkpoint.manifest["files"].values()) >= LARGE_BYTES
            if is_large and self._files.spool_room is not None:
                self._files.spool_room.wait_until_measured()
            frozen = _tensor_files.of(values)
            paths = {name: self.checkpoint.paths[name] for name in frozen.keys() & self.checkpoint.paths}
            for name, value in {**values, **frozen}.items():
                if name not in paths:
                    self._files.write(name, value)
            manifest = {"step": 0, "finished": False, "files": [*paths.values(), *self._files.paths.values()]}
            self._first_state = Checkpoint(self._files.folder, manifest, self._fit.rank, self._fit.size)
        if not all(self._fit.gather(self._first_state is not None)):
            self.close()

    def attempt(self, action: Callable[[], object], *, only_reads: bool = False) -> bool:
        """Runs a part of the loading, and returns whether it succeeded on all ranks.

        If not, the fit has started over, and the caller must call `undo`.
        """
        failure = ""
        try:
            action()
        except Exception as error:  # noqa: BLE001
            failure = explain(error)
        failures = list(filter(None, self._fit.gather(failure) or [failure]))
        # PyTorch's own words would make Trainer try again with a smaller batch.
        if any(map(_LACK_OF_MEMORY.search, failures)):
            raise self._refusal("the job or its GPU has too little memory")
        if failures:
            self.give_up(f"cannot load its checkpoint: {failures[0]}", has_only_read=only_reads)
        return not failures

    def give_up(self, reason: str, *, has_only_read: bool = False) -> None:
        if not has_only_read and self._first_state is None:
            raise self._refusal(reason)
        self._fit.start_over(reason)

    def undo(self, load: Callable[[Checkpoint], object]) -> None:
        """Loads the first state, if one was kept, and ends the loading."""
        try:
            if self._first_state is not None:
                load(self._first_state)
        except Exception as error:
            raise self._refusal(f"its checkpoint is half loaded, which cannot be undone: {explain(error)}") from error
        self.close()

    def close(self) -> None:
        self._first_state = None
        self._files.empty_spool()
        shutil.rmtree(self._files.folder, ignore_errors=True)

    def _refusal(self, reason: str) -> ResumeError:
        self._fit.close()
        return ResumeError(
            f"the training cannot resume at step {self.checkpoint.step}: {reason}; its save is kept, so submit it with"
            f" other resources and --resume={_job.variable('SLURM_JOB_ID')}, or without that option to start at step 0"
        )
