"""Saves the files in which a training keeps its best and its latest model, as a part of its state.

The saved best score is true only of these contents. A later fit of the script may have written to the same names, and a
run that crashed may have gone further than its save.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from . import _job, _logs
from ._files import Copy
from ._fit import Fit
from ._messages import TrainingError, say

_MODELS_MAX = 4


def capture(paths: Iterable[str]) -> dict[str, Copy]:
    """Returns files for a save."""
    return {_name(path): Copy(Path(path)) for path in paths if os.path.isfile(path)}


def restore(fit: Fit, paths: Iterable[str], *, may_be_shared: bool = False) -> list[str]:
    """Gives the saved files their contents, under the names that this attempt uses. Returns those names.

    With `may_be_shared`, contents that this attempt has not written are kept beside the file.
    """
    assert fit.checkpoint is not None
    present = {earlier: fit.renamed(earlier) for earlier in paths}
    for earlier, path in present.items():
        saved = fit.checkpoint.paths.get(_name(earlier))
        real = Path(path).resolve()
        if saved is not None and not (real.is_file() and filecmp.cmp(saved, real, shallow=False)):
            if not real.parent.is_dir() and os.path.relpath(real).startswith(os.pardir):
                raise TrainingError(f"it has written {path}, whose folder is gone")
            if may_be_shared and real.is_file() and real.stat().st_mtime < _job.attempt_start():
                say(_logs.put_aside(real, path, f"{path}.before-resume"))
            real.parent.mkdir(parents=True, exist_ok=True)
            # The best and the latest model may be links to one file. Any other file may be open as a log.
            if real.is_file() and real.stat().st_nlink > 1:
                real.unlink()
            shutil.copyfile(saved, real)
    return list(present.values())


def with_written(paths: list[str], path: object, epoch: int, count_max: int = _MODELS_MAX) -> list[str]:
    """Adds a file that the program has written in `epoch` to the latest such files."""
    if not isinstance(path, (str, os.PathLike)):
        return paths
    path = os.fspath(path)
    # No other epoch replaces a file that is named after its own.
    if not {epoch, epoch + 1}.isdisjoint(map(int, re.findall(r"\d+", Path(path).stem))):
        return paths
    return [*(each for each in paths if each != path and os.path.exists(each)), path][-count_max:]


def _name(path: str) -> str:
    return f"model-file-{_job.hash_text(path)}"
