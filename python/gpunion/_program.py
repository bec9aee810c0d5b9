"""Describes the running program in terms that are the same in every attempt of its job, on any node."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence

from . import _hooks, _job, _stamps

COMMAND_LINE = "the command line"
# The names of the parts that single arguments have besides `COMMAND_LINE`.
ARGUMENT_PREFIXES = ("the option ", "the argument ")
TASK_VARIABLES = ("SLURM_NODEID", "SLURM_PROCID")
RANK_VARIABLES = ("RANK", "LOCAL_RANK")

# Variables that the cluster, launchers, shells and libraries set anew in each attempt.
_PASSING_VARIABLE = re.compile(
    r"(SLURMD?|SRUN|GPUN|PMIX?|OMPI|OPAL|PRTE|HYDRA|I_MPI|MPI|UCX|FI|TORCHELASTIC|PET|ROLE|GROUP|NCCL|TORCH_NCCL|GLOO"
    r"|CUDA|NVIDIA|NV|ROCR|HIP|GPU|LD|OMP|MKL|KMP|_*KMP|SSH|XDG|DBUS|TORCHINDUCTOR|TRITON|BASH_FUNC)_.*"
    r"|_|SHLVL|PWD|OLDPWD|TMPDIR|TMP|TEMP|RANK|LOCAL_RANK|NODE_RANK|LOCAL_WORLD_SIZE|DISPLAY|COLUMNS|LINES"
    r"|WANDB_SERVICE|ACCELERATE_MIXED_PRECISION"
)
# Names of variables, options and loop variables that say where a program runs.
_PLACE_NAME = re.compile(
    r"(^|[-_])(addr|address|host|hosts|hostname|hostfile|ip|port|endpoint|rdzv|nodelist|device|devices|gpu|gpus"
    r"|(head|master|main)[-_]?node|(local|node|machine)[-_]rank|dist[-_]url|init[-_]method)($|[-_])",
    re.IGNORECASE,
)
# Names of variables that say where a program runs if their value is one of the job's hosts.
_NODE_NAME = re.compile(r"(^|_)(master|head|main|chief|leader|coordinator|server|nodes?|nodename)($|_)", re.IGNORECASE)
# Names of options, variables and settings that say only where a run writes, or what it is called there.
_DESTINATION_NAME = re.compile(
    r"(.*\.)?((o|out|output|logs?|logging|save|results?|tensorboard|wandb)([-_]?(dir|folder|file|path|prefix|name))?"
    r"|(run|exp|experiment|work|default[-_]root)[-_.]?dir|(wandb[-_])?run[-_]?(name|id))",
    re.IGNORECASE,
)
_TEMPORARY_NAME = re.compile(r"\btmp\.[A-Za-z0-9]{10}\b|(?<=/)tmp[a-z0-9_]{8}\b")
_ADDRESS = re.compile(r"\btcp://\S+")
_SECONDS = re.compile(r"(?<!\d)(\d{10})(?:\.?\d{3,9})?(?!\d)")
_DATE = re.compile(
    r"(?<!\d)(20\d\d)[-_./]?(\d\d)[-_./]?(\d\d)(?:[-_T /]?(\d\d)[-_:.h]?(\d\d)(?:[-_:.m]?(\d\d))?)?(?!\d)"
)
# Time zones and the clocks of nodes may differ.
_DATE_MARGIN_S = 86400
_CLOCK_MARGIN_S = 600
_SETTINGS_SUFFIXES = (".yaml", ".yml", ".json", ".toml")
_OUTPUT_NAME = re.compile(r"(^|[-_.])(o|out|output|outfile|log|logfile|results?|metrics|stats|history|save)($|[-_.])")
_SETTINGS_BYTES_MAX = 1 << 16
_SHOWN_LETTERS_MAX = 40


def is_place_name(name: str) -> bool:
    return _PLACE_NAME.search(name) is not None


def steady_text(text: str, start: float, now: float) -> str:
    """Removes temporary names, addresses, and time stamps from the job's first `start` until `now`."""

    def steady_seconds(match: re.Match[str]) -> str:
        return "TIME" if start - _CLOCK_MARGIN_S <= int(match[1]) <= now + _CLOCK_MARGIN_S else match[0]

    def steady_date(match: re.Match[str]) -> str:
        year, month, day, hour, minute, second = (int(field or 0) for field in match.groups())
        if not (1 <= month <= 12 and 1 <= day <= 31):
            return match[0]
        moment = time.mktime((year, month, day, hour, minute, second, 0, 0, -1))
        return "TIME" if start - _DATE_MARGIN_S <= moment <= now + _DATE_MARGIN_S else match[0]

    return _DATE.sub(steady_date, _SECONDS.sub(steady_seconds, _without_random_names(text)))


