"""A job that release 69059f5 has begun keeps its description and its seeds."""

import subprocess
import sys

import pytest
from test_start import ROOT

from gpunion import _job

PROGRAM = """
import os, time
time.time = lambda: float(os.environ["SLURM_JOB_START_TIME"])
from gpunion import _hooks, _job, _program
_hooks.install()
import random
print(_job.hash_text(repr([sorted(_program.describe().items()), _program.steady("n1 233000"), random.random()])))
"""
TWO_LAUNCHERS = {"RANK": "1", "LOCAL_RANK": "0", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}
# The arguments, the variables, and what that release printed.
RECORDED = [
    ("--lr 1 missing.yaml", {"_CUDA_COMPAT_STATUS": "ok"}, "658760271d8f3fbd9e1c89aa"),
    ("--out n1-233000 --name n1", {"LOG_DIR": "2030-05-17"}, "ef0c9a95d1c14e4d41e7504f"),
    ("--num_nodes 2", TWO_LAUNCHERS, "60673fe3878a15dbb37f0788"),
]


def printed(package, environment, arguments):
    fixed = {"PATH": "", "TZ": "UTC", "LC_ALL": "C.UTF-8", "SLURM_JOB_START_TIME": "1905291000"}
    return subprocess.check_output(
        [sys.executable, "-u", "-BS", "-", *arguments.split()],
        input=f"import sys; sys.path.insert(0, {str(package)!r}){PROGRAM}",
        env={**environment, **fixed, "SLURMD_NODENAME": "n1"},
        cwd="/",
        text=True,
    ).strip()


@pytest.mark.parametrize(("arguments", "variables", "expected"), RECORDED)
def test_the_description_and_the_seeds_are_those_of_the_release(node, arguments, variables, expected):
    (node.state / "attempts").mkdir(parents=True)
    (node.state / "attempts" / f"{node.attempt(_job.key)}-0-0").touch()
    assert printed(ROOT, {**node.variables(), **variables}, arguments) == expected
