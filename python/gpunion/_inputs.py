"""Splits a program's arguments, variables and settings files into named texts, without those that say where it runs."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence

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
# The end of the name of a setting that says how often or in which batches to evaluate, log or save.
_REPORTING_SETTING = re.compile(
    r"(?<![a-z])((eval|val|valid|validation|log|logging|print|save|checkpoint|checkpointing)"
    r"_(check_)?(steps|interval|every\w*|freq\w*|strategy|total_limit|level|delay|first_step|accumulation_steps)"
    r"|(eval|val|valid|validation|test)_batch_size)[\"'\s]*$"
)
_SETTINGS_SUFFIXES = (".yaml", ".yml", ".json", ".toml")
_OUTPUT_NAME = re.compile(r"(^|[-_.])(o|out|output|outfile|log|logfile|results?|metrics|stats|history|save)($|[-_.])")
_SETTINGS_BYTES_MAX = 1 << 16
_SHOWN_LETTERS_MAX = 40


def is_place_name(name: str) -> bool:
    return _PLACE_NAME.search(name) is not None


def is_reporting(name: str) -> bool:
    return _REPORTING_SETTING.search(name.replace("-", "_")) is not None


def only_reports(name: str, text: str) -> bool:
    """Returns whether a named text is blank, or holds such a setting and no other."""
    return not text.strip() or (is_reporting(name) and len(re.findall(r"[:=]", text)) <= 1)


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


def with_options(arguments: Sequence[str]) -> list[tuple[str, str]]:
    """Returns each argument that counts, behind the name of the option whose value it holds, or an empty string."""
    arguments = steady_arguments(arguments)
    pairs = []
    for previous, argument in zip(["", *arguments], arguments):
        if "=" in argument:
            pairs.append((argument.partition("=")[0], argument))
        elif _is_option(previous) and "=" not in previous and not _is_option(argument):
            pairs.append((previous, argument))
        else:
            pairs.append(("", argument))
    return pairs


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


def settings(path: str) -> list[tuple[str, str]]:
    """Returns each entry of a small file behind its name. Any other file has none."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= _SETTINGS_BYTES_MAX:
            with open(path, encoding="utf-8", errors="replace") as file:
                return [(re.split(r"[:=]", entry)[0], entry) for entry in re.split(r"[,\n]", file.read())]
    return []


def steady_variables(environment: Mapping[str, str], hosts: Sequence[str]) -> dict[str, str]:
    kept = {}
    for name, value in environment.items():
        names_node = _NODE_NAME.search(name) and value.split(":")[0] in hosts
        if not (_PASSING_VARIABLE.fullmatch(name) or is_place_name(name) or names_node):
            kept[name] = value
    return kept


def is_input_file(argument: str, job_start: float) -> bool:
    """Returns whether an argument names a file that is older than the job."""
    path = argument.rpartition("=")[2]
    return os.path.isfile(path) and os.path.getmtime(path) < job_start


def _is_option(argument: str) -> bool:
    return re.match(r"--?[A-Za-z]", argument) is not None
