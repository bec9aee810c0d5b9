"""Which changes between two attempts keep a training, and what is said about the others."""

import contextlib
import os
import shutil
import sys
import time

import pytest
from test_loop import Training, leaving_after

import gpunion
from gpunion import _digest, _door, _former_rules, _identity, _program, _stamps

START = time.mktime((2030, 5, 17, 23, 30, 0, 0, 0, -1))


@pytest.fixture
def launch(node, monkeypatch):
    (node.folder / "script").write_text("python t.py $(hostname) $(date +%H%M%S)")

    def run(program, arguments, host="n1"):
        monkeypatch.setattr(_program, "command", lambda: ["t.py", *arguments.split()])
        node.environment = {"SLURMD_NODENAME": host, "SLURM_JOB_NODELIST": host}
        return node.attempt(program)

    return run


def test_node_lists_are_expanded():
    assert _stamps.node_names("n[08-10,7],a,r[1-2]x[3]") == ["n08", "n09", "n10", "n7", "a", "r1x3", "r2x3"]


@pytest.mark.parametrize(
    ("text", "steady"),
    [
        ("run_n1/n2.log", "run_HOST0/HOST1.log"),
        ("n10 cnn1", None),
        ("run-233001", "run-TIME"),
        ("002959", "TIME"),
        ("23:50:00 00-10-00 23:30", "TIME TIME TIME"),
        ("235000", None),
        ("23:00:00 00:31:00 2330 0.233001", None),
    ],
)
def test_only_the_attempts_own_hosts_and_times_are_replaced(text, steady):
    found = _former_rules.find(text, {"n1": 0, "n2": 1}, START, START + 3600)
    assert _stamps.replace(text, found) == (steady or text)


@pytest.mark.parametrize(
    "arguments",
    ["--run_name {host}", "--out=runs/{host}-{clock}", "hydra.run.dir={clock}", "--data n1", "--data n2", "--out n1"],
)
def test_a_training_resumes_on_another_host_at_another_time(node, launch, monkeypatch, arguments):
    training = leaving_after(node, 5)
    for host, now in (("n1", START), ("n2", START + 4000)):
        monkeypatch.setattr(time, "time", lambda now=now: now)
        launch(training, arguments.format(host=host, clock=time.strftime("%H%M%S", time.localtime(now))), host)
    assert node.report()["resumed_step"] == 5


@pytest.mark.parametrize(
    ("first", "second", "step"),
    [
        ("--log-interval 5", "--log-interval 50", 5),
        ("--lr 1", "--lr 1 --per_device_eval_batch_size=4", 5),
        ("trainer.log_every_n_steps=5", "trainer.log_every_n_steps=9", 5),
        ("--eval_steps 5 --lr 1", "--eval_steps 9 --lr 2", 0),
        ("--eval_steps 5 a b", "--eval_steps 9 b a", 0),
        ("--val_split 0.1", "--val_split 0.2", 0),
        ("--retrieval_steps 1", "--retrieval_steps 2", 0),
    ],
)
def test_a_setting_of_evaluation_or_logging_keeps_the_save(node, launch, first, second, step):
    training = leaving_after(node, 5)
    launch(training, first)
    launch(training, second)
    assert node.report()["resumed_step"] == step


@pytest.mark.parametrize(
    ("first", "second", "step"),
    [
        ("lr: 1\neval_steps: 5\n", "lr: 1\r\neval_steps : 9\r\n\r\nsave_steps: 1", 5),
        ('{"lr": 1,\n "log-interval": 5\n}', '{"lr": 1\n}', 5),
        ("lr: 1\neval_steps: 5\n", "lr: 2\neval_steps: 9\n", 0),
        ("{eval_steps: 5 lr: 1}", "{eval_steps: 5 lr: 2}", 0),
        ("eval_steps:\n  - 5\n", "eval_steps:\n  - 9\n", 0),
    ],
)
def test_such_a_setting_keeps_the_save_also_in_a_file(node, launch, first, second, step):
    training = leaving_after(node, 5)
    for text in (first, second):
        (node.folder / "run.yaml").write_text(text)
        launch(training, "--config run.yaml")
    assert node.report()["resumed_step"] == step


