"""Saves the files in which a training keeps its best and its latest model, as a part of its state.

The saved best score is true only of these contents. A later fit of the script may have written to the same names, and a
run that crashed may have gone further than its save.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from . import _job
from ._checkpoint import Checkpoint
from ._files import Copy

_WRITTEN_MAX = 4


def capture(paths: Mapping[str, Path]) -> dict[str, Copy]:
    """Returns files for a save. `paths` are named by their purpose, because the next attempt may choose others."""
    return {_name(purpose): Copy(path) for purpose, path in paths.items() if path.is_file()}


def restore(checkpoint: Checkpoint, paths: Mapping[str, Path]) -> None:
    for purpose, named in paths.items():
        saved = checkpoint.paths.get(_name(purpose))
        path = named.resolve()
        if saved is not None and not (path.is_file() and filecmp.cmp(saved, path, shallow=False)):
            path.parent.mkdir(parents=True, exist_ok=True)
            # The best and the latest model may be links to one file.
            shutil.copyfile(saved, f"{path}.part")
            os.replace(f"{path}.part", path)


def with_written(paths: list[str], path: object, epoch: int) -> list[str]:
    """Adds a file that the program has written in `epoch` to the latest such files."""
    if not isinstance(path, (str, os.PathLike)):
        return paths
    path = os.fspath(path)
    # No other epoch replaces a file that is named after its own.
    if not {epoch, epoch + 1}.isdisjoint(map(int, re.findall(r"\d+", Path(path).stem))):
        return paths
    return [*(each for each in paths if each != path and os.path.exists(each)), path][-_WRITTEN_MAX:]


def _name(purpose: str) -> str:
    return f"model-file-{_job.hash_text(purpose)}"