def steady(text: str) -> str:
    return _stamps.replace(steady_text(text, _first_start(), time.time()), _placeholders())


def steady_value(name: str, value: str) -> str:
    """Is like `steady`, but host names and times stay unless the value says only where the run writes.

    Nothing tells `--data $(hostname)` from a `--data n1` that happens to run on n1, and the latter chooses a training.
    """
    if not _is_destination(name, value):
        return _without_random_names(value)
    # Runs are often named by their job's ID, and a job with `--resume` has another.
    own = _job.variable("SLURM_JOB_ID")
    if own != _job.origin() and "SLURM_JOB" in _job.script():
        value = _stamps.replace(value, {own: _job.origin()})
    return steady(value)


def steady_arguments(arguments: Sequence[str]) -> list[str]:
    """Removes the values of options that say where the program runs."""
    kept = []
    previous = ""
    for argument in arguments:
        name, equals, _ = argument.partition("=")
        if equals and is_place_name(name):
            kept.append(name)
        elif argument.startswith("-") or not (previous.startswith("-") and is_place_name(previous)):
            kept.append(argument)
        previous = "" if equals else argument
    return kept


def named_arguments(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Groups the arguments by a name for messages."""
    groups: dict[str, list[str]] = {}
    for previous, argument in zip(["", *arguments], arguments):
        if _is_option(argument) or "=" in argument:
            name = f"the option {argument.partition('=')[0][:_SHOWN_LETTERS_MAX]}"
        elif _is_option(previous) and "=" not in previous:
            name = f"the option {previous[:_SHOWN_LETTERS_MAX]}"
        else:
            name = f"the argument {argument[:_SHOWN_LETTERS_MAX]}"
        groups.setdefault(" ".join(name.split()), []).append(argument)
    return groups


def settings_files(arguments: Sequence[str]) -> list[str]:
    """Returns the YAML, JSON and TOML files among the arguments, except those that the program seems to write."""
    paths = []
    for previous, argument in zip(["", *arguments], arguments):
        option, equals, path = argument.rpartition("=")
        if not equals and previous.startswith("-") and "=" not in previous:
            option = previous
        if path.endswith(_SETTINGS_SUFFIXES) and not _OUTPUT_NAME.search(option):
            paths.append(path)
    return paths


def steady_variables(environment: Mapping[str, str], hosts: Sequence[str]) -> dict[str, str]:
    kept = {}
    for name, value in environment.items():
        names_node = _NODE_NAME.search(name) and value.split(":")[0] in hosts
        if not (_PASSING_VARIABLE.fullmatch(name) or is_place_name(name) or names_node):
            kept[name] = value
    return kept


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


@functools.lru_cache(maxsize=None)
def describe() -> dict[str, str]:
    """Returns a digest of each property of the program, by a name for messages. The first result stays."""
    arguments = [steady_value(option, argument) for option, argument in _arguments_with_options()]
    parts = {
        "the job": _job.key(),
        COMMAND_LINE: repr(arguments),
        "the working folder": _without_random_names(os.getcwd()),
        **{name: repr(group) for name, group in named_arguments(arguments).items()},
        **{f"the file {_without_random_names(path)}": _settings(path) for path in settings_files(_arguments())},
        **{f"${name}": _job.variable(name) for name in (*TASK_VARIABLES, *RANK_VARIABLES)},
    }
    for name, value in steady_variables(_hooks.first_environment or os.environ, _hosts()).items():
        parts[f"${name}"] = steady_value(name, value)
    return {name: _job.hash_text(text) for name, text in parts.items()}


def arguments_that_may_change() -> list[str]:
    """Returns the names of the arguments that count, although they hold a host name or a time of this job."""
    doubtful = set()
    for option, argument in _arguments_with_options():
        stamps = _stamps_in(argument)
        if stamps and not _is_in_script(stamps) and not _is_destination(option, argument):
            doubtful.add(argument)
    return [name for name, group in named_arguments(steady_arguments(_arguments())).items() if doubtful & set(group)]


def _without_random_names(text: str) -> str:
    return _ADDRESS.sub("ADDRESS", _TEMPORARY_NAME.sub("TEMPORARY", text))


def _is_destination(name: str, value: str) -> bool:
    return _DESTINATION_NAME.fullmatch(name.strip("-+\"' \t{")) is not None and not _is_in_script(_stamps_in(value))


def _stamps_in(text: str) -> list[str]:
    """Returns the job's host names and times in a text."""
    now = time.time()
    dates = [match[0] for pattern in (_SECONDS, _DATE) for match in pattern.finditer(text)]
    own_dates = [date for date in dates if steady_text(date, _first_start(), now) != date]
    return [*own_dates, *_stamps.find(text, _host_positions(), _job.attempt_start(), now)]


def _is_in_script(stamps: Sequence[str]) -> bool:
    """Returns whether the job's script spells out one of these, which then does not come from the node or the clock."""
    return any(_stamps.has_word(_job.script(), stamp) for stamp in stamps)


def _arguments_with_options() -> list[tuple[str, str]]:
    """Returns each argument that counts, behind the name of the option whose value it holds, or an empty string."""
    arguments = steady_arguments(_arguments())
    pairs = []
    for previous, argument in zip(["", *arguments], arguments):
        if "=" in argument:
            pairs.append((argument.partition("=")[0], argument))
        elif _is_option(previous) and "=" not in previous and not _is_option(argument):
            pairs.append((previous, argument))
        else:
            pairs.append(("", argument))
    return pairs


@functools.lru_cache(maxsize=None)
def _first_start() -> int:
    return _job.first_start()


def _is_option(argument: str) -> bool:
    return re.match(r"--?[A-Za-z]", argument) is not None


def _arguments() -> list[str]:
    return sys.argv if is_spawned() else command()


@functools.lru_cache(maxsize=None)
def _placeholders() -> dict[str, str]:
    """Returns what stands for the host names and times of day in the options that say where the run writes.

    An argument may equal one of these by chance. It is therefore read in all attempts as it was read at first.
    """
    now = time.time()
    pairs = _arguments_with_options()
    arguments = [steady_text(argument, _first_start(), now) for _, argument in pairs]
    destinations = [each for each, pair in zip(arguments, pairs) if _is_destination(*pair)]
    hosts = _host_positions()
    start = _job.attempt_start()
    found = {each: _stamps.find(each, hosts, start, now) for each in destinations if not _is_input_file(each)}
    if any(found.values()):
        # Two commands of one attempt that differ only in such words may be different trainings.
        form = [_stamps.replace(each, found.get(each, {})) for each in arguments]
        name = f"command {_job.attempt()} {form}"
        own = _job.hash_text(repr(arguments))
        if _job.remember({name: own})[name] != own:
            found = {}
    proposals = {f"argument {each}": " ".join(map("=".join, found.get(each, {}).items())) for each in destinations}
    notes = [note.partition("=") for line in _job.remember(proposals).values() for note in line.split()]
    return {word: placeholder for word, _, placeholder in notes}


def _is_input_file(argument: str) -> bool:
    """Returns whether an argument names a file that is older than the job."""
    path = argument.rpartition("=")[2]
    return os.path.isfile(path) and os.path.getmtime(path) < _first_start()


def _host_positions() -> dict[str, int]:
    """Returns the position of each of the job's nodes, by each of its known names."""
    positions = {name: place for place, name in enumerate(_stamps.node_names(_job.variable("SLURM_JOB_NODELIST")))}
    node = _job.variable("SLURMD_NODENAME")
    host = os.uname().nodename
    own = {name: positions.get(node, 0) for name in (node, host, host.partition(".")[0]) if name}
    return {**own, **positions}


def _hosts() -> list[str]:
    """Returns the names of this node and of the job's first, which scripts put into variables of any name."""
    first = _stamps.node_names(_job.variable("SLURM_JOB_NODELIST"))[:1]
    names = [os.uname().nodename, _job.variable("SLURMD_NODENAME"), *first]
    return [name for name in names if name]


def _settings(path: str) -> str:
    """Returns the text of a small file, or an empty string."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= _SETTINGS_BYTES_MAX:
            with open(path, encoding="utf-8", errors="replace") as file:
                entries = re.split(r"[,\n]", file.read())
            return repr([steady_value(re.split(r"[:=]", entry)[0], entry) for entry in entries])
    return ""