def test_a_setting_that_repeats_the_host_name_does_not_count(launch):
    digests = [launch(lambda host=host: _digest.digest(f"out/{host}"), f"-o {host}", host) for host in ("n1", "n2")]
    assert digests[0] == digests[1]


STAMPS = [("n1", "n2"), ("233000", "003640"), ("2030-05-17", "2030-05-18"), (f"{START:.0f}", f"{START + 4000:.0f}")]


@pytest.mark.parametrize("asks", [False, True])
@pytest.mark.parametrize("stamps", STAMPS, ids=str)
@pytest.mark.parametrize(
    "place", ["{}", "--data {}", "--held-out={}", "--out {}", "variable", "file", "folder", "loop"]
)
def test_a_command_whose_literal_is_the_host_or_the_time_loads_no_other_state(node, monkeypatch, place, stamps, asks):
    """The script skips its first command in the second attempt, and each literal matches its attempt by chance."""
    training = leaving_after(node, 5)
    if asks:
        asking = "hostname; date +%H%M%S; date +%F; date +%s"
        (node.folder / "script").write_text(f"{asking}; for part in {' '.join(stamps)}; do python t.py $part; done")

    def program(parts):
        for _part in parts:
            training()

    for stamp, host, now in zip(stamps, ("n1", "n2"), (START, START + 4000)):
        arguments = ["t.py", "c.yaml", *place.format(stamp).split()]
        monkeypatch.setattr(_program, "command", lambda arguments=arguments: arguments)
        monkeypatch.setattr(time, "time", lambda now=now: now)
        node.environment = {"SLURMD_NODENAME": host, "PART": stamp if place == "variable" else ""}
        folder = node.folder / (stamp if place == "folder" else "work")
        folder.mkdir(exist_ok=True)
        monkeypatch.chdir(folder)
        (folder / "c.yaml").write_text(f"part: {stamp if place == 'file' else ''}")
        node.attempt(program, [stamp if place == "loop" else ""])
    assert node.report()["resumed_step"] == 0


def test_two_commands_of_an_attempt_stay_apart(node, launch, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: START)
    first = launch(_program.describe, "--out 233000")
    node.attempts = 0
    assert launch(_program.describe, "--out 233001") != first


def test_input_files_that_are_named_after_hosts_stay_apart(node, launch):
    for host in ("n1", "n2"):
        (node.folder / f"{host}.csv").touch()
        os.utime(node.folder / f"{host}.csv", (0, 0))
    assert launch(_program.describe, "-o n1.csv", "n1") != launch(_program.describe, "-o n2.csv", "n2")


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ("--lr 1 --size 2", "--lr 3 --size 2", "the option --lr"),
        ("lr=1", "lr=2", "the option lr"),
        ("a", "b", "the argument a, the argument b"),
        ("a b", "b a", "the command line"),
        ("--config c.yaml", "--config c.yaml", "the file c.yaml"),
    ],
)
def test_the_argument_or_file_that_differs_is_named(node, launch, before, after, named):
    training = Training({5: lambda: node.request("leave"), 6: node.kill})
    for arguments in (before, after):
        (node.folder / "c.yaml").write_text(f"lr: {node.attempts}")
        launch(training, arguments)
    assert node.last_report["reason"] == f"the saved training differs in {named}"


def test_the_set_of_tasks_counts_and_not_their_ranks():
    def merged(*tasks):
        return _identity._merge_programs(
            [
                {"$SLURM_NODEID": task, "$SLURM_PROCID": task, "$RANK": str(rank), f"$OF_{task}": "1"}
                for rank, task in enumerate(tasks)
            ]
        )

    assert merged("0", "1") == merged("1", "0") != merged("2", "3")


