"""Host names, times and sizes that a script takes from its attempt."""

import re
import subprocess
import time

import pytest
from test_identity import START
from test_loop import Training, leaving_after

from gpunion import _digest, _program

ATTEMPTS = [("n1", START), ("n2", START + 90061)]


@pytest.fixture
def run(node, monkeypatch):
    def in_attempt(number, arguments, program=_program.describe, **variables):
        host, start = ATTEMPTS[number]
        monkeypatch.setattr(time, "time", lambda: start + 600)
        monkeypatch.setattr(_program, "command", lambda: ["t.py", *arguments])
        node.attempts = number
        node.environment = {"SLURM_JOB_NODELIST": host, "SLURM_JOB_START_TIME": f"{start:.0f}", **variables}
        return node.attempt(program)

    return in_attempt


def expand(word, attempt, after_s=0):
    host, start = ATTEMPTS[attempt]
    doubles = f'hostname() {{ echo {host}; }}; date() {{ LC_ALL=C command date -d @{start + after_s:.0f} "$@"; }}'
    return subprocess.check_output(["sh", "-c", f'{doubles}; echo "{word}"'], text=True).strip()


FORMATS = ["+%F-%T", "+%s", "+%s%N", "-u +%y%m%d_%H%M", "+%b%d_%Hh%M", "'+%-d.%-m.%Y %R'", "+%F_%H", "-Iseconds", ""]


@pytest.mark.parametrize("word", ["run-$(hostname)", *(f"run-$(date {each})" for each in FORMATS)])
def test_a_name_from_the_attempt_counts_nowhere(node, run, monkeypatch, word):
    (node.folder / "script").write_text("srun sh inner.sh")
    (node.folder / "inner.sh").write_text(f'NAME="{word}"')
    training = leaving_after(node, 5)
    settings = []

    def program():
        settings.append(_digest.digest(f"out/{name}/logs"))
        training()

    for attempt in range(2):
        name = expand(word, attempt)
        (node.folder / name).mkdir()
        monkeypatch.chdir(node.folder / name)
        (node.folder / name / "c.yaml").write_text(f"tag: {name}")
        run(attempt, [name, f"--tag={name}", "c.yaml"], program, NAME=name, SLURM_SUBMIT_DIR=str(node.folder))
    assert node.report()["resumed_step"] == 5
    assert settings[0] == settings[1]


def test_runs_that_differ_only_in_the_time_get_the_state_of_their_place(node, run, capsys):
    word = "run-$(date +%F-%T)"
    trainings = [leaving_after(node, step) for step in (2, 3, 4)]
    # In the first attempt, two of them start in the same second.
    for attempt, delays in enumerate([(0, 0, 9), (0, 5, 9)]):
        for training, delay in zip(trainings, delays):
            run(attempt, [expand(word, attempt, delay)], training)
    assert re.findall(r"resumes at step (\d+)", capsys.readouterr().err) == ["2", "3", "4"]


def test_a_run_whose_name_stays_keeps_its_place_if_an_earlier_one_is_skipped(run):
    first, second = (expand("$(date +%F-%T)", 0, delay) for delay in (0, 9))
    assert run(0, [first]) != run(0, [second]) == run(1, [second])


def test_a_time_from_before_the_attempt_counts(node, run):
    run(0, [expand("$(date +%F-%T)", 0, -3600)], leaving_after(node, 5))
    run(1, [expand("$(date +%F-%T)", 1, -3600)], Training())
    assert node.report()["resumed_step"] == 0


@pytest.mark.parametrize("name", ["_CUDA_COMPAT_STATUS", "TORCH_CUDA_ARCH_LIST", "OPENBLAS_NUM_THREADS", "WORLD_SIZE"])
def test_a_variable_of_the_machine_does_not_count(run, name):
    assert run(0, [], **{name: "2"}) == run(1, [])


def test_a_list_of_hosts_may_have_any_length(node, run):
    (node.folder / "script").write_text("scontrol show hostnames")
    assert run(0, ["n1,n3", "n[1,3]"], SLURM_JOB_NODELIST="n[1,3]") == run(1, ["n2", "n2"])


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ("--trainer.num_nodes=2", "--trainer.num_nodes=1", True),
        ("--num_nodes=2", "--num_nodes=2", True),
        ("--num_nodes=5001", "--num_nodes=5003", False),
        ("--layers=2", "--layers=1", False),
    ],
)
def test_only_the_jobs_own_size_does_not_count(run, before, after, is_same):
    assert (run(0, [before], SLURM_NNODES="2") == run(1, [after], SLURM_NNODES="1")) == is_same


def test_sizes_that_the_script_compares_stay_apart(run):
    assert run(0, [], WORLD_SIZE="1") != run(0, [], WORLD_SIZE="2") == run(1, [], WORLD_SIZE="2")
