"""Warns of two mistakes in a plain loop that change its result only after a restart."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any

from ._messages import guard, say_once
from ._objects import flattened
from ._tensors import is_torch

_WRAPPERS_MAX = 3


class OptimizerWatch:
    """Follows the steps of all PyTorch optimisers until `close`. No method raises."""

    def __init__(self, objects: Sequence[object]) -> None:
        self._objects = objects
        self._saved: list[Any] = []
        self._others: set[int] = set()
        self._hook: Any = None
        self._accumulate = 1
        self._batches_without_step = 0
        self._has_passed_gradients = False
        self._has_warned_of_steps = False
        # PyTorch has this hook since version 2.0.
        register = getattr(sys.modules.get("torch.optim.optimizer"), "register_optimizer_step_post_hook", None)
        if register is not None:
            with guard("watch the optimizer"):
                self._saved = list(saved_optimizers(objects))
                self._hook = register(self._note_step)

    def begin_pass(self, accumulate: int) -> None:
        self._accumulate = accumulate
        self._batches_without_step = 0
        self._has_passed_gradients = False

    def note_batch(self) -> None:
        """Is called after the program has worked on a batch."""
        self._batches_without_step += 1
        if self._batches_without_step == self._accumulate and not self._has_warned_of_steps:
            with guard("watch the optimizer"):
                self._has_passed_gradients = _has_usable_gradients(self._saved)

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def _note_step(self, optimizer: Any, *_: object) -> None:
        if optimizer not in self._saved and id(optimizer) not in self._others:
            with guard("watch the optimizer"):
                self._note_unknown(optimizer)
        # Only a later step in the same pass tells accumulation from a validation that finds old gradients.
        if self._has_passed_gradients:
            self._has_warned_of_steps = True
            say_once(
                f"the optimizer steps less often than accumulate={self._accumulate} says, so a restart can change the"
                " result; use run.batches(loader, accumulate=N) if N batches make one step"
            )
        self._has_passed_gradients = False
        # The batch of this step is still to be noted.
        self._batches_without_step = -1

    def _note_unknown(self, optimizer: Any) -> None:
        # The program may have put a new optimiser into a dict that it passed to `resume`.
        self._saved = list(saved_optimizers(self._objects))
        if optimizer not in self._saved:
            self._others.add(id(optimizer))
            say_once(
                f"the optimizer {type(optimizer).__name__} is not saved, so a restart can change the result;"
                " pass it to gpunion.resume"
            )


def saved_optimizers(value: object, depth: int = _WRAPPERS_MAX) -> Iterator[Any]:
    """Yields the optimisers among the objects, and those inside wrappers such as Accelerate's."""
    for each in flattened(value):
        if is_torch(each, "Optimizer"):
            yield each
        # A scheduler or a module may refer to an optimiser, but its state does not include that.
        is_wrapper = hasattr(each, "state_dict") and not hasattr(each, "last_epoch") and not is_torch(each, "Module")
        if is_wrapper and depth > 0:
            yield from saved_optimizers(getattr(each, "__dict__", {}), depth - 1)


def _has_usable_gradients(optimizers: list[Any]) -> bool:
    """After a step that a `GradScaler` has skipped, the gradients are cleared or not finite."""
    parameters = [each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]]
    gradients = [each.grad for each in parameters if each.grad is not None and not each.grad.is_sparse]
    shards = [each.to_local() if hasattr(each, "to_local") else each for each in gradients]
    return any(each.any() for each in shards) and all(each.isfinite().all() for each in shards)
