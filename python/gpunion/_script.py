"""Finds the loops over epochs in a script, and runs the script with those loops attached."""

from __future__ import annotations

import ast
import os
import re
import sys
import types
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from . import _job

_VARIABLE = re.compile(r"((i|cur|curr|current)_)?epoch(_?(i|id|idx|index|num|number))?", re.IGNORECASE)
_COUNT = re.compile(r"epochs\b|\b(n|num|max|total|end)_?epoch\b", re.IGNORECASE)
_BEST = re.compile(r"best|lowest|highest|(min|max)_?(val|acc|loss|score)", re.IGNORECASE)
_RANGES = ("range", "trange")
# The script's name for `_epochs`.
FUNCTION = "__gpunion_epochs__"
# The script's name for `_watched`, and the methods that it is given.
_WATCHER = "__gpunion_watched__"
_SAVING = {"save_state", "load_state"}
_PARSING = {"parse_args", "parse_known_args"}


def run(path: str) -> None:
    """Runs a script as `python PATH` does."""
    path = os.path.abspath(path)
    tree = ast.parse(Path(path).read_bytes(), path)
    if _job.active():
        _attach(tree, path)
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main).update({"__file__": path, FUNCTION: _epochs, _WATCHER: _watched})
    sys.path[0] = os.path.dirname(os.path.realpath(path))
    exec(compile(tree, path, "exec", dont_inherit=True), vars(main))  # noqa: S102


def _attach(tree: ast.AST, path: str) -> None:
    loops = list(_loops(tree))
    for loop, call in loops:
        call.func = ast.copy_location(ast.Name(FUNCTION, ast.Load()), call.func)
        # A finished loop is empty in a later attempt. That equals a `break` only if the same code follows both.
        may_break = not loop.orelse and not any(isinstance(each, ast.Return) for each in ast.walk(loop))
        call.keywords = [ast.keyword("ends_at_break", ast.Constant(may_break))]
    calls = [each for each in ast.walk(tree) if isinstance(each, ast.Call) and isinstance(each.func, ast.Attribute)]
    saves_itself = _SAVING.issubset(map(_callee, calls))
    assigned = [each for each in ast.walk(tree) if isinstance(getattr(each, "ctx", None), ast.Store)]
    keeps_best = ast.Constant(any(_BEST.search(_name(each)) for each in assigned))
    for call in calls:
        if saves_itself and _callee(call) in _SAVING | _PARSING:
            watched = ast.Call(ast.Name(_WATCHER, ast.Load()), [call.func, keeps_best], [])
            call.func = ast.copy_location(watched, call.func)
    ast.fix_missing_locations(tree)
    if not (loops or saves_itself) and _job.variable("RANK") in ("", "0"):
        from ._messages import say

        say(f"{path} has no loop like `for epoch in range(...)`, so it runs as without -m gpunion")


def _epochs(*arguments: int, ends_at_break: bool) -> Iterable[int]:
    from ._epochs import attached

    return attached(range(*arguments), ends_at_break)


def _watched(method: object, keeps_best: bool) -> object:
    from ._own_saves import watched

    return watched(method, keeps_best)


def script_in_loop(frames: Iterable[types.FrameType]) -> str | None:
    """Returns the main script's path if one of the frames is in a loop that `run` would attach."""
    main: Any = sys.modules["__main__"]
    path: str = getattr(main, "__file__", "")
    if not path.endswith(".py") or main.__spec__ is not None or hasattr(main, FUNCTION):
        return None
    lines = [frame.f_lineno for frame in frames if frame.f_globals is vars(main)]
    loops = [loop for loop, _ in _loops(ast.parse(Path(path).read_bytes()))]
    return path if any(loop.lineno <= line <= (loop.end_lineno or 0) for loop in loops for line in lines) else None


def _loops(tree: ast.AST) -> Iterator[tuple[ast.For, ast.Call]]:
    for loop in ast.walk(tree):
        if isinstance(loop, ast.For) and isinstance(loop.target, ast.Name):
            call = loop.iter
            if isinstance(call, ast.Call) and _callee(call) == "tqdm" and call.args:
                call = call.args[0]
            if isinstance(call, ast.Call) and _callee(call) in _RANGES and call.args:
                stop = call.args[:2][-1]
                if _VARIABLE.fullmatch(loop.target.id) or _is_count_of_epochs(stop):
                    yield loop, call


def _callee(call: ast.Call) -> str:
    return _name(call.func)


def _name(node: ast.AST) -> str:
    return str(getattr(node, "id", None) or getattr(node, "attr", ""))


def _is_count_of_epochs(stop: ast.expr) -> bool:
    """A product with the epochs is a number of steps."""
    return bool(_COUNT.search(ast.dump(stop))) and not any(isinstance(each, ast.Mult) for each in ast.walk(stop))
