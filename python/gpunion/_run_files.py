"""Gives a run that is named by the time or the host the files that it wrote under its earlier name.

The program would otherwise look for its best model in a folder that only an earlier attempt has filled.
"""

from __future__ import annotations

import argparse
import glob
import itertools
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePath

from . import _job, _stack
from ._messages import say

# A program may put a name below folders of its own, as in `runs/NAME`.
_PARENTS = ("", "*/", "*/*/")
_PATH_LETTERS_MAX = 1024


def names_in_variables() -> dict[str, str]:
    """Returns the existing paths that the program's variables hold, which it may have made from the time or at random."""
    names = {}
    for (scope, name), value in _stack.Stack().values.items():
        for field, each in vars(value).items() if type(value) is argparse.Namespace else [("", value)]:
            path = os.fspath(each) if isinstance(each, (str, PurePath)) else ""
            if len(path) < _PATH_LETTERS_MAX and (os.path.exists(path) or os.path.isdir(os.path.dirname(path))):
                names[f"variable {scope} {name} {field}"] = path
    return names


def renamed(earlier_names: Mapping[str, str], names: Mapping[str, str], path: str) -> str:
    """Returns the path that this attempt uses in place of an earlier one's."""
    real = Path(path).resolve()
    keys = sorted(earlier_names.keys() & names.keys())
    places = {Path(earlier_names[key]).resolve(): names[key] for key in keys if earlier_names[key] != names[key]}
    for place in (real, *real.parents):
        if place in places:
            return os.path.realpath(Path(places[place], real.relative_to(place)))
    return path


def bring(earlier_names: Mapping[str, str], names: Mapping[str, str]) -> None:
    """Copies the files that are newer than the job and that the present names lack. Nothing is replaced or removed."""
    start = _job.first_start()
    for key in sorted(earlier_names.keys() & names.keys()):
        earlier, present = os.path.normpath(earlier_names[key]), os.path.normpath(names[key])
        for top in _paths_named(earlier) if earlier != present else ():
            files = [path for path in (top, *top.rglob("*")) if path.is_file() and path.stat().st_mtime >= start]
            if sum(_copy(path, Path(str(path).replace(earlier, present))) for path in files):
                say(f"the run has a new name, so {str(top).replace(earlier, present)} gets the files of {top}")


def _paths_named(name: str) -> Iterator[Path]:
    parents = _PARENTS[:1] if os.path.lexists(name) or os.path.isabs(name) else _PARENTS
    for parent, ending in itertools.product(parents, ("", "[._-]*")):
        yield from map(Path, glob.glob(parent + glob.escape(name) + ending))


def _copy(source: Path, target: Path) -> bool:
    if os.path.lexists(target):
        return False
    target.parent.mkdir(parents=True, exist_ok=True)
    # Through a link, this job could overwrite the file of another job that has the earlier name too.
    unfinished = target.with_name(f"{target.name}.part")
    shutil.copy2(source, unfinished)
    unfinished.rename(target)
    return True
