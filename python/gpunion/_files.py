"""Writes and reads Python values, through PyTorch if the program uses it."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import io
import pickle
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import _gpus
from ._tensors import is_dense, is_torch, view_key

_TORCH_MAGIC = b"PK"

# The device from which each mapped storage was saved, by the address of the storage.
_saved_devices: dict[int, str] = {}


@dataclasses.dataclass(frozen=True)
class Copy:
    """Stands for the bytes of a file."""

    path: Path


def dump(value: object, file: io.BufferedWriter) -> None:
    if isinstance(value, Copy):
        with value.path.open("rb") as source:
            shutil.copyfileobj(source, file)
        return
    torch = sys.modules.get("torch")
    if torch is None:
        pickle.dump(value, file, protocol=4)
        return
    try:
        with without_checksums():
            torch.save(value, file, pickle_protocol=4)
    except RuntimeError as error:
        # PyTorch hides the file's own error, such as a full disk, behind one about its position in the file.
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


def read(path: Path) -> Any:
    """Reads a value whose tensors are mapped from the file, and so take no memory.

    The program must get only copies of them, as from `unmapped`, because a later save removes the file. Nor may
    they be held when a loader forks its workers.
    """
    with path.open("rb") as file:
        if file.read(len(_TORCH_MAGIC)) != _TORCH_MAGIC:
            file.seek(0)
            return pickle.load(file)
    load = __import__("torch").load
    # PyTorch can map a file since version 2.1.
    options = {"mmap": True} if "mmap" in inspect.signature(load).parameters else {}
    try:
        return load(str(path), map_location=_note_device, weights_only=False, **options)
    except RuntimeError as error:
        # Some subclasses of tensors refuse a function as their location, and some file systems cannot map a file.
        if "map_location" not in str(error):
            return load(str(path), map_location=_note_device, weights_only=False)
    return load(str(path), map_location="cpu", weights_only=False, **options)


def unmapped(value: Any) -> Any:
    """Returns a copy of a value from `read`. Tensors that were saved from a GPU are on a GPU again."""
    buffer = io.BytesIO()
    tensors: dict[object, Any] = {}
    _TensorTaker(buffer, tensors).dump(value)
    buffer.seek(0)
    return _TensorGiver(buffer, {key: _unmapped_tensor(tensor) for key, tensor in tensors.items()}).load()


def tensors_in(value: Any) -> list[Any]:
    """Raises if the value cannot be written."""
    tensors: dict[object, Any] = {}
    _TensorTaker(io.BytesIO(), tensors).dump(value)
    return list(tensors.values())


class _TensorTaker(pickle.Pickler):
    def __init__(self, buffer: io.BytesIO, tensors: dict[object, Any]) -> None:
        super().__init__(buffer, protocol=4)
        self._tensors = tensors

    def persistent_id(self, item: Any) -> object:
        if not is_torch(item, "Tensor"):
            return None
        key = view_key(item) if is_dense(item) and item.numel() else id(item)
        self._tensors.setdefault(key, item)
        return key


class _TensorGiver(pickle.Unpickler):
    def __init__(self, buffer: io.BytesIO, tensors: dict[object, Any]) -> None:
        super().__init__(buffer)
        self._tensors = tensors

    def persistent_load(self, key: object) -> Any:
        return self._tensors[key]


def _unmapped_tensor(tensor: Any) -> Any:
    data = tensor._values() if tensor.is_sparse else tensor
    device = "cpu"
    # Not every layout has an address.
    with contextlib.suppress(RuntimeError):
        device = _saved_devices.get(data.data_ptr() - data.storage_offset() * data.element_size(), device)
    kind, _, saved = device.partition(":")
    index = _gpus.index_for(int(saved or 0)) if kind == "cuda" else None
    copy = tensor.detach().to(tensor.device if index is None else f"cuda:{index}", copy=True)
    if type(tensor) is sys.modules["torch"].nn.Parameter:
        return type(tensor)(copy, tensor.requires_grad)
    return copy.requires_grad_(tensor.requires_grad)


def _note_device(storage: Any, location: str) -> Any:
    _saved_devices[storage.data_ptr()] = location
    return storage


@contextlib.contextmanager
def without_checksums() -> Iterator[None]:
    """PyTorch's checksums take most of a save's time, and the manifest has its own. Version 2.6 added the option."""
    serialization = sys.modules.get("torch.serialization")
    with contextlib.ExitStack() as stack:
        if serialization is not None and hasattr(serialization, "set_crc32_options"):
            stack.callback(serialization.set_crc32_options, serialization.get_crc32_options())
            serialization.set_crc32_options(False)
        yield
