"""Recognises a plain loop whose program has meanwhile loaded a checkpoint of its own.

Such a program begins at a later epoch when it starts again, and with other settings in its optimiser. It is still the
fit that an earlier attempt saved, so it takes over that identity.
"""

from __future__ import annotations

from typing import Any

from . import _job
from ._identity import Identity
from ._ranks import Ranks
from ._store import Store

EPOCHS = "the epochs"
OBJECTS = "the objects of gpunion.resume"


def agree(identity: Identity, epochs: range, ranks: Ranks) -> tuple[Identity, list[int]]:
    """Returns the fit's identity, and the start, stop and step of the range with which it first began."""
    name, parts, first_epochs = ranks.first(lambda: _find(identity, epochs))
    return Identity(name, parts), first_epochs


def _find(identity: Identity, epochs: range) -> list[Any]:
    store = Store(identity.name)
    manifests = [] if store.numbers() else store.other_manifests()
    earlier = {each["fit"]: each for each in manifests if _is_continued(each, identity, epochs)}
    stems = {name.rpartition("-")[0] for name in earlier}
    if len(stems) == 1:
        # Equal fits are told apart by their order, and one that has run in this attempt is not continued.
        stem = stems.pop()
        manifest = earlier.get(f"{stem}-{_job.count(stem)}")
        if manifest is not None:
            return [manifest["fit"], manifest["parts"], manifest["epochs"]]
    return [identity.name, identity.parts, [epochs.start, epochs.stop, epochs.step]]


def _is_continued(manifest: dict[str, Any], identity: Identity, epochs: range) -> bool:
    first = range(*manifest.get("epochs") or [0])
    is_rest = len(epochs) < len(first) and epochs.stop == first.stop and first[len(first) - len(epochs) :] == epochs
    passed_over = {EPOCHS: "", OBJECTS: ""}
    return is_rest and {**manifest["parts"], **passed_over} == {**identity.parts, **passed_over}
