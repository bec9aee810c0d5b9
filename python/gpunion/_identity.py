"""Decides which saved fit a fit is.

A fit's name is a digest of the job, the program, the calling code and what the framework describes, and then the number
of earlier fits with that digest in this attempt. An order number alone would be wrong as soon as a script skips what is
finished.
"""

from __future__ import annotations

import dis
import itertools
import linecache
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Any, Callable, NamedTuple

from . import _inputs, _job, _program
from ._digest import Fingerprint, digest, fingerprint
from ._ranks import Ranks

BATCH_SIZE = "the batch size"
TRAINER_SETTINGS = "the trainer's settings"
_RANKS = "the number of ranks"
# What follows from the number of ranks, or a program may compute from it. The batches of the save then count.
_OF_THE_SIZE = (
    _RANKS,
    BATCH_SIZE,
    TRAINER_SETTINGS,
    "the argument gradient_accumulation_steps",
    "the argument per_device_train_batch_size",
    *(f"${name}" for name in (*_program.TASK_VARIABLES, *_program.RANK_VARIABLES)),
)
_SEED = "the seed"
_CALLER = "the calling code"
_LIBRARY_FOLDERS = (os.path.dirname(os.__file__) + os.sep, os.path.dirname(__file__) + os.sep)
_NAMED_DIFFERENCES_MAX = 3


class Identity(NamedTuple):
    name: str
    # A digest of each property, by a name for messages.
    parts: dict[str, str]
    # For each property that the framework describes, the ranks' fingerprints, or a single one if all match.
    fingerprints: dict[str, list[Fingerprint]]
    # A digest of the tasks' command lines and settings files without what only evaluates, logs or saves.
    without_reporting: str = ""

    def for_manifest(self) -> dict[str, Any]:
        of_process = {"allocation": _allocation(), "without reporting": self.without_reporting}
        return {"fit": self.name, "parts": self.parts, "traits": self.fingerprints, **of_process}

    def has_equal_ranks(self) -> bool:
        """Returns false if the program itself has divided the data or the model among the ranks."""
        return all(len(of_ranks) == 1 for name, of_ranks in self.fingerprints.items() if name != _SEED)


class _RankDescription(NamedTuple):
    digests: dict[str, str]
    # Between ranks, each becomes a list of its fields.
    fingerprints: dict[str, Sequence[Any]]


def agree(kind: str, describe: Callable[[], Mapping[str, object]], ranks: Ranks) -> Identity:
    """Returns the same identity on all ranks, whichever task runs which rank.

    The data and the seed count for each rank, in the order of the ranks. The program counts as the set of the tasks'.
    """
    shares = [_RankDescription(*share) for share in ranks.each(lambda: _describe_share(describe))]
    programs = ranks.each(_describe_program)
    parts = {name: digest([share.digests.get(name) for share in shares]) for name in shares[0].digests}
    parts.update(programs[0] if ranks.size == 1 else _merge_programs(programs))
    parts[_RANKS] = str(ranks.size)
    stem = f"{kind}-{_job.hash_text(repr(sorted(parts.items())))}"
    # Each node counts for itself, so the same node must count, whichever ranks it has.
    counter = min(range(ranks.size), key=lambda rank: programs[rank]["$SLURM_NODEID"])
    number = ranks.each(lambda: _job.count(stem) if ranks.rank == counter else None)[counter]
    fingerprints = {name: _merge_fingerprints(name, shares) for name in shares[0].fingerprints}
    merged = _merge_programs(ranks.each(_program.without_reporting))
    without_reporting = _job.hash_text(repr(sorted(item for item in merged.items() if _holds_settings(item[0]))))
    return Identity(f"{stem}-{number}", parts, fingerprints, without_reporting)


def differences(identity: Identity, manifest: dict[str, Any]) -> list[str]:
    """Returns the properties in which a saved fit is another, apart from those that depend on the machine."""
    parts = manifest["parts"]
    names = {name for name in {*parts, *identity.parts} if parts.get(name) != identity.parts.get(name)}
    # With the same allocation, it is the script that has chosen another number of ranks, for another training.
    can_resize = int(identity.parts[_RANKS]) in manifest.get("rank counts", ())
    if _RANKS in names and can_resize and manifest["allocation"] != _allocation():
        names.difference_update(_OF_THE_SIZE)
    for name in names.intersection(identity.fingerprints, manifest.get("traits", ())):
        saved = [Fingerprint(*fields) for fields in manifest["traits"][name]]
        present = identity.fingerprints[name]
        if (len(saved) == len(present) or name == _SEED) and all(map(Fingerprint.matches, saved, present)):
            names.remove(name)
    # A finished fit has been evaluated with its own settings.
    if not manifest["finished"]:
        names -= {name for name in names if name.startswith(_program.ARGUMENT_PREFIXES) and _inputs.is_reporting(name)}
        if manifest.get("without reporting") == identity.without_reporting:
            names = {name for name in names if not _holds_settings(name)}
    return sorted(names)


