"""Digests of settings, models and data that are the same in every attempt, also on another kind of machine."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import enum
import gc
import json
import math
import os
import select
import signal
import sys
import warnings
from collections.abc import Mapping, Sequence
from typing import Any, Callable, NamedTuple

from . import _generators, _job, _program, _weights
from ._tensors import is_dense, is_instance, is_torch

_SAMPLES = 8
_SAMPLING_LIMIT_S = 60.0
# A save must fit into the owner's grace.
_SAMPLING_LIMIT_IN_SAVE_S = 5.0
_DEPTH_MAX = 8
_ITEMS_MAX = 4096
_FLOATS_SHOWN = 16
_FIELDS_MAX = 16
# Computed data may differ by this part of its range, as between GPUs with TF32 or with 16 bits.
_TOLERANCE = 0.005
# Numbers in this range may come from `time.time()`.
_TIME_MIN = 1e9
_TIME_MAX = 1e10


@dataclasses.dataclass(frozen=True)
class Varying:
    """A property that may be another on the next machine. Saved trainings hold these, so the fields keep their names."""

    # The whole value. It is part of a fit's name.
    exact: object
    # The part that is the same on every machine.
    steady: object = None
    # Groups of computed values, which are compared with a tolerance.
    numbers: Sequence[Sequence[float]] = ()


class Fingerprint(NamedTuple):
    """Identifies a value across machines. In JSON it is a list of its fields."""

    # Leaves out what depends on the machine.
    digest: str
    # See `Varying.numbers`.
    numbers: Sequence[Sequence[float]]

    def matches(self, other: Fingerprint) -> bool:
        return self.digest == other.digest and all(map(_are_close, self.numbers, other.numbers))


def digest(value: object) -> str:
    """Returns a digest of a value. An object of an unknown class counts only by the name of that class."""
    return _job.hash_text(repr(_canonical(value, _DEPTH_MAX, _exact)))


def fingerprint(value: object) -> Fingerprint:
    numbers: list[Sequence[float]] = []

    def without_varying_parts(item: Any) -> Any:
        if not isinstance(item, Varying):
            return item
        numbers.extend(item.numbers)
        return item.steady

    return Fingerprint(_job.hash_text(repr(_canonical(value, _DEPTH_MAX, without_varying_parts))), numbers)


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    tolerance = _TOLERANCE * (max(first, default=0) - min(first, default=0))
    return len(first) == len(second) and all(abs(one - other) <= tolerance for one, other in zip(first, second))


def _exact(item: Any) -> Any:
    return item.exact if isinstance(item, Varying) else item


def shapes(model: Any) -> Varying:
    """Returns the names and shapes of a module's parameters. Their types are left out: they may depend on the GPU."""
    named = [(name, tuple(getattr(each, "ds_shape", each.shape))) for name, each in model.named_parameters()]
    return Varying(named, [(_weights.plain_name(name), shape) for name, shape in named])


def length(data: Any) -> int | None:
    try:
        return len(data)
    except Exception:  # noqa: BLE001
        return None


