"""Reads and assigns the variables of the program's running functions and of its modules."""

from __future__ import annotations

import ctypes
import dis
import functools
import glob
import inspect
import os
import sys
from collections.abc import Iterator
from types import FrameType, FunctionType, ModuleType
from typing import Any, Tuple

from . import _flow

# A name of the function or module that is the same in every attempt, and the variable's name.
Key = Tuple[str, str]

_PYTHON_FOLDERS = (os.path.dirname(os.__file__) + os.sep, "<frozen ")
_PACKAGE_FOLDER = os.path.dirname(__file__) + os.sep
# Before Python 3.13, `f_locals` is a copy of a function's variables, which the frame keeps.
_LOCALS_ARE_COPIED = sys.version_info < (3, 13)

# The second holds the settings of an object of diffusers, which adds its version there whenever it writes them.
_SKIPPED = ("__", "_internal_dict")

# The objects whose attributes count as variables, by the names of their scopes.
holders: dict[str, object] = {}


class Stack:
    """The variables at this moment. It keeps frames and values alive, so do not store it."""

    def __init__(self, *, leaves_loop: bool = False) -> None:
        self.values: dict[Key, Any] = {}
        self.needed: set[Key] = set()
        self._frames: dict[str, FrameType] = {}
        self._modules: dict[str, dict[str, Any]] = {}
        frames = _program_frames()
        for frame in reversed(frames):
            scope = self._add_frame(frame)
            names = _flow.of(frame.f_code).needed(frame.f_lasti, leaves_loop=leaves_loop)
            self.needed.update((scope, name) for name in names)
        for namespace in [*(frame.f_globals for frame in frames), *self._imported_namespaces(frames)]:
            self._add_module(_module_scope(namespace), namespace)
        for scope, holder in holders.items():
            self._add_module(scope, vars(holder))

    def assigned_in_loop(self) -> set[Key]:
        frames = self._frames.items()
        return {(scope, name) for scope, at in frames for name in _flow.of(at.f_code).assigned_in_loop(at.f_lasti)}

    def clocks(self) -> set[Key]:
        return {(scope, name) for scope, frame in self._frames.items() for name in _flow.of(frame.f_code).clocks}

    def inner_functions(self) -> list[object]:
        """Returns the code of the functions whose closures are variables of this stack."""
        return [each for frame in self._frames.values() for each in frame.f_code.co_consts if inspect.iscode(each)]

    def assign(self, key: Key, value: object) -> None:
        scope, name = key
        self.values[key] = value
        if scope in self._modules:
            self._modules[scope][name] = value
            return
        assign_local(self._frames[scope], name, value)

    def _add_frame(self, frame: FrameType) -> str:
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            scope = frame.f_code.co_name
            while scope in self._frames:
                scope += "'"
            self.values.update(((scope, name), value) for name, value in _read_locals(frame).items())
        else:
            scope = _module_scope(frame.f_globals)
        self._frames[scope] = frame
        return scope

    def _add_module(self, scope: str, namespace: dict[str, Any]) -> None:
        if scope not in self._modules:
            self._modules[scope] = namespace
            values = {(scope, name): value for name, value in list(namespace.items()) if not name.startswith(_SKIPPED)}
            self.values.update(values)
            if scope not in self._frames:
                self.needed.update(values)

    def _imported_namespaces(self, frames: list[FrameType]) -> Iterator[dict[str, Any]]:
        """Yields the program's own modules that the running ones have imported, or have imported a function from."""
        for running in {id(frame.f_globals): frame.f_globals for frame in frames}.values():
            for value in list(running.values()):
                if type(value) in (ModuleType, FunctionType):
                    namespace = vars(value) if type(value) is ModuleType else value.__globals__
                    if is_of_program(namespace.get("__file__") or _PACKAGE_FOLDER):
                        yield namespace


def assign_local(frame: FrameType, name: str, value: object) -> None:
    frame.f_locals[name] = value
    if _LOCALS_ARE_COPIED:
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    if _read_locals(frame).get(name) is not value:
        raise LookupError(f"{frame.f_code.co_name} has no variable {name}")


def is_of_program(path: str) -> bool:
    return not (path.startswith((*_PYTHON_FOLDERS, _PACKAGE_FOLDER)) or _is_installed(path))


def is_of_python(path: str) -> bool:
    return path.startswith(_PYTHON_FOLDERS) and not _is_installed(path)


def callers() -> Iterator[FrameType]:
    """Yields the running frames, from the innermost to that of the main module."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return
        frame = frame.f_back


def _is_installed(path: str) -> bool:
    is_library = "-packages" + os.sep in path or path.startswith(_library_folders(tuple(sys.path[1:])))
    return is_library and not path.startswith(_PACKAGE_FOLDER)


@functools.lru_cache(maxsize=4)
def _library_folders(search_path: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the folders into which packages were installed under any name, as by `pip install --target`."""
    folders = [folder for folder in search_path if os.path.isabs(folder)]
    return tuple(os.path.join(each, "") for each in folders if glob.glob(f"{glob.escape(each)}/*.dist-info"))


def is_leaving_loop() -> bool:
    """Returns whether the program is dropping a loop's iterator by `break` or `return`.

    A generator is closed in the same way by an exception, but the program is then at the instruction that has raised.
    """
    for frame in _program_frames():
        if not frame.f_code.co_flags & inspect.CO_GENERATOR:
            return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")
    return False


def _program_frames() -> list[FrameType]:
    """An installed package counts as the program if the loop is in it, but not if it only passes the items on."""
    frames = []
    loops_package = None
    for frame in callers():
        code = frame.f_code
        is_installed = _is_installed(code.co_filename)
        if is_installed or is_of_program(code.co_filename):
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            if loops_package is None and not (code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"):
                loops_package = package
            if not is_installed or package == loops_package:
                frames.append(frame)
    return frames


def _module_scope(namespace: dict[str, Any]) -> str:
    return f"{namespace.get('__name__')} {os.path.basename(namespace.get('__file__') or '')}"


def _read_locals(frame: FrameType) -> dict[str, Any]:
    kept = frame.f_locals
    values = dict(kept)
    # The frame's copy would keep this step's tensors in memory. It must stay if the program has it from `locals()`.
    if _LOCALS_ARE_COPIED and sys.getrefcount(kept) <= 3:
        kept.clear()
    return values
