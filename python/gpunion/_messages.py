"""The package's lines on standard error, and the guard that keeps its failures from the program."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

OTHER_RESULT = "the result may differ from that of an undisturbed run"

_said: set[str] = set()


def say(text: str) -> None:
    """Writes one line. A standard error that is closed or full is no reason to end a training."""
    with contextlib.suppress(Exception):
        sys.stderr.write(f"gpunion: {text}\n")
        sys.stderr.flush()


def say_once(text: str) -> None:
    if text not in _said:
        _said.add(text)
        say(text)


def explain(error: BaseException) -> str:
    """Returns an error as one line."""
    text = " ".join(str(error).split())
    if isinstance(error, (OSError, TrainingError)) and text:
        return text
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class TrainingError(Exception):
    """A failure whose text is written for the user."""


@contextlib.contextmanager
def guard(action: str) -> Iterator[None]:
    """Turns an exception into the line "cannot ACTION: REASON"."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        say_once(f"cannot {action}: {explain(error)}")
