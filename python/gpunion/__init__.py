"""Lets a training continue on other GPUs after gpunion has moved its job.

    run = gpunion.resume(model, optimizer)
    for epoch in run.range(10):
        for x, y in run.batches(loader):
            ...

Inference and evaluation keep their finished results:

    for prompt, answer in gpunion.map(generate, prompts, batch=8):
        ...

These lines save nothing outside a job with `--checkpoint=best` or `--checkpoint=training`.
"""

# Every Python process of a job imports this module, so it imports the rest of the package only when that is used.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any, TypeVar

    from ._plain import Run as Run

    T = TypeVar("T")

__version__ = "0.7.0"
# `from gpunion import *` must not replace the built-in `map`.
__all__ = ["Run", "resume"]


def resume(*objects: object) -> "Run":
    """Returns a run that saves `objects` when the node asks, and restores them in place when the job starts again.

    An object has `state_dict()` and `load_state_dict()`, or is a dict, a list, a tensor or a random number generator.
    """
    from ._plain import Run

    return Run(*objects)


def map(
    function: "Callable[[Any], Any]", items: "Iterable[T]", *, batch: "int | None" = None
) -> "Iterator[tuple[T, Any]]":
    """Yields each item with its result. When the job starts again, finished results are yielded without a call.

    With `batch`, the function gets a list of up to that many items, and returns as many results.
    """
    if batch is not None and (not isinstance(batch, int) or batch < 1):
        raise ValueError(f"batch must be a positive whole number, not {batch!r}")
    from ._map import pairs

    return pairs(function, items, batch)


def __getattr__(name: str) -> object:
    if name != "Run":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from ._plain import Run

    return Run
