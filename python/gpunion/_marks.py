"""Checksums that tell whether a value of any kind has changed, in a time that does not depend on its size.

Large arrays and containers count by samples. What the run saves anyway, and what only shows or records a training,
counts as never changing.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import enum
import functools
import io
import itertools
import marshal
import math
import os
import re
import sys
import time
import weakref
import zlib
from array import array as PackedArray
from collections.abc import Collection, Iterable, Sequence
from types import BuiltinFunctionType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, Callable

from . import _digest, _generators, _job, _stack
from ._objects import flattened
from ._optimizers import saved_optimizers
from ._tensors import is_torch

ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes})

_CONTAINERS = (dict, list, tuple, set, frozenset, collections.deque)
_VISITS_MAX = 8192
_ITEMS_MAX = 1024
_ATOMS_MAX = 1 << 17
_ELEMENTS_MAX = 1 << 22
_LETTERS_MAX = 1 << 16
_DAY_S = 86400
# The modules and the ends of the names of classes that carry nothing from step to step that a result depends on.
_BYSTANDER_MODULES = tuple(
    f"{name}."
    for names in (
        "gpunion logging threading multiprocessing concurrent subprocess socket sqlite3 tempfile",
        "tqdm rich progressbar alive_progress loguru matplotlib h5py psutil requests",
        "tensorboard tensorboardX wandb mlflow comet_ml neptune clearml aim",
        "accelerate tokenizers datasets torch.utils torch.autograd torch.profiler torch.distributed torch.cuda.streams",
    )
    for name in names.split()
)
_BYSTANDER_NAMES = ("Logger", "Writer", "ProgressBar", "Timer", "TokenizerBase", "autocast", "device", "memmap")
# Libraries whose objects in C do not change, or only hold data or transform it.
_STEADY_LIBRARIES = re.compile(
    "torch|torchvision|numpy|scipy|pandas|pyarrow|polars|PIL|_?regex|sentencepiece|tiktoken|safetensors|pydantic_core"
)
_HEAP_TYPE = 1 << 9


class Marker:
    def __init__(self, objects: Sequence[Any]) -> None:
        """`objects` is what the run saves anyway."""
        self._known: dict[int, Callable[[], object]] = {}
        self.add(saved_objects(objects))
        self._storages = set(map(_storage, self.tensors())) - {0}
        self._start = _job.attempt_start()

    def add(self, saved: Iterable[object]) -> None:
        for each in saved:
            try:
                self._known[id(each)] = weakref.ref(each)
            except TypeError:
                self._known[id(each)] = itertools.repeat(each).__next__

    def tensors(self) -> list[Any]:
        return [each for each in (get() for get in self._known.values()) if is_plain_tensor(each)]

    def is_saved(self, value: Any) -> bool:
        """Returns whether the value is a saved object, a view of a saved tensor, or a wrapper of a saved module."""
        if self._is_known(value):
            return True
        if is_torch(value, "Module"):
            return set(map(self._is_known, value.parameters())) == {True}
        return is_torch(value, "Tensor") and _storage(value) in self._storages

    def is_time(self, value: object) -> bool:
        return type(value) is float and self._start - _DAY_S < value < time.time() + _DAY_S

    def mark(self, value: Any) -> int | None:
        """Returns a checksum that is equal for equal values, in any attempt, or `None` if there is no way to tell."""
        if type(value) in ATOMS:
            return _checksum(value, 0)
        try:
            return self._walk(value)
        except Exception:  # noqa: BLE001
            return 0

    def _is_known(self, value: object) -> bool:
        return id(value) in self._known and self._known[id(value)]() is value

    def _walk(self, root: Any) -> int | None:
        checksum = 0
        elements_left = _ELEMENTS_MAX
        # The values are kept, so that no later one gets the same id.
        seen: dict[int, Any] = {}
        waiting = collections.deque([root])
        for _ in range(_VISITS_MAX):
            if not waiting:
                break
            value = waiting.popleft()
            kind: Any = type(value)
            if kind in ATOMS:
                checksum = _checksum(None if self.is_time(value) else value, checksum)
            elif is_container(value) and len(value) > _ITEMS_MAX and elements_left > 0 and _has_only_atoms(value):
                elements_left -= len(value) * 8
                checksum = _checksum(_items(value, _ATOMS_MAX), checksum)
            elif id(value) not in seen and not self.is_saved(value):
                seen[id(value)] = value
                if is_bystander(value):
                    checksum = _checksum(_digest.length(value) if is_data_set(value) else None, checksum)
                elif is_array(value):
                    count = max(elements_left // 2, _ITEMS_MAX)
                    elements_left -= min(count, math.prod(value.shape))
                    checksum = zlib.crc32(_sample(value, count), checksum)
                elif hasattr(kind, "__next__") or is_opaque(kind):
                    return None
                else:
                    with contextlib.suppress(Exception):
                        waiting.extend(self._parts(value))
        return checksum

    def _parts(self, value: Any) -> list[Any]:
        if is_container(value):
            return _items(value, _ITEMS_MAX)
        if _generators.is_generator(value):
            return [_generators.get_state(value)]
        if isinstance(value, (os.PathLike, enum.Enum, range)) or type(value).__module__ == "datetime":
            return [repr(value)]
        if isinstance(value, (bytearray, PackedArray)):
            return [len(value), bytes(value[:: len(value) // _LETTERS_MAX + 1])]
        if isinstance(value, type):
            return _class_attributes(value)
        if isinstance(value, ModuleType):
            return []
        if isinstance(value, FunctionType):
            is_own = _stack.is_of_program(value.__code__.co_filename) and not self._is_known(value.__code__)
            return [value.__name__, *(cell.cell_contents for cell in (is_own and value.__closure__) or ())]
        if isinstance(value, MethodType):
            return [value.__self__]
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if is_torch(value, "Module"):
            public = [item for name, item in vars(value).items() if name[0] != "_" and name != "training"]
            return [*value.parameters(False), *value.buffers(False), *value.children(), *public]
        if type(value).__module__.startswith("pandas."):
            # Reading a table rearranges its private parts.
            return [getattr(value, "shape", None)]
        items = [item for name, item in attributes(value) if "cache" not in name]
        return [type(value).__name__, *items, *_class_attributes(type(value))]


def saved_objects(objects: Sequence[Any]) -> list[Any]:
    """Returns the objects and those of their parts that are restored in place, in the same order in every attempt."""
    parts = [each for each in flattened(list(objects)) if _is_stateful(each)]
    modules = [module for each in parts if is_torch(each, "Module") for module in each.modules()]
    tensors = [tensor for each in modules for tensor in (*each.parameters(False), *each.buffers(False))]
    return [*objects, *parts, *modules, *tensors, *saved_optimizers(objects)]


def is_array(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    return is_torch(value, "Tensor") or (numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic)))


def is_container(value: object) -> bool:
    return issubclass(type(value), _CONTAINERS)


def is_bystander(value: object) -> bool:
    """Returns whether the value is a file, a progress bar, a logger, a loader or the like."""
    kind: Any = type(value)
    # The generator that is waiting for this call is the loop itself.
    return value.gi_running if type(value) is GeneratorType else _is_bystander_class(kind)


@functools.lru_cache(maxsize=1024)
def _is_bystander_class(kind: type) -> bool:
    if issubclass(kind, io.IOBase):
        return True
    is_trained = hasattr(kind, "load_state_dict") and (hasattr(kind, "step") or hasattr(kind, "parameters"))
    if is_trained or (hasattr(kind, "__next__") and kind.__module__ != "sqlite3"):
        return False
    return any(
        f"{base.__module__}.".startswith(_BYSTANDER_MODULES) or base.__name__.endswith(_BYSTANDER_NAMES)
        for base in kind.__mro__
    )


@functools.lru_cache(maxsize=1024)
def is_opaque(kind: type) -> bool:
    """Returns whether the class keeps its state in a C extension, where a change cannot be seen."""
    if any(_STEADY_LIBRARIES.fullmatch(_package_of(base)) for base in kind.__mro__):
        return False
    for base in kind.__mro__:
        is_native = not base.__flags__ & _HEAP_TYPE or isinstance(vars(base).get("__new__"), BuiltinFunctionType)
        if base is ctypes.CDLL or base.__name__ == "SwigPyObject" or (is_native and not is_of_python(base)):
            return True
    return False


def is_of_python(kind: type) -> bool:
    return _package_of(kind) in sys.builtin_module_names or _stack.is_of_python(_file_of(_package_of(kind)))


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


@functools.lru_cache(maxsize=1024)
def is_of_program(kind: type) -> bool:
    file = _file_of(kind.__module__)
    return kind.__module__ == "__main__" or (bool(file) and _stack.is_of_program(file))


def _file_of(module: str) -> str:
    return getattr(sys.modules.get(module), "__file__", None) or ""


def _class_attributes(kind: type) -> list[Any]:
    """Returns the values that the program's own classes among the bases hold, without their methods."""
    return [
        item
        for base in filter(is_of_program, kind.__mro__)
        for name, item in vars(base).items()
        if not (name.startswith(("__", "_abc_")) or "cache" in name or hasattr(type(item), "__get__"))
    ]


