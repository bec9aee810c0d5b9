"""Describes the running program in terms that are the same in every attempt of its job, on any number of any nodes."""

from __future__ import annotations

import copy
import functools
import itertools
import os
import re
import sys
import time
from collections.abc import Mapping
from typing import Callable, NamedTuple

from . import _attempt_words, _former_rules, _hooks, _inputs, _job, _stamps
from ._attempt_words import HOST, SIZE, TIME
from ._inputs import is_place_name as is_place_name  # noqa: PLC0414

COMMAND_LINE = "the command line"
# The names of the parts that single arguments have besides `COMMAND_LINE`.
ARGUMENT_PREFIXES = ("the option ", "the argument ")
FILE_PREFIX = "the file "
TASK_VARIABLES = ("SLURM_NODEID", "SLURM_PROCID")
RANK_VARIABLES = ("RANK", "LOCAL_RANK")

# Variables that follow from the machine or from the number of ranks. They counted under the former rules.
_MACHINE_VARIABLE = re.compile(
    r"(_+(CUDA|NVIDIA|NV)|TORCH_CUDA|PYTORCH_CUDA|CUDNN|HSA)_.*|.*_(NUM|MAX)_THREADS|PYTORCH_ALLOC_CONF"
    r"|WORLD_SIZE|LOCAL_SIZE|CROSS_SIZE|CROSS_RANK|ACCELERATE_USE_CPU"
)


class _Description(NamedTuple):
    parts: dict[str, str]
    # What stands for the attempt's words where a framework's settings repeat them.
    placeholders: dict[str, str]
    run_names: dict[str, str]
    without_reporting: dict[str, str]


@functools.lru_cache(maxsize=None)
def describe() -> dict[str, str]:
    """Returns a digest of each property of the program, by a name for messages. The first result stays."""
    return _digests(_description().parts)


def without_reporting() -> dict[str, str]:
    """Is like `describe`, without the settings that only say how often to evaluate, log or save."""
    return _digests(_description().without_reporting)


def for_all_ranks(digests: Mapping[str, str]) -> str:
    """Returns a description as a text, without what tells the ranks and tasks apart."""
    return repr(sorted(item for item in digests.items() if item[0] not in _places()))


def _places() -> dict[str, str]:
    return {f"${name}": _job.variable(name) for name in (*TASK_VARIABLES, *RANK_VARIABLES)}


def _digests(parts: Mapping[str, str]) -> dict[str, str]:
    return {name: _job.hash_text(text) for name, text in {**parts, **_places()}.items()}


def steady(text: str) -> str:
    """Removes the job's dates from a text, and the words that the program's inputs have from the attempt."""
    return _stamps.replace(_without_dates(text), _description().placeholders)


def run_names() -> dict[str, str]:
    """Returns the values among the program's inputs that hold the attempt's host or time, each by what counts of it."""
    return _description().run_names


def steady_value(name: str, value: str) -> str:
    """Returns what counts of a value that the program has chosen itself, in which host names and times do."""
    if _job.has_former_rules() and _former_rules.is_destination(name, value):
        return steady(value)
    return _stamps.without_random_names(value)


def command() -> list[str]:
    """Returns the arguments of the interpreter."""
    arguments: list[str] | None = getattr(sys, "orig_argv", None)
    if arguments is None:
        with open("/proc/self/cmdline", "rb") as file:
            arguments = [os.fsdecode(word) for word in file.read().split(b"\0")[:-1]]
    return arguments[1:]


def is_spawned() -> bool:
    """Returns whether `multiprocessing` started this interpreter. Its command then holds only file descriptors."""
    return "--multiprocessing-fork" in command()


def process_name() -> str:
    process = sys.modules.get("multiprocessing.process")
    return str(process.current_process().name) if process is not None else "MainProcess"


def slot() -> str:
    """Returns what tells this process from those that were launched with it, whichever ranks they were dealt."""
    local_rank = _job.variable("LOCAL_RANK") or _job.variable("RANK") or "0"
    return f"{_job.variable('SLURM_PROCID') or 0} {local_rank} {process_name()}"


