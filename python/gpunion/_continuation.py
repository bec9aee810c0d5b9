"""Recognises a fit that an earlier attempt has saved under another name, and gives it that name.

The name changes with what depends on the machine, and with the number of ranks. It also changes for a plain loop whose
program has loaded a checkpoint of its own: that begins at a later epoch, with other settings in its optimiser.
"""

from __future__ import annotations

from typing import Any

from . import _identity, _job, _own_saves
from ._identity import Identity
from ._ranks import Ranks
from ._store import Store

EPOCHS = "the epochs"
OBJECTS = "the objects of gpunion.resume"


def agree(identity: Identity, epochs: range | None, ranks: Ranks) -> tuple[Identity, list[int] | None]:
    """Returns the fit's identity, and the start, stop and step of the range with which a plain loop first began."""
    name, first_epochs = ranks.first(lambda: _find(identity, epochs))
    return identity._replace(name=name), first_epochs


def _find(identity: Identity, epochs: range | None) -> list[Any]:
    store = Store(identity.name)
    if store.numbers():
        _claim(identity.name)
    else:
        earlier = [each for each in store.other_manifests() if each["attempt"] != _job.attempt()]
        manifest = _moved(identity, earlier) or _continued(identity, earlier, epochs)
        if manifest is not None:
            return [manifest["fit"], manifest.get("epochs")]
    return [identity.name, None if epochs is None else [epochs.start, epochs.stop, epochs.step]]


def _moved(identity: Identity, manifests: list[dict[str, Any]]) -> dict[str, Any] | None:
    same = [each for each in manifests if not _identity.differences(identity, each)]
    return _first_unclaimed([each for each in same if _number(each["fit"]) == _number(identity.name)])


def _continued(identity: Identity, manifests: list[dict[str, Any]], epochs: range | None) -> dict[str, Any] | None:
    if epochs is None:
        return None
    same = [each for each in manifests if {EPOCHS, OBJECTS}.issuperset(_identity.differences(identity, each))]
    return _first_unclaimed([each for each in same if _continues(epochs, each)])


def _continues(epochs: range, manifest: dict[str, Any]) -> bool:
    """Either this attempt or the saved one may have begun from the program's own checkpoint."""
    first = range(*manifest.get("epochs") or [0])
    if (manifest.get("after own save") or _own_saves.loaded) and (first == epochs or _is_rest(first, epochs)):
        return True
    return _is_rest(epochs, first)


def _is_rest(epochs: range, first: range) -> bool:
    return len(epochs) < len(first) and epochs.stop == first.stop and first[len(first) - len(epochs) :] == epochs


def _first_unclaimed(manifests: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Equal fits are told apart by their order. Among unequal ones there is no telling which is meant."""
    if len({each["fit"].rpartition("-")[0] for each in manifests}) > 1:
        return None
    in_order = sorted(manifests, key=lambda each: _number(each["fit"]))
    return next((each for each in in_order if _claim(each["fit"])), None)


def _claim(name: str) -> bool:
    """Returns false if a fit of this name has begun in this attempt."""
    return _job.is_first_in_attempt(f"fit {name}")


def _number(name: str) -> int:
    return int(name.rpartition("-")[2])