def _holds_settings(name: str) -> bool:
    return name == _program.COMMAND_LINE or name.startswith(_program.FILE_PREFIX)


def _allocation() -> list[str]:
    return [_job.variable("SLURM_JOB_NUM_NODES"), _job.variable("SLURM_GPUS_ON_NODE")]


def _merge_fingerprints(name: str, shares: Sequence[_RankDescription]) -> list[Fingerprint]:
    of_ranks = [Fingerprint(*share.fingerprints.get(name, fingerprint(None))) for share in shares]
    return of_ranks[:1] if all(map(of_ranks[0].matches, of_ranks)) else of_ranks


def difference(identity: Identity, manifests: list[dict[str, Any]], what: str = "training") -> str:
    """Says how the most similar fit that an earlier attempt left unfinished differs. Returns "" if there is none."""
    candidates = []
    for manifest in manifests:
        if manifest["parts"].get("the job") != identity.parts["the job"]:
            continue
        if manifest["finished"] or manifest["attempt"] == _job.attempt():
            continue
        names = differences(identity, manifest)
        if _RANKS in names:
            names = [_RANKS]
        if any(name.startswith(_program.ARGUMENT_PREFIXES) for name in names):
            names = [name for name in names if name != _program.COMMAND_LINE]
        # The seed of an unseeded program follows from its other properties.
        candidates.append([name for name in names if name != _SEED] or names)
    closest = min((names for names in candidates if names), key=len, default=[])
    if not closest:
        return ""
    return f"the saved {what} differs in {', '.join(closest[:_NAMED_DIFFERENCES_MAX])}"


def _describe_program() -> dict[str, str]:
    return {**_program.describe(), _CALLER: digest(list(_calling_code()))}


def _merge_programs(programs: list[dict[str, str]]) -> dict[str, str]:
    """Only a task's first rank counts: it may have started the others, with variables that it made up."""
    tasks: dict[tuple[str, ...], dict[str, str]] = {}
    for program in programs:
        tasks.setdefault(tuple(program[f"${name}"] for name in _program.TASK_VARIABLES), program)
    names = {name for program in tasks.values() for name in program} - {f"${name}" for name in _program.RANK_VARIABLES}
    return {name: " ".join(sorted({program.get(name, "") for program in tasks.values()})) for name in names}


def _describe_share(describe: Callable[[], Mapping[str, object]]) -> _RankDescription:
    torch = sys.modules.get("torch")
    parts = {_SEED: torch.initial_seed() if torch is not None else None, **describe()}
    digests = {name: digest(value) for name, value in parts.items()}
    return _RankDescription(digests, {name: fingerprint(value) for name, value in parts.items()})


def _calling_code() -> Iterator[object]:
    """Yields the program's lines that led here, and the variables of the `for` loops around them.

    These tell the folds of a cross-validation or the points of a sweep apart, even if nothing else does. The text of a
    line is used and not its number, so that an edit elsewhere in the file does not lose the training.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(_LIBRARY_FOLDERS) and "-packages" + os.sep not in path:
            yield linecache.getline(path, frame.f_lineno).strip()
            for name in _loop_variables(frame):
                if not _program.is_place_name(name):
                    value = frame.f_locals.get(name)
                    # A digest leaves out the dates and host names in a text.
                    yield name, _job.hash_text(_program.steady_value(name, value)) if isinstance(value, str) else value
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return
        frame = frame.f_back


def _loop_variables(frame: FrameType) -> Iterator[str]:
    instructions = [each for each in dis.get_instructions(frame.f_code) if each.opname != "EXTENDED_ARG"]
    for index, loop in enumerate(instructions):
        if loop.opname == "FOR_ITER" and instructions[index + 1].offset <= frame.f_lasti < loop.argval:
            following = instructions[index + 1 :]
            for target in itertools.takewhile(lambda each: each.opname.startswith(("STORE_", "UNPACK_")), following):
                if target.opname == "STORE_FAST_LOAD_FAST":
                    yield target.argval[0]
                    break
                if target.opname == "STORE_FAST_STORE_FAST":
                    yield from target.argval
                elif target.opname.startswith("STORE_"):
                    yield target.argval