def is_data_set(value: object) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.utils.data.Dataset) and not _digest.is_stream(value)


def _is_stateful(value: object) -> bool:
    is_trained = is_torch(value, "Tensor") and getattr(value, "requires_grad", False)
    return is_trained or hasattr(value, "load_state_dict") or _generators.is_generator(value)


def _storage(tensor: Any) -> int:
    """Returns the address of a tensor's memory, or 0 if it has none of its own."""
    with contextlib.suppress(Exception):
        if is_plain_tensor(tensor):
            return int(tensor.data_ptr() - tensor.storage_offset() * tensor.element_size())
    return 0


def is_plain_tensor(value: Any) -> bool:
    torch = sys.modules.get("torch")
    if torch is None or type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return value.layout == torch.strided and value.device.type in ("cpu", "cuda") and not value.is_quantized


def _checksum(value: Any, earlier: int) -> int:
    if type(value) in (str, bytes) and len(value) > _LETTERS_MAX:
        value = (len(value), value[:: len(value) // _LETTERS_MAX])
    # Later versions of the format tell equal objects from identical ones.
    return zlib.crc32(marshal.dumps(value, 2), earlier)


def _items(container: Any, count: int) -> list[Any]:
    """Returns about `count` items, evenly spread, and the length. Of a dict it returns keys and values."""
    # The methods of a subclass may be slow, or change something.
    base: Any = next(each for each in _CONTAINERS if isinstance(container, each))
    length = base.__len__(container)
    step = length // count + 1
    if base in (list, tuple):
        return [length, *base.__getitem__(container, slice(None, None, -step))]
    views = [base.__iter__(container), dict.values(container) if base is dict else ()]
    return [length, *(item for view in views for item in list(itertools.islice(view, 0, None, step)))]


def _has_only_atoms(container: Collection[Any]) -> bool:
    return ATOMS.issuperset(map(type, _items(container, _ATOMS_MAX)))


def attributes(value: Any) -> list[tuple[str, Any]]:
    found = []
    with contextlib.suppress(AttributeError):
        found = list(object.__getattribute__(value, "__dict__").items())
    for base in type(value).__mro__:
        for name in vars(base).get("__slots__", ()):
            with contextlib.suppress(AttributeError):
                found.append((name, object.__getattribute__(value, name)))
    return found


def _sample(array: Any, count: int) -> bytes:
    """Returns the shape and up to `count` elements. It copies no others."""
    is_tensor = is_torch(array, "Tensor")
    if is_tensor and not is_plain_tensor(array):
        return f"{array._version}".encode()
    shape = tuple(array.shape)
    # PyTorch counts the writes to a tensor, but not those through `data`.
    writes = array._version if is_tensor and math.prod(shape) > count and not array.is_inference() else 0
    part = array.detach() if is_tensor else array
    while (size := math.prod(part.shape)) > count:
        longest = max(range(len(shape)), key=part.shape.__getitem__)
        part = part[(*[slice(None)] * longest, slice(None, None, size // count + 1))]
    if is_tensor:
        part = part.cpu().contiguous()
        data = ctypes.string_at(part.data_ptr(), size * part.element_size()) if size else b""
    else:
        data = part.tobytes()
    return f"{shape} {writes}".encode() + data
