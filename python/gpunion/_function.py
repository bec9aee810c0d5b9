"""Finds what the function of a map depends on: its code, the variables that it reaches, and their models' weights.

A journal is replayed only if all of that is as it was. And it is kept only while none of it changes, because a replay
would not repeat the change.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import io
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Callable

from . import _digest, _generators, _job, _marks, _stack, _tensors
from ._marks import Marker
from ._messages import TrainingError
from ._tensors import is_torch

_SETTINGS_NAMES = ("Config", "Params", "Arguments")
_REMEDY = "let the function return its results, and use them in the loop"


class Function:
    def __init__(self, function: Callable[..., Any]) -> None:
        """Raises `TrainingError` if a replay could not stand for a call."""
        self._finder = _Finder()
        self._code: list[object] = []
        # Each variable by its name in messages, with a way to read its present value.
        self._variables: list[tuple[str, Callable[[], Any]]] = []
        self._marks: list[object] = []
        self._add_variable("its function", lambda: function)
        # The list grows meanwhile.
        for found in self._finder.functions:
            self._add_function(found)
        self.generators = self._finder.generators
        self._parameters = [
            each for model in self._finder.models for each in model.parameters() if not each.is_inference()
        ]
        self._watcher = _Watcher()
        self._first_marks = self._watched_marks()

    def describe(self) -> dict[str, object]:
        marks: dict[str, list[object]] = {}
        for (name, _), mark in zip(self._variables, self._marks):
            marks.setdefault(name, []).append(mark)
        weights = [_tensors.fingerprint([*model.parameters(), *model.buffers()]) for model in self._finder.models]
        return {**marks, "its function's code": _job.hash_text(repr(self._code)), "a model's weights": weights}

    def check_unchanged(self) -> None:
        names = [*(name for name, _ in self._variables), "a model's weights"]
        for name, first, present in zip(names, self._first_marks, self._watched_marks()):
            if first != present:
                raise TrainingError(f"{name} changes while the map runs, which a replay would miss; {_REMEDY}")

    def _watched_marks(self) -> list[object]:
        writes = sum(each._version for each in self._parameters)
        return [*(self._watcher.mark(read()) for _, read in self._variables), writes]

    def _add_variable(self, name: str, read: Callable[[], Any]) -> None:
        value = read()
        self._variables.append((name, read))
        # A digest leaves out the dates and host names in a text.
        self._marks.append(_digest.digest(value) if isinstance(value, str) else self._finder.mark(value))
        if self._finder.has_stream:
            raise TrainingError(f"its function uses an open file or an iterator in {name}; {_REMEDY}")

    def _add_function(self, function: FunctionType) -> None:
        codes = list(_with_inner(function.__code__))
        self._code += [(code.co_code, code.co_names, _constants(code)) for code in codes]
        self._add_variable(
            f"a default of {function.__name__}", lambda: (function.__defaults__, function.__kwdefaults__)
        )
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
            self._add_variable(f"the variable {name}", functools.partial(_contents, cell))
        instructions = [each for code in codes for each in dis.get_instructions(code)]
        names = sorted({each.argval for each in instructions if each.opname.endswith(("_GLOBAL", "_NAME"))})
        self._add_globals(function.__globals__, names)
        attributes = sorted({name for code in codes for name in code.co_names})
        for module in map(function.__globals__.get, names):
            if isinstance(module, ModuleType) and _stack.is_of_program(getattr(module, "__file__", None) or __file__):
                self._add_globals(vars(module), attributes)

    def _add_globals(self, namespace: dict[str, Any], names: list[str]) -> None:
        for name in names:
            if not name.startswith("__"):
                self._add_variable(f"the variable {name}", functools.partial(namespace.get, name))


class _Walker(Marker):
    def __init__(self) -> None:
        super().__init__(())

    def mark(self, value: Any) -> int | None:
        """Raises if it cannot tell, because the map must not be replayed then."""
        return self._walk(value)

    def _parts(self, value: Any) -> list[Any]:
        if is_torch(value, "Module"):
            return [*_public_attributes(value), *value.children(), *_hooks_of(value)]
        # What a function holds are variables of their own.
        return [value.__qualname__] if isinstance(value, FunctionType) else super()._parts(value)


class _Finder(_Walker):
    """Marks what is the same in each attempt, and collects the functions, models and generators on its way."""

    def __init__(self) -> None:
        super().__init__()
        self.functions: list[FunctionType] = []
        self.models: list[Any] = []
        self.generators: list[Any] = []
        self.has_stream = False
        self._found: dict[int, object] = {}

    def is_saved(self, value: Any) -> bool:
        """Returns whether a mark leaves the value out."""
        if id(value) not in self._found:
            self._found[id(value)] = value
            self._collect(value)
        return _has_no_mark(value)

    def _collect(self, value: Any) -> None:
        if isinstance(value, FunctionType):
            if _stack.is_of_program(value.__code__.co_filename):
                self.functions.append(value)
        elif _generators.is_generator(value):
            self.generators.append(value)
        elif is_torch(value, "Module"):
            self._collect_model(value)
        elif value is not sys.stdout and value is not sys.stderr:
            is_writer = isinstance(value, io.IOBase) or type(value).__name__.lower().endswith("writer")
            self.has_stream |= is_writer or (hasattr(type(value), "__next__") and not _marks.is_bystander(value))
        # The last is what a decorator such as `torch.no_grad()` has wrapped.
        for inner in (getattr(value, "__func__", None) if isinstance(value, MethodType) else None, _wrapped(value)):
            self.is_saved(inner)
        kind = value if isinstance(value, type) else type(value)
        for base in filter(_marks.is_of_program, kind.__mro__):
            for name, member in vars(base).items():
                if name != "__init__" and hasattr(type(member), "__get__"):
                    self.is_saved(getattr(member, "fget", None) or getattr(member, "__func__", member))

    def _collect_model(self, model: Any) -> None:
        self.models.append(model)
        for module in model.modules():
            self._found[id(module)] = module
            for code in (module.forward, type(module), *_hooks_of(module)):
                self.is_saved(code.func if isinstance(code, functools.partial) else code)

    def _parts(self, value: Any) -> list[Any]:
        if is_torch(value, "Module") or not _is_of_library(value):
            return super()._parts(value)
        # The other objects inside a library's, such as its connections, differ between attempts.
        inner = [each for each in _public_attributes(value) if not _is_of_library(each) or _is_model_or_settings(each)]
        return [type(value).__name__, *inner]


class _Watcher(_Walker):
    """Marks what the program itself keeps. A library's objects count calls and fill caches without an effect on it."""

    def is_saved(self, value: Any) -> bool:
        is_history = is_torch(value, "Optimizer") or type(value).__name__.endswith("Cache")
        is_foreign = _is_of_library(value) and not is_history
        return is_foreign or _has_no_mark(value)