@functools.lru_cache(maxsize=None)
def _description() -> _Description:
    arguments = sys.argv if is_spawned() else command()
    variables = _inputs.steady_variables(_hooks.first_environment or os.environ, _hosts())
    if _job.has_former_rules():
        return _former_description(_Inputs(arguments, variables))
    # Launchers of several ranks add `-u`, and those of one do not.
    flags = list(itertools.takewhile(lambda argument: argument.startswith("-"), arguments))
    arguments = [flag for flag in flags if flag != "-u"] + arguments[len(flags) :]
    inputs = _Inputs(arguments, {name: variables[name] for name in variables if not _MACHINE_VARIABLE.fullmatch(name)})
    words = _attempt_words.find(inputs.named_texts())

    def read(name: str, text: str) -> str:
        return _attempt_words.replace(text, words[name, text])

    parts = inputs.parts(read)
    form = f"{slot()} {sorted(parts.items())}"
    found = sorted(item for each in words.values() for item in each.items())
    stamps = [word for word, stand_in in found if stand_in in (HOST, TIME)]
    sizes = [_job.variable("WORLD_SIZE"), *(word for word, stand_in in found if stand_in == SIZE)]
    if stamps:
        parts["its place in the script"] = _place_in_script(form, stamps)
    if _is_size_chosen(form, repr(sizes)):
        parts["the size of its launch"] = repr(sizes)
    # A size or a job's ID alone is a number that settings and data may hold for other reasons.
    repeated = [(word, stand_in) for word, stand_in in found if stand_in == TIME or not word.isdecimal()]
    placeholders = {_without_dates(word): stand_in for word, stand_in in repeated}
    return _Description(parts, placeholders, _run_names(words), inputs.without_reporting().parts(read))


def _run_names(words: Mapping[tuple[str, str], Mapping[str, str]]) -> dict[str, str]:
    return {
        f"{name} {_attempt_words.replace(text, own)}": _attempt_words.value_of(name, text)
        for (name, text), own in words.items()
        if {HOST, TIME}.intersection(own.values())
    }


def _place_in_script(form: str, stamps: list[str]) -> str:
    """Numbers the commands that differ only in host names and times. One that has run before keeps its number."""
    exact = f"place {form} {stamps}"
    name = f"{exact} {_job.count(exact)}"
    return _job.remember({name: str(_job.count(f"place {form}"))})[name]


def _is_size_chosen(form: str, sizes: str) -> bool:
    """Returns whether the script runs this command with several sizes, of which these are not the first."""
    first = f"first size {_job.attempt()} {form}"
    own = f"size {form} {sizes}"
    is_other = _job.remember({first: sizes})[first] != sizes
    return _job.remember({own: str(is_other)})[own] == str(True)


def _former_description(inputs: _Inputs) -> _Description:
    placeholders = _former_rules.placeholders(inputs.arguments)

    def read(name: str, text: str) -> str:
        if not _former_rules.is_destination(name, text):
            return text
        if "SLURM_JOB" in _job.script():
            text = _stamps.replace(text, {_job.variable("SLURM_JOB_ID"): _job.origin()})
        return _stamps.replace(_without_dates(text), placeholders)

    return _Description(inputs.parts(read), placeholders, {}, inputs.without_reporting().parts(read))


class _Inputs:
    """The texts that a program is given, each behind its name or an empty string."""

    def __init__(self, arguments: list[str], variables: Mapping[str, str]) -> None:
        self.arguments = _inputs.with_options(arguments)
        self._variables = variables
        self._folder = os.getcwd()
        self._files = {path: _inputs.settings(path) for path in _inputs.settings_files(arguments)}

    def without_reporting(self) -> _Inputs:
        def kept(texts: list[tuple[str, str]]) -> list[tuple[str, str]]:
            # An option whose value follows it has no name itself.
            named = [(name or (text if text.startswith("-") else ""), text) for name, text in texts]
            return [pair for pair, (name, text) in zip(texts, named) if not _inputs.only_reports(name, text)]

        rest = copy.copy(self)
        rest.arguments = kept(self.arguments)
        rest._files = {path: kept(entries) for path, entries in self._files.items()}
        return rest

    def named_texts(self) -> list[tuple[str, str]]:
        paths = [("", path) for path in (self._folder, *self._files)]
        entries = [entry for file in self._files.values() for entry in file]
        return [*self.arguments, *self._variables.items(), *paths, *entries]

    def parts(self, read: Callable[[str, str], str]) -> dict[str, str]:
        """Returns the properties of the program. `read` returns what counts of a named text."""

        def counted(name: str, text: str) -> str:
            return _stamps.without_random_names(read(name, text))

        arguments = [counted(*pair) for pair in self.arguments]
        parts = {
            "the job": _job.key(),
            COMMAND_LINE: repr(arguments),
            "the working folder": counted("", self._folder),
            **{name: repr(group) for name, group in _inputs.named_arguments(arguments).items()},
            **{f"${name}": counted(name, value) for name, value in self._variables.items()},
        }
        for path, entries in self._files.items():
            parts[FILE_PREFIX + counted("", path)] = repr([counted(*entry) for entry in entries]) if entries else ""
        return parts


def _without_dates(text: str) -> str:
    return _stamps.steady_text(text, _first_start(), time.time())


@functools.lru_cache(maxsize=None)
def _first_start() -> int:
    return _job.first_start()


def _hosts() -> list[str]:
    """Returns the names of this node and of the job's first, which scripts put into variables of any name."""
    first = _stamps.node_names(_job.variable("SLURM_JOB_NODELIST"))[:1]
    names = [os.uname().nodename, _job.variable("SLURMD_NODENAME"), *first]
    return [name for name in names if name]
