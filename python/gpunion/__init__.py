"""Lets a training continue on other GPUs after gpunion has moved its job.

    run = gpunion.resume(model, optimizer)
    for epoch in run.range(10):
        for x, y in run.batches(loader):
            ...

These lines do nothing outside a job with `--checkpoint=best` or `--checkpoint=training`.
"""

# Every Python process of a job imports this module, so it imports the rest of the package only when that is used.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from ._plain import Run as Run

__version__ = "0.6.0"
__all__ = ["Run", "resume"]


def resume(*objects: object) -> "Run":
    """Returns a run that saves `objects` when the node asks, and restores them in place when the job starts again.

    An object has `state_dict()` and `load_state_dict()`, or is a dict, a list, a tensor or a random number generator.
    """
    from ._plain import Run

    return Run(*objects)


def __getattr__(name: str) -> object:
    if name != "Run":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from ._plain import Run

    return Run
