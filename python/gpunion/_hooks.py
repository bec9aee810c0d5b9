"""Seeds generators and attaches to frameworks when the program imports them.

Every Python process of a job runs this module, so it imports only what the interpreter has loaded already.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

# After a module on the left has been executed, `attach(module)` of the package's module on the right is called.
ATTACHMENTS = {
    "random": "_seeding",
    "numpy.random": "_seeding",
    "torch": "_seeding",
    "torch.cuda": "_slice",
    "torch.optim.optimizer": "_unattached",
    "transformers.trainer": "_trainer",
    "lightning.pytorch.trainer.trainer": "_lightning",
    "pytorch_lightning.trainer.trainer": "_lightning",
    "keras": "_seeding",
    "tensorflow": "_seeding",
    "keras.src.models.model": "_keras",
    "ultralytics.engine.trainer": "_ultralytics",
}
# These are attached before they are executed, because TensorFlow draws from `random` then.
_ATTACHED_FIRST = ("keras", "tensorflow")

# The environment before the program and its libraries changed it. It is empty until `install` has run in a job.
first_environment: "dict[str, str]" = {}

# The node sets this in a job with `--checkpoint=best`, which may train nothing.
BEST_VARIABLE = "GPUN_TRAINING_BEST"

# The node sets this in a job with a slice of a GPU.
SLICE_VARIABLE = "SLURM_SHARD_MEM_PER_GPU"

# The modules whose seeding has been put off, each with the state that its generator had when it was imported.
unseeded: "dict[str, object]" = {}


def install() -> None:
    """Sets the hooks, once, if this process belongs to a job with `--checkpoint=training` or with a slice."""
    if any(isinstance(finder, _Finder) for finder in sys.meta_path):
        return
    if os.path.isdir(os.environ.get("GPUN_TRAINING_DOOR", "")):
        first_environment.update(os.environ)
        names = list(ATTACHMENTS)
    elif SLICE_VARIABLE in os.environ:
        names = ["torch.cuda"]
    else:
        return
    imported = [sys.modules[name] for name in names if name in sys.modules]
    sys.meta_path.insert(0, _Finder(names))
    for module in imported:
        _attach(module)


def generator_state(module: "ModuleType") -> object:
    """Returns the state of `random` or `numpy.random` in a form that `==` can compare."""
    if module.__name__ == "random":
        return module.getstate()
    state = module.get_state()
    return (state[1].tobytes(), state[2:]) if isinstance(state, tuple) else repr(state)


def _attach(module: "ModuleType") -> None:
    try:
        # Seeding writes to the state folder, which a program that trains nothing should not find in its own.
        may_train = any(name in sys.modules for name in ("torch", *_ATTACHED_FIRST))
        if first_environment.get(BEST_VARIABLE) and not may_train and "random" in module.__name__:
            unseeded[module.__name__] = generator_state(module)
            return
        name = f"gpunion.{ATTACHMENTS[module.__name__]}"
        __import__(name)
        sys.modules[name].attach(module)
    except Exception as error:  # noqa: BLE001
        from ._messages import explain, say

        say(f"cannot attach to {module.__name__}: {explain(error)}")


class _Finder:
    """Lets the other finders find a module among `names`, and wraps the loader that they return."""

    def __init__(self, names: "list[str]") -> None:
        self._names = names
        # Another hook of this kind may ask all finders in turn, and so this one again.
        self._searching: set[str] = set()

    def find_spec(
        self, name: str, path: "Sequence[str] | None" = None, target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        if name not in self._names or name in self._searching:
            return None
        self._searching.add(name)
        try:
            for finder in sys.meta_path:
                spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
                if spec is not None:
                    if hasattr(spec.loader, "exec_module"):
                        loader: Any = _Loader(spec)
                        spec.loader = loader
                    return spec
            return None
        finally:
            self._searching.discard(name)


class _Loader:
    """Executes a module with its real loader, which is the only one that the module sees, and then attaches."""

    def __init__(self, spec: "ModuleSpec") -> None:
        self._spec = spec
        self._real: Any = spec.loader

    def __getattr__(self, name: str) -> "Any":
        return getattr(self._real, name)

    def exec_module(self, module: "ModuleType") -> None:
        self._spec.loader = self._real
        module.__loader__ = self._real
        steps = [self._real.exec_module, _attach]
        for step in reversed(steps) if module.__name__ in _ATTACHED_FIRST else steps:
            step(module)