def test_one_rank_trainings_of_two_tasks_stay_apart(node):
    training = leaving_after(node, 5)
    for task in "01":
        node.environment = {"SLURM_PROCID": task}
        node.attempt(training)
    assert node.report()["resumed_step"] == 0


def test_a_restart_without_the_state_folder_says_so(node, capsys):
    node.attempt(leaving_after(node, 5))
    assert "starts at step 0" not in capsys.readouterr().err
    shutil.rmtree(node.state)
    node.attempt(lambda: [Training()(), Training()()])
    said = f"gpunion: training starts at step 0: the job has started again, but has no save in {node.state}\n"
    assert capsys.readouterr().err == said


def test_a_job_that_takes_the_saves_over_resumes_although_its_run_is_named_by_its_id(node, monkeypatch, capsys):
    (node.folder / "script").write_text("python t.py --output_dir runs/$SLURM_JOB_ID\n")

    def run(job, program):
        monkeypatch.setattr(_program, "command", lambda: ["t.py", "--output_dir", f"runs/{job}"])
        node.attempts = 0
        node.environment = {"SLURM_JOB_ID": job, "GPUN_TRAINING_JOB": "" if job == "7" else "7"}
        return node.attempt(program)

    run("7", leaving_after(node, 2))
    run("9", leaving_after(node, 4))
    assert "resumes at step 2" in capsys.readouterr().err
    run("12", Training())
    assert "resumes at step 6" in capsys.readouterr().err


def test_a_fit_that_stops_before_its_end_says_so_in_all_later_reports(node, monkeypatch):
    monkeypatch.setattr(_door, "_pids_with_unfinished_fit", set())
    node.attempt(Training())
    assert "unfinished" not in node.report()
    node.environment = {"OTHER": "1"}
    with pytest.raises(ZeroDivisionError):
        node.attempt(Training({3: lambda: 1 / 0}))
    node.attempt(Training())
    assert (node.report()["state"], node.report()["unfinished"]) == ("done", True)


@pytest.mark.parametrize("wrap", [iter, enumerate, lambda steps: (step for step in steps)])
@pytest.mark.parametrize("way", ["break", "return", "raise", "exit"])
def test_a_loop_that_the_program_leaves_on_purpose_is_finished(node, monkeypatch, wrap, way):
    monkeypatch.setattr(_door, "_pids_with_unfinished_fit", set())

    def program():
        for _ in wrap(gpunion.resume({}).batches([1, 2])):
            if way == "break":
                break
            if way == "return":
                return 1
            sys.exit(0) if way == "exit" else int("no number")
        return 2

    with contextlib.suppress(ValueError, SystemExit):
        node.attempt(program)
    assert (node.report()["state"], "unfinished" in node.report()) == ("done", way in ("raise", "exit"))


@pytest.mark.parametrize(
    ("argument", "file"), [("runs/{}/", "runs/{}/best/a.pt"), ("--name=at-{}", "out/at-{}/a.pt"), ("at-{}", "at-{}.pt")]
)
def test_a_run_with_a_new_name_gets_the_files_of_its_earlier_one(node, launch, argument, file):
    (node.folder / "script").write_text(f"python t.py {argument.format('$(hostname)')}")
    training = leaving_after(node, 5)
    launch(training, argument.format("n1"), "n1")
    earlier, present = (node.folder / file.format(host) for host in ("n1", "n2"))
    earlier.parent.mkdir(parents=True, exist_ok=True)
    for suffix in (".pt", ".old"):
        earlier.with_suffix(suffix).write_text("best")
    os.utime(earlier, (time.time(), time.time()))
    os.utime(earlier.with_suffix(".old"), (0, 0))
    launch(training, argument.format("n2"), "n2")
    assert (earlier.read_text(), present.read_text()) == ("best", "best")
    assert not present.with_suffix(".old").exists()
