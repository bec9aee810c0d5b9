"""Decides whether the package attaches to a version of a framework whose private names it uses."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple


class Verdict(NamedTuple):
    attach: bool
    # Why the package does not attach, or that the version is untested. It is empty for a tested version.
    remark: str


def missing_names(owner: object, names: Sequence[str]) -> list[str]:
    return [name for name in names if not hasattr(owner, name)]


def missing_variables(function: Any, names: Sequence[str]) -> list[str]:
    """A variable that an inner function or a comprehension uses is not among `co_varnames`."""
    return [name for name in names if name not in (*function.__code__.co_varnames, *function.__code__.co_cellvars)]


def judge(framework: str, version: str, tested: Sequence[str], missing: Sequence[str] = ()) -> Verdict:
    """`tested` has each "MAJOR.MINOR" with which the cases have run.

    Having the names is not enough for an older version: transformers 4.46 has them, and resumes with other weights.
    """
    found = _major_and_minor(version)
    known = [_major_and_minor(each) for each in tested]
    listed = ", ".join(tested)
    if not any(found[0] == major and found[1] >= minor for major, minor in known):
        return Verdict(False, f"{framework} {version} is not supported (tested: {listed})")
    if missing:
        return Verdict(False, f"{framework} {version} lacks {', '.join(missing)} (tested: {listed})")
    return Verdict(True, "" if found in known else f"{framework} {version} is untested (tested: {listed})")


def _major_and_minor(version: str) -> tuple[int, int]:
    match = re.match(r"(\d+)\.(\d+)", version)
    return (int(match[1]), int(match[2])) if match else (-1, -1)