def _has_no_mark(value: object) -> bool:
    """The journal restores a generator, and what an object in C holds cannot be seen."""
    kind: Any = type(value)
    return _generators.is_generator(value) or _marks.is_opaque(kind)


def _is_of_library(value: object) -> bool:
    kind: Any = type(value)
    is_data = _marks.is_container(value) or _marks.is_array(value) or kind.__module__.startswith("pandas.")
    return not (is_data or _marks.is_of_python(kind) or _marks.is_of_program(kind))


def _is_model_or_settings(value: object) -> bool:
    return is_torch(value, "Module") or type(value).__name__.endswith(_SETTINGS_NAMES)


def _public_attributes(value: object) -> list[Any]:
    return [item for name, item in _marks.attributes(value) if not name.startswith("_")]


def _hooks_of(module: Any) -> list[Any]:
    return [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]


def _wrapped(value: object) -> object:
    return getattr(value, "__wrapped__", None) if not _is_of_library(value) else None


def _contents(cell: Any) -> object:
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return None


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_inner(constant)


def _constants(code: CodeType) -> list[object]:
    """The order of a set's items differs between processes."""
    plain = [each for each in code.co_consts if not isinstance(each, CodeType)]
    return [sorted(map(repr, each)) if isinstance(each, frozenset) else each for each in plain]
