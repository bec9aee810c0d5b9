"""Finds the words in a program's inputs that come from the attempt: its hosts, its time, its size and its job's ID.

Such words do not tell two trainings apart. But `--data $(hostname)` looks like a `--data n1` that happens to run on n1.
So a word comes from the attempt only if the script asks for its kind and does not spell it out, and each text is read
in all attempts as it was read at first.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Iterable, Mapping

from . import _inputs, _job, _stamps

HOST = "HOST"
TIME = "TIME"
SIZE = "SIZE"

_ASKS_FOR_HOST = re.compile(r"hostname|\buname\b|NODENAME|NODELIST|\$\{?HOST\b", re.IGNORECASE)
_HOST_LIST = re.compile(rf"{HOST}([\s,]{HOST})+")
_SIZE_NAME = re.compile(
    r"(^|[\W_])(world[-_]?size|(n|num)?[-_]?(nodes?|machines|gpus?|procs?|processes|ranks|cpus|cores|threads|workers)"
    r"|ntasks)([-_]per[-_]\w+)?\W*$",
    re.IGNORECASE,
)
_NODE_SIZES = ("LOCAL_WORLD_SIZE", "SLURM_GPUS_ON_NODE", "SLURM_CPUS_ON_NODE", "SLURM_CPUS_PER_TASK")
_JOB_SIZES = ("WORLD_SIZE", "SLURM_NNODES", "SLURM_JOB_NUM_NODES", "SLURM_NTASKS", "SLURM_GPUS")


def is_size_name(name: str) -> bool:
    """Returns whether a name may be that of a number of nodes, ranks, GPUs or CPUs."""
    return _SIZE_NAME.search(name) is not None


def find(named_texts: Iterable[tuple[str, str]]) -> dict[tuple[str, str], dict[str, str]]:
    """Returns for each name and text what stands for the words that come from the attempt."""
    attempt = _Attempt()
    words = {pair: attempt.words_in(*pair) for pair in named_texts}
    first = _job.remember_in_job({repr(pair): json.dumps(own) for pair, own in words.items()})
    for pair in words:
        # A full disk may have cut the note short.
        with contextlib.suppress(ValueError):
            words[pair] = json.loads(first[repr(pair)])
    return words


def value_of(name: str, text: str) -> str:
    return (text[len(name) :] if text.startswith(name) else text).strip("=: \"'}")


def replace(text: str, words: Mapping[str, str]) -> str:
    return _HOST_LIST.sub(HOST, _stamps.replace(text, words))


class _Attempt:
    def __init__(self) -> None:
        self._script = _job.scripts()
        self._formats = _stamps.time_formats(self._script)
        self._hosts = _hosts() if _ASKS_FOR_HOST.search(self._script) else set()
        self._sizes = _sizes()
        self._span = (_job.attempt_start(), time.time())

    def words_in(self, name: str, text: str) -> dict[str, str]:
        value = value_of(name, text)
        if value in self._sizes and is_size_name(name):
            return {value: SIZE}
        words = {host: HOST for host in self._hosts if _stamps.has_word(text, host)}
        for time_format in self._formats:
            words.update(dict.fromkeys(_stamps.times(text, time_format, *self._span), TIME))
        # A job with `--resume` has another ID. That may be a small number, so the word is the whole value.
        own_id = _job.variable("SLURM_JOB_ID")
        if own_id != _job.origin() and re.search("SLURM_JOB_?ID", self._script) and _stamps.has_word(value, own_id):
            words[value] = _stamps.replace(value, {**words, own_id: _job.origin()})
        if words and _inputs.is_input_file(text, _job.first_start()):
            return {}
        return {word: stand_in for word, stand_in in words.items() if not _stamps.has_word(self._script, word)}


def _hosts() -> set[str]:
    node_list = _job.variable("SLURM_JOB_NODELIST")
    host = os.uname().nodename
    own = (host, host.partition(".")[0], _job.variable("SLURMD_NODENAME"))
    return {node_list, *_stamps.node_names(node_list), *own} - {""}


def _sizes() -> set[str]:
    node_count = len(_stamps.node_names(_job.variable("SLURM_JOB_NODELIST"))) or 1
    of_node = [1, len(os.sched_getaffinity(0)), os.cpu_count() or 1]
    of_node += [int(size) for size in map(_job.variable, _NODE_SIZES) if size.isdecimal()]
    products = {str(size * factor) for size in of_node for factor in (1, node_count)}
    return {*products, *map(_job.variable, _JOB_SIZES)} - {""}