def is_stream(dataset: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(dataset, torch.utils.data.IterableDataset)


def data(dataset: Any, *, in_save: bool = False) -> list[object]:
    """Returns the length of a data set and a digest of eight samples. A stream is not read.

    With `in_save`, the digest is `None` if the samples take too long.
    """
    size = length(dataset)
    torch = sys.modules.get("torch")
    if not size or is_stream(dataset) or not hasattr(dataset, "__getitem__"):
        return [type(dataset).__name__, size]
    samples = _in_child(lambda: _sample(dataset, size), _SAMPLING_LIMIT_IN_SAVE_S if in_save else _SAMPLING_LIMIT_S)
    if samples is None and in_save:
        return [size, None]
    if not samples and torch is not None and torch.cuda.is_initialized():
        # A child cannot read samples that lie on a GPU.
        with _generators.preserved(), contextlib.suppress(Exception):
            samples = _sample(dataset, size)
    return [size, Varying(**json.loads(samples)) if samples else ""]


def _sample(dataset: Any, size: int) -> str:
    """Returns the fields of a `Varying` in JSON."""
    exact = []
    steady = []
    numbers: list[list[float]] = [[] for _ in range(_FIELDS_MAX)]
    for index in sorted({(size - 1) * number // (_SAMPLES - 1) for number in range(_SAMPLES)}):
        # Only what two readings agree on counts, which leaves out what other generators add.
        first = list(map(digest, _fields(dataset, index)))
        agreed = [(known, field) for known, field in zip(first, _fields(dataset, index)) if digest(field) == known]
        exact.append([known for known, _ in agreed])
        steady.append([_without_floats(field, group) for (_, field), group in zip(agreed, numbers)])
        steady.append(exact[-1][_FIELDS_MAX:])
    return json.dumps(dataclasses.asdict(Varying(digest(exact), digest(steady), numbers)))


def _fields(dataset: Any, index: int) -> Sequence[Any]:
    _generators.seed_cpu(index)
    sample = dataset[index]
    fields = list(sample.values()) if isinstance(sample, Mapping) else sample
    return fields if isinstance(fields, (list, tuple)) else [fields]


def _without_floats(field: Any, numbers: list[float]) -> str:
    """Returns a digest of all but a field's floating-point values, and adds some of those to `numbers`."""
    found: list[float] = []

    def take(item: Any) -> Any:
        if isinstance(item, float):
            found.append(item)
            return None
        if not (_is_array(item) and _is_floating(item)):
            return item
        found.extend(_thinned(item.reshape(-1), _ITEMS_MAX).tolist())
        return tuple(item.shape)

    canonical = _canonical(field, _DEPTH_MAX, take)
    finite = list(filter(math.isfinite, found))
    if finite:
        numbers += [*_thinned(finite, _FLOATS_SHOWN), sum(finite) / len(finite)]
    return _job.hash_text(repr(canonical))


def _in_child(action: Callable[[], str], limit_s: float) -> str | None:
    """Returns the result of `action` in a forked process, an empty string if it fails, or `None` if it takes too long.

    Reading a sample may advance the data set's own generator, or open a file that the loader's workers must not share.
    """
    reader, writer = os.pipe()
    with open(reader, "rb") as answer:
        with open(writer, "wb", buffering=0) as question, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            child = os.fork()
            if child == 0:
                try:
                    # Finalisers of the parent's garbage could remove its files, or abort on memory of a GPU.
                    gc.disable()
                    if "torch" in sys.modules:
                        sys.modules["torch"].set_num_threads(1)
                    question.write(f"{action()}\n".encode())
                finally:
                    os._exit(0)
        try:
            poll = select.poll()
            poll.register(answer, select.POLLIN)
            return answer.readline().decode() if poll.poll(limit_s * 1000) else None
        finally:
            with contextlib.suppress(OSError):
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)


def _canonical(value: Any, depth: int, convert: Callable[[Any], Any]) -> object:
    """Returns plain data whose `repr` is the same in every attempt. `convert` replaces each item first."""
    value = convert(value)
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, float) and _TIME_MIN < value < _TIME_MAX:
        return _program.steady(f"{value:.3f}")
    if value is None or isinstance(value, (bool, int, float, bytes, range)):
        return value
    if isinstance(value, (str, os.PathLike)):
        return _program.steady(str(value))
    if depth == 0:
        return type(value).__name__
    if isinstance(value, argparse.Namespace) or (dataclasses.is_dataclass(value) and hasattr(value, "__dict__")):
        value = vars(value)
    if isinstance(value, Mapping):
        return sorted(repr(_canonical(item, depth - 1, convert)) for item in value.items())
    if isinstance(value, (set, frozenset)):
        return sorted(repr(_canonical(item, depth - 1, convert)) for item in value)
    if isinstance(value, (list, tuple)):
        return len(value), [_canonical(item, depth - 1, convert) for item in _thinned(value, _ITEMS_MAX)]
    if _is_array(value):
        return _canonical_array(value)
    if is_torch(value, "Tensor"):
        return tuple(value.shape)
    if is_instance(value, "numpy", "ndarray"):
        return _canonical(value.tolist(), depth - 1, convert)
    return type(value).__name__


def _is_array(value: Any) -> bool:
    is_of_numpy = is_instance(value, "numpy", "ndarray") or is_instance(value, "numpy", "generic")
    return is_dense(value) or (is_of_numpy and value.dtype.kind != "O")


def _is_floating(array: Any) -> bool:
    return bool(array.is_floating_point() if is_dense(array) else array.dtype.kind == "f")


def _thinned(values: Any, count: int) -> Any:
    return values[:: len(values) // count + 1]


def _canonical_array(array: Any) -> object:
    values = _thinned(array.reshape(-1), _ITEMS_MAX).tolist()
    if not (_is_floating(array) and values):
        return tuple(array.shape), values
    # Processors differ in the last bits of computed values, so only a few values count, with three digits each.
    shown = [*_thinned(values, _FLOATS_SHOWN), sum(map(abs, values))]
    return tuple(array.shape), [f"{value:.3g}" for value in shown]
