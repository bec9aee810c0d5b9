"""What `gpun try` compares: the state a few steps after a save, once undisturbed and once resumed; or a map's results.

A state counts by samples of its floating-point tensors. Each tensor's difference is measured against the change that
those steps have made to it, because a few steps on wrong data move no weight far.
"""

from __future__ import annotations

import contextlib
import json
import math
import numbers
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Dict, List

from . import _job
from ._checkpoint import State
from ._tensors import Holder, fingerprint, is_dense, is_instance
from ._weights import plain_name

EQUAL, CLOSE, DIFFERENT = VERDICTS = ("equal", "close", "different")
PENDING = "pending"
_STEPS_MAX = 5
_STEPS_MS = 5000
# An owner allows twice as long, and the rest is for the delivery of the save.
_LEAVING_MS_MAX = 30_000
_SAMPLES = 256
_CLOSE_SHARE_OF_CHANGE = 0.1
# Adam moves a weight without a true gradient, such as a bias before a normalisation, by its rounding errors alone.
_CLOSE_TENSORS = 0.75
_CLOSE_SHARE_OF_RESULT = 0.02
# A plain loop's ranks add a digest of the contents to the names of their files.
_DIGEST = re.compile(r"-[0-9a-f]{32}$")

Samples = Dict[str, List[float]]


def is_asked_for() -> bool:
    return bool(_job.variable("GPUN_TRAINING_REHEARSAL"))


def steps_after_save(step_ms: int, save_ms: int) -> int:
    """Returns how many steps to compare. It is 0 if they could make the job miss the end of its grace."""
    if 2 * step_ms + save_ms > _LEAVING_MS_MAX:
        return 0
    return max(1, min(_STEPS_MS // max(step_ms, 1), _STEPS_MAX))


def sample(state: State) -> Samples:
    """Plain numbers count only in a program without tensors, because frameworks keep times among them."""
    leaves = list(_leaves({_DIGEST.sub("", name): value for name, value in state.files.items()}, ""))
    tensors = {path: _numbers(leaf, _SAMPLES) for path, leaf in leaves if _is_float_array(leaf)}
    if tensors or "torch" in sys.modules:
        return tensors
    return {path: [float(leaf)] for path, leaf in leaves if _is_float(leaf)}


def write(path: Path, steps: tuple[int, int], at_save: Samples, undisturbed: Samples) -> None:
    """`steps` are those of the two samples. A tensor that the steps have made counts as changed from zero."""
    changes = {name: _distance(at_save.get(name, [0] * len(each)), each) for name, each in undisturbed.items()}
    path.write_text(json.dumps({"steps": steps, "samples": undisturbed, "changes": changes}), encoding="ascii")


def last_step(path: Path, saved_step: int) -> int | None:
    """Returns the step at which an earlier attempt has sampled its state, if it came from the save of that step."""
    if not is_asked_for() or not path.exists():
        return None
    first, last = json.loads(path.read_bytes())["steps"]
    return int(last) if first == saved_step else None


def of_states(path: Path, resumed: Samples) -> str | None:
    """Returns `None` if the states have no tensor in common."""
    written = json.loads(path.read_bytes())
    distances = {name: _distance(each, resumed[name]) for name, each in written["samples"].items() if name in resumed}
    if not any(distances.values()):
        return EQUAL if distances else None
    changes = written["changes"]
    moved = [name for name, distance in distances.items() if distance or changes[name]]
    close = [name for name in moved if distances[name] <= _CLOSE_SHARE_OF_CHANGE * changes[name] < math.inf]
    return CLOSE if len(close) >= _CLOSE_TENSORS * len(moved) else DIFFERENT


def of_results(undisturbed: object, resumed: object) -> str:
    first, second = dict(_leaves(undisturbed, "")), dict(_leaves(resumed, ""))
    if first.keys() != second.keys():
        return DIFFERENT
    floats: tuple[list[float], list[float]] = ([], [])
    for path, one in first.items():
        other = second[path]
        if _is_float_array(one) and _is_float_array(other):
            floats[0].extend(_numbers(one))
            floats[1].extend(_numbers(other))
        elif _is_float(one) and _is_float(other):
            floats[0].append(one)
            floats[1].append(other)
        elif not _is_equal(one, other):
            return DIFFERENT
    distance = _distance(*floats)
    if not distance:
        return EQUAL
    return CLOSE if distance <= _CLOSE_SHARE_OF_RESULT * math.hypot(*filter(math.isfinite, floats[0])) else DIFFERENT


def worst(verdicts: list[str | None]) -> str | None:
    return max(filter(None, verdicts), key=VERDICTS.index, default=None)


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Holder):
        value = vars(value)
    if isinstance(value, (Mapping, list, tuple)):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _leaves(item, f"{path}/{plain_name(str(key))}")
    else:
        yield path, value


def _is_equal(one: object, other: object) -> bool:
    """Equal sets may be pickled differently, and not all objects can say whether they are equal."""
    with contextlib.suppress(Exception):
        if (one == other) is True:
            return True
    return fingerprint(one) == fingerprint(other)


def _is_float(value: object) -> bool:
    return isinstance(value, numbers.Real) and not isinstance(value, numbers.Rational)


def _is_float_array(value: Any) -> bool:
    if is_dense(value):
        return bool(value.is_floating_point())
    return is_instance(value, "numpy", "ndarray") and "float" in value.dtype.name


def _numbers(array: Any, count: float = math.inf) -> list[float]:
    flat = array.reshape(-1)
    # An even stride would meet only a few columns of most matrices.
    return list(flat[:: int(len(flat) // count) | 1].tolist())


def _distance(first: list[float], second: list[float]) -> float:
    if len(first) != len(second):
        return math.inf
    differences = [one - other for one, other in zip(first, second) if repr(one) != repr(other)]
    return math.inf if any(map(math.isnan, differences)) else math.hypot(*differences)
