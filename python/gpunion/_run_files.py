"""Gives a run that is named by the time or the host the files that it wrote under its earlier name.

The program would otherwise look for its best model in a folder that only an earlier attempt has filled.
"""

from __future__ import annotations

import glob
import itertools
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from . import _job
from ._messages import say

# A program may put a name below folders of its own, as in `runs/NAME`.
_PARENTS = ("", "*/", "*/*/")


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
