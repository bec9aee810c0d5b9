"""Reads from bytecode which variables a running function still needs.

A variable is *needed* at a place if some path from there reads it before assigning it. The paths are the usual ones:
each `for` loop runs at least once, and nothing raises.
"""

from __future__ import annotations

import bisect
import dis
import functools
import re
from collections.abc import Iterator
from types import CodeType

# Since Python 3.13, one instruction may hold two accesses.
_ACCESS = re.compile(r"(LOAD|STORE|DELETE)_(?:FAST|NAME|GLOBAL|DEREF)")
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_JUMPS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
# This code runs where it is written. Any other nested code may be called at any time.
_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")
_CLOCK = re.compile(r"(time|monotonic|perf_counter|process_time)(_ns)?|default_timer|timer|now|utcnow")
_CALL_PREPARATIONS = ("EXTENDED_ARG", "PUSH_NULL", "PRECALL")


@functools.lru_cache(maxsize=256)
def of(code: CodeType) -> Flow:
    return Flow(code)


class Flow:
    """The methods take a frame's `f_lasti`."""

    def __init__(self, code: CodeType) -> None:
        self._instructions = list(dis.get_instructions(code))
        self._offsets = [each.offset for each in self._instructions]
        self._shared = set(code.co_freevars)
        for inner in _nested(code):
            if inner.co_name not in _COMPREHENSIONS:
                self._shared |= _outer_names(inner)
        self._needed = self._solve()
        # The variables that are somewhere assigned the reading of a clock.
        self.clocks = set(self._clock_readings())

    def needed(self, offset: int, *, leaves_loop: bool) -> set[str]:
        """If the frame waits for a loop's next item, `leaves_loop` says that there is none."""
        index = self._index(offset)
        instruction = self._instructions[index]
        if instruction.opname == "FOR_ITER":
            index = self._index(instruction.argval) if leaves_loop else index + 1
        return self._shared | self._needed[index]

    def assigned_in_loop(self, offset: int) -> set[str]:
        """Returns the variables that a loop's body assigns, if the frame waits for that loop's next item."""
        index = self._index(offset)
        loop = self._instructions[index]
        body = self._instructions[index : self._index(loop.argval)] if loop.opname == "FOR_ITER" else []
        return {name for each in body for kind, name in _accesses(each) if kind == "STORE"}

    def assigned_outside(self) -> set[str]:
        """Returns the variables that the code assigns as `global` or `nonlocal`."""
        return {each.argval for each in self._instructions if each.opname in ("STORE_GLOBAL", "STORE_DEREF")}

    def _index(self, offset: int) -> int:
        index = max(bisect.bisect_right(self._offsets, offset) - 1, 0)
        while self._instructions[index].opname == "EXTENDED_ARG":
            index += 1
        return index

    def _successors(self, index: int) -> list[int]:
        instruction = self._instructions[index]
        if instruction.opname in _ENDS or index + 1 == len(self._instructions):
            return []
        following = self._index(self._offsets[index + 1])
        if instruction.opname == "GET_ITER" and self._instructions[following].opname == "FOR_ITER":
            return [following + 1]
        jumps = instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs
        # Before Python 3.11, `SETUP_WITH` and its like jump to the handler of an exception.
        if not jumps or instruction.opname.startswith("SETUP_"):
            return [following]
        target = self._index(instruction.argval)
        return [target] if instruction.opname in _JUMPS else [following, target]

    def _solve(self) -> list[frozenset[str]]:
        steps = [(self._successors(index), _accesses(each)) for index, each in enumerate(self._instructions)]
        needed: list[frozenset[str]] = [frozenset()] * len(steps)
        has_grown = True
        while has_grown:
            has_grown = False
            for index in reversed(range(len(steps))):
                successors, accesses = steps[index]
                names = needed[successors[0]] if successors else frozenset()
                for other in successors[1:]:
                    names |= needed[other]
                for kind, name in reversed(accesses):
                    names = names - {name} if kind == "STORE" else names | {name}
                has_grown |= len(names) > len(needed[index])
                needed[index] = names
        return needed

    def _clock_readings(self) -> Iterator[str]:
        plain = [each for each in self._instructions if each.opname not in _CALL_PREPARATIONS]
        for callee, call, store in zip(plain, plain[1:], plain[2:]):
            is_clock = callee.opcode in dis.hasname and _CLOCK.fullmatch(callee.argval)
            if is_clock and call.opname.startswith("CALL") and call.arg == 0:
                yield from (name for kind, name in _accesses(store)[:1] if kind == "STORE")


def _accesses(instruction: dis.Instruction) -> list[tuple[str, str]]:
    value = instruction.argval
    if isinstance(value, CodeType):
        return [("LOAD", name) for name in _outer_names(value)]
    return list(zip(_ACCESS.findall(instruction.opname), value if isinstance(value, tuple) else [value]))


def _nested(code: CodeType) -> list[CodeType]:
    return [each for each in code.co_consts if isinstance(each, CodeType)]


def _outer_names(code: CodeType) -> set[str]:
    return {*code.co_freevars, *_global_reads(code)}


@functools.lru_cache(maxsize=1024)
def _global_reads(code: CodeType) -> set[str]:
    own = {each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    return own.union(*map(_global_reads, _nested(code)))
