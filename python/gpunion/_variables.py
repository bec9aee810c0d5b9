"""Saves the variables that a plain loop has changed, and names those that it cannot bring back.

Values are compared only at a save, with their marks from the start of the fit. A variable that the top of an epoch
assigns is compared with its mark from the start of the loop over the batches, because a later attempt runs that top
again. Variables that have not changed keep the values of the later attempt, such as its paths and devices.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import inspect
import os
import signal
import time
from collections.abc import Sequence
from typing import Any, Callable

from . import _flow, _generators, _program, _stack
from ._marks import ATOMS, Marker, is_bystander, is_data_set, saved_objects
from ._stack import Key, Stack
from ._values import NotPlain, Origin, Origins, Packer, Unpacker, contents

# The most that all variables together add to a save.
BYTES_MAX = 512 << 20
# A value up to this size is saved also if the loop does not seem to need it.
_SMALL_BYTES = 1 << 20
_PATH_LETTERS_MAX = 4096
_RECENT_S = 60
# The first words of origins: an object of `resume`, an item that is now in one, and a variable at the start of the fit
# or of a loop over the batches.
_OBJECT, _ITEM, _FIT, _PASS = "object", "item", "fit", "pass"


@dataclasses.dataclass
class Saved:
    values: dict[Key, Any] = dataclasses.field(default_factory=dict)
    # The numbers and strings among `values` as they were at the top of the epoch.
    top: dict[Key, Any] = dataclasses.field(default_factory=dict)
    needed: set[Key] = dataclasses.field(default_factory=set)
    # Readings of clocks among `values`. They are restored only if the later attempt has none of its own.
    times: set[Key] = dataclasses.field(default_factory=set)
    # The names of existing files among `values`. They are restored only if the later attempt has these files.
    paths: set[Key] = dataclasses.field(default_factory=set)
    # The marks of needed values that are not saved. Such a value is back if the later attempt arrives at its mark.
    unsaved: dict[Key, int | None] = dataclasses.field(default_factory=dict)
    # Those of `unsaved` that the top of the epoch has made, and that no step has changed.
    remade: set[Key] = dataclasses.field(default_factory=set)

    def at_risk(self) -> list[str]:
        return sorted({name for _, name in self.unsaved.keys() - self.remade})


class Variables:
    """Make it when the fit begins, before anything is loaded."""

    def __init__(self, objects: Sequence[Any], *, will_load: bool) -> None:
        stack = Stack()
        self._objects = objects
        self._marker = Marker(objects)
        self._marker.add(_stack.holders.values())
        self._origins = Origins(holds=will_load)
        # The random number generators in variables, which the fit must treat as if they were among `objects`.
        self.generators: list[Any] = []
        for _, value in sorted(stack.values.items()):
            if _generators.is_generator(value) and not self._marker.is_saved(value):
                self.generators.append(value)
                self._marker.add([value])
        for number, each in enumerate([*saved_objects(objects), *self.generators, *_stack.holders.values()]):
            self._origins.note((_OBJECT, number), each, with_contents=False)
        self._marker.add(stack.inner_functions())
        for key, value in sorted(stack.values.items()):
            self._origins.note((_FIT, key), value)
        self._marks = {key: self._marker.mark(value) for key, value in stack.values.items()}
        self._first_origins = {key: self._origins.find(value) for key, value in stack.values.items()}
        self._was_set = {key for key, value in stack.values.items() if value is not None}
        self._carried = stack.needed
        self._assigned = stack.assigned_in_loop()
        self._clocks = {key for key, value in stack.values.items() if _is_recent_reading(value)}
        self._top: dict[Key, Any] = {}
        self._pass_marks: dict[Key, int | None] = {}
        self._pass_origins = Origins(holds=False)

    def begin_epoch(self, *, may_have_batches: bool) -> None:
        self.end_step()
        values = Stack().values if may_have_batches else {}
        self._top = {key: value for key, value in values.items() if type(value) in ATOMS}

    def begin_pass(self) -> None:
        stack = Stack()
        self.end_pass()
        for key in sorted(stack.needed & stack.values.keys()):
            value = stack.values[key]
            if key not in self._carried and _is_recent_reading(value):
                self._clocks.add(key)
            if type(value) in ATOMS or (key not in self._carried and self._origins.find(value) is None):
                self._pass_marks[key] = self._marker.mark(value)
                self._pass_origins.note((_PASS, key), value)

    def end_step(self) -> None:
        self._origins.release_unused()
        self._pass_origins.release_unused()

    def end_pass(self) -> None:
        self._clocks -= self._pass_marks.keys() - self._carried
        self._pass_marks = {}
        self._pass_origins = Origins(holds=self._origins.held is not None)

    def end_loading(self) -> None:
        self._origins.held = self._pass_origins.held = None

    def capture(self, loaders: Sequence[object], *, finished: bool) -> Saved:
        """Returns what has changed. `loaders` are never named, because the fit finds its place in them."""
        stack = Stack(leaves_loop=finished)
        saved = Saved(needed=stack.needed if finished else stack.needed | self._carried)
        mark = functools.lru_cache(maxsize=None)(lambda key: self._marker.mark(stack.values[key]))

        def is_steady(origin: Origin) -> bool:
            kind, key = origin[:2]
            is_kept = kind == _FIT and key in stack.values and not self._is_rebound(key, stack.values[key])
            return is_kept and mark(key) is not None and mark(key) == self._marks[key]

        items = set(map(id, self._items().values()))
        packer = self._packer(is_steady)
        unsaved: dict[int, Key] = {}
        signal_flags = _assigned_by_signal_handlers()
        for key, value in sorted(stack.values.items()):
            is_remade = key not in self._carried and key in self._pass_marks and mark(key) == self._pass_marks[key]
            is_remade = is_remade and mark(key) is not None
            if key[1] in signal_flags or (is_remade and _may_be_of_the_machine(key, value)):
                continue
            has_changed = mark(key) is None or mark(key) != self._marks.get(key)
            if not (has_changed or id(value) in items or self._may_have_changed(key, value, mark(key))):
                continue
            limit = BYTES_MAX - packer.bytes if key in saved.needed and not is_remade else 0
            try:
                if key[1].startswith("_"):
                    raise NotPlain
                saved.values[key] = packer.pack(value, max(limit, _SMALL_BYTES), spared=_PASS if is_remade else "")
            except NotPlain:
                # A data set counts by its length, which grows if it is a replay buffer.
                is_exempt = (is_bystander(value) and not is_data_set(value)) or id(value) in map(id, loaders)
                if key in saved.needed and has_changed and not is_exempt:
                    # An object that has several names is named once.
                    if type(value) in ATOMS or unsaved.setdefault(id(value), key) == key:
                        saved.unsaved[key] = mark(key)
                    if is_remade:
                        saved.remade.add(key)
        self._withhold_flags(stack, saved)
        self._note_what_may_pass(stack, saved)
        return saved

    def snapshot(self, loaded: Saved) -> Saved:
        """Returns what undoes a `restore` of `loaded`, and the steps that follow it."""
        packer = self._packer(lambda _: False)
        snapshot = Saved()
        for key, value in Stack().values.items():
            with contextlib.suppress(NotPlain):
                snapshot.values[key] = packer.pack(value, BYTES_MAX if key in loaded.values else _SMALL_BYTES)
        return snapshot

    def restore(self, saved: Saved, *, at_top: bool = False) -> list[str]:
        """Assigns the saved values, and returns the names of the needed variables that are not back."""
        stack = Stack()
        unpacker = Unpacker({**(self._origins.held or {}), **(self._pass_origins.held or {}), **self._items()})
        missing = set()
        for key, packed in {**saved.values, **(saved.top if at_top else {})}.items():
            if key in saved.times and stack.values.get(key) is not None:
                continue
            try:
                if key in saved.paths and not _names_file(saved.values[key]):
                    raise FileNotFoundError
                stack.assign(key, unpacker.unpack(packed))
            except Exception:  # noqa: BLE001
                missing.add(key)
        missing &= saved.needed
        for key, mark in {} if at_top else saved.unsaved.items():
            if mark is None or key not in stack.values or self._marker.mark(stack.values[key]) != mark:
                missing.add(key)
        return sorted({name for _, name in missing})

    def _items(self) -> dict[Origin, Any]:
        """Loading replaces the items of the dicts and lists among the objects, so variables must follow them."""
        return dict(item for number, each in enumerate(self._objects) for item in contents((_ITEM, number), each)[1:])

    def _packer(self, is_steady: Callable[[Origin], bool]) -> Packer:
        items = {id(each): origin for origin, each in self._items().items()}
        return Packer(
            self._marker,
            lambda value: items.get(id(value)) or self._origins.find(value) or self._pass_origins.find(value),
            lambda origin: origin[0] in (_OBJECT, _ITEM) or is_steady(origin),
        )

    def _is_rebound(self, key: Key, value: object) -> bool:
        return self._origins.find(value) != self._first_origins.get(key)

    def _may_have_changed(self, key: Key, value: object, mark: int | None) -> bool:
        """A variable may be back at its first value, and a later attempt may begin with another."""
        earlier = {self._pass_marks.get(key, mark), self._marker.mark(self._top[key]) if key in self._top else mark}
        return key in self._assigned or self._is_rebound(key, value) or earlier != {mark}

    def _withhold_flags(self, stack: Stack, saved: Saved) -> None:
        """A flag may say that the loop has set up something that is not saved. The later attempt must do that again."""
        lasting = (self._carried & stack.values.keys()) - self._was_set - saved.values.keys()
        if any(stack.values[key] is not None for key in lasting):
            for key in [key for key in saved.values.keys() & self._carried if type(saved.values[key]) is bool]:
                saved.unsaved[key] = self._marker.mark(saved.values.pop(key))

    def _note_what_may_pass(self, stack: Stack, saved: Saved) -> None:
        clocks = self._clocks | stack.clocks()
        for key, value in saved.values.items():
            if key in clocks or self._marker.is_time(value) or isinstance(value, datetime.datetime):
                saved.times.add(key)
            elif _names_file(value):
                saved.paths.add(key)
            if key in self._top:
                saved.top[key] = self._top[key]


def _may_be_of_the_machine(key: Key, value: object) -> bool:
    """Of the single values that the top of an epoch makes, only numbers are restored."""
    is_single = type(value) in ATOMS or isinstance(value, os.PathLike)
    return is_single and (type(value) not in (int, float) or _program.is_place_name(key[1]))


def _assigned_by_signal_handlers() -> set[str]:
    """A signal was sent to this attempt. A flag that says so would end the next one too."""
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    flows = [_flow.of(each.__code__) for each in handlers if inspect.isfunction(each)]
    return {name for flow in flows for name in flow.assigned_outside()}


def _is_recent_reading(value: object) -> bool:
    """`perf_counter` and `monotonic` count from the machine's start, so only a fresh reading differs from a sum."""
    return type(value) is float and not value.is_integer() and _RECENT_S < value <= time.monotonic() < value + _RECENT_S


def _names_file(value: object) -> bool:
    if not isinstance(value, (str, os.PathLike)):
        return False
    path = os.fspath(value)
    return os.sep in path and len(path) < _PATH_LETTERS_MAX and os.path.exists(path)
