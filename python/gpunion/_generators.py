"""The states of random number generators: the global ones of Python, NumPy, PyTorch and CUDA, and a loader's own."""

from __future__ import annotations

import contextlib
import ctypes
import random
import sys
from collections.abc import Iterator, Sequence
from typing import Any

_GENERATOR_NAMES = ("generator", "synchronized_generator")
_HOLDER_NAMES = ("sampler", "batch_sampler", "base_dataloader")
_HOLDER_DEPTH = 4
# NumPy's MT19937 has 624 words and a position, of four bytes each.
_TWISTER_BYTES = 2500


class NumpyReader:
    """Reads the state of NumPy's global generator only if it has changed, because `get_state` takes up to 0.2 ms."""

    def __init__(self) -> None:
        self._state: Any = None
        # The generator's memory when it has `_state`, or `None` if that memory does not tell.
        self._memory: bytes | None = None

    def read(self, module: Any) -> Any:
        # NumPy has `get_bit_generator` since version 1.24.
        bits = module.get_bit_generator() if hasattr(module, "get_bit_generator") else None
        if bits is None or type(bits) is not module.MT19937:
            return module.get_state()
        if ctypes.string_at(bits.ctypes.state_address, _TWISTER_BYTES) != self._memory:
            self._state = module.get_state()
            _, words, position, has_spare_normal, _ = self._state
            # A spare normal number is handed out without a change of that memory.
            self._memory = None if has_spare_normal else words.tobytes() + position.to_bytes(4, sys.byteorder)
        return self._state


def capture(own: Sequence[Any] = (), numpy_reader: NumpyReader | None = None) -> dict[str, Any]:
    """Returns the states of the global generators and of `own`. It imports no library and initialises no GPU."""
    states: dict[str, Any] = {"random": random.getstate(), "own": [get_state(generator) for generator in own]}
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is not None:
        states["numpy"] = numpy_reader.read(numpy_random) if numpy_reader else numpy_random.get_state()
    torch = sys.modules.get("torch")
    if torch is not None:
        states["torch"] = torch.get_rng_state()
        if torch.cuda.is_initialized():
            states["cuda"] = torch.cuda.get_rng_state_all()
            states["current cuda"] = torch.cuda.current_device()
    return states


def restore(states: dict[str, Any], own: Sequence[Any] = ()) -> None:
    random.setstate(states["random"])
    for generator, state in zip(own, states["own"]):
        set_state(generator, state)
    if "numpy" in states:
        __import__("numpy.random").random.set_state(states["numpy"])
    if "torch" in states:
        torch = __import__("torch")
        torch.set_rng_state(states["torch"])
        if "cuda" in states and torch.cuda.is_available():
            _restore_cuda(torch.cuda, states["cuda"], states["current cuda"])


def _restore_cuda(cuda: Any, states: Sequence[Any], saved_current: int) -> None:
    """Sets only the generators that differ. After any setting, cuDNN's recurrent layers seed their dropout anew."""
    # A CUDA generator is a seed and an offset, which suit any model of GPU. The devices' numbers may differ.
    wanted = {**dict(enumerate(states[: cuda.device_count()])), cuda.current_device(): states[saved_current]}
    for device, state in wanted.items():
        if not cuda.get_rng_state(device).equal(state):
            cuda.set_rng_state(state, device)


@contextlib.contextmanager
def preserved(own: Sequence[Any] = ()) -> Iterator[None]:
    states = capture(own)
    try:
        yield
    finally:
        restore(states, own)


def seed_cpu(seed: int) -> None:
    random.seed(seed)
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed(seed % 2**32)
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(seed)


def is_generator(value: object) -> bool:
    kinds: list[type] = [random.Random]
    if "numpy.random" in sys.modules:
        kinds += [sys.modules["numpy.random"].Generator, sys.modules["numpy.random"].RandomState]
    if "torch" in sys.modules:
        kinds.append(sys.modules["torch"].Generator)
    return isinstance(value, tuple(kinds)) and not isinstance(value, random.SystemRandom)


def get_state(generator: Any) -> Any:
    if isinstance(generator, random.Random):
        return generator.getstate()
    return generator.get_state() if hasattr(generator, "get_state") else generator.bit_generator.state


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    else:
        generator.bit_generator.state = state


def of_loader(loader: object) -> list[Any]:
    """Returns the generators of a loader and of its samplers, in a fixed order."""
    found: dict[int, Any] = {}
    holders = [loader]
    for _ in range(_HOLDER_DEPTH):
        for holder in holders:
            for name in _GENERATOR_NAMES:
                generator = getattr(holder, name, None)
                if is_generator(generator):
                    found[id(generator)] = generator
        holders = [getattr(holder, name) for holder in holders for name in _HOLDER_NAMES if hasattr(holder, name)]
    return list(found.values())
