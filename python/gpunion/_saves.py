"""Chooses among a fit's saves, adds to them, and removes those that are no longer needed."""

from __future__ import annotations

import functools
import time
from typing import Any

from . import _gpus, _identity, _job, _own_saves, _program, _room, _store
from ._checkpoint import Checkpoint
from ._messages import TrainingError, say_once
from ._new_save import Save
from ._ranks import Ranks, RanksError


class Saves:
    def __init__(self, ranks: Ranks, identity: _identity.Identity, epochs: list[int] | None) -> None:
        self._ranks = ranks
        self._identity = identity
        self._epochs = epochs
        self._is_after_own_save = _own_saves.loaded is not None
        self._store = _store.Store(identity.name)
        # The names of files and folders that may differ in the next attempt, each by what stays.
        self.run_names = dict(_program.run_names())
        # The number and the manifest of the newest save that is whole in the state folder.
        self._newest_number = 0
        self._newest: dict[str, Any] = {}
        # The save that is not committed yet, and the committed one whose files are still in a spool.
        self.open: Save | None = None
        self.spooled: Save | None = None

    def choose_checkpoint(self) -> tuple[Checkpoint | None, str]:
        """Returns the newest whole checkpoint, and why a newer one or that of a similar fit is not used."""
        rank, size = self._ranks.rank, self._ranks.size
        reason = ""
        for number in self._ranks.first(self._store.numbers):
            folder = self._store.committed(number)
            try:
                manifest = self._ranks.first(functools.partial(_store.read_manifest, folder))
                if manifest["fit"] != self._identity.name:
                    raise TrainingError(f"{folder} belongs to another training")
                if size not in manifest.get("rank counts", [size]):
                    raise TrainingError(f"{folder} needs another number of ranks")
                self._ranks.each(functools.partial(_store.verify, folder, manifest, rank, size))
            except RanksError:
                raise
            except TrainingError as error:
                reason = reason or str(error)
                continue
            self._newest = manifest
            self._newest_number = number
            return Checkpoint(folder, manifest, rank, size), reason
        others = self._store.other_manifests
        return None, reason or self._ranks.first(lambda: _identity.difference(self._identity, others()))

    def has_job_saved(self) -> bool:
        """Returns whether another fit of the job has a save."""
        job = self._identity.parts["the job"]
        return any(manifest["parts"].get("the job") == job for manifest in self._store.other_manifests())

    def newest_step(self) -> int | None:
        return self._newest.get("step")

    def forget_newest(self) -> None:
        self._newest_number = 0
        self._newest = {}

    def begin(self, step: int) -> Save:
        """Begins a save, in place of one that is still open."""
        if self.open is not None:
            self._ranks.each(self.close)
        # The save before the newest gives way now, so that there are never three.
        if self._ranks.rank == 0:
            self._store.keep_only([number for number in self._store.numbers() if number >= self._newest_number])
        self.open = Save(self._store, self._ranks, step, self._newest.get("files", {}))
        return self.open

    def commit(self, *, finished: bool) -> dict[str, object]:
        """Commits the open save, and returns what the fit's report says of it."""
        save = self.open
        assert save is not None
        counts = sorted({self._ranks.size, *(save.rank_counts if self._may_change_ranks() else ())})
        needs = _gpus.needs(self._newest.get("needs", {}))
        manifest = {
            **self._identity.for_manifest(),
            "attempt": _job.attempt(),
            "step": save.step,
            "finished": finished,
            "epochs": self._epochs,
            "after own save": self._is_after_own_save,
            "ranks": self._ranks.size,
            "rank counts": counts,
            "on gpu": _gpus.is_in_use(),
            "needs": needs,
            "run names": self.run_names,
        }
        save.commit(manifest)
        self.close()
        if self.spooled is not None:
            self.spooled.withdraw()
        self.spooled = save if save.is_spooled else None
        if self._ranks.rank == 0:
            room = _room.of_state_folder()
            is_alone = room is not None or (finished and not save.is_spooled)
            self._store.keep_only([save.number] if is_alone else [save.number, self._newest_number])
            if room is not None and not finished and 0 < room.size() < room.used_bytes() + _changing_bytes(manifest):
                say_once(f"the next save of the training will fail: {room.shortage()}")
        if not save.is_spooled:
            self._newest_number = save.number
            self._newest = manifest
        return {
            "saved_step": save.step,
            "bytes": sum(size for size, _ in manifest["files"].values()),
            "save_ms": round((time.monotonic() - save.started) * 1000),
            "rank_counts": counts,
            "spooled": save.is_spooled or None,
            "partial": save.is_partial or None,
            **needs,
        }

    def close(self) -> None:
        if self.open is not None:
            self.open.close()
            self.open = None

    def discard(self) -> None:
        """Removes what a failed save has written."""
        self.close()
        if self._ranks.rank == 0:
            self._store.remove_unfinished()

    def _may_change_ranks(self) -> bool:
        """Without a launcher, a program that gets more GPUs would still be one process."""
        has_launcher = self._ranks.size > 1 or _job.variable("RANK") or len(self._newest.get("rank counts", ())) > 1
        return bool(has_launcher) and self._identity.has_equal_ranks()


def _changing_bytes(manifest: dict[str, Any]) -> int:
    """Returns the size of a save without the frozen weights, which the next one shares."""
    return sum(size for name, (size, _) in manifest["files"].items() if not name.startswith(f"../{_store.FROZEN}/"))
