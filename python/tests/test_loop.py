"""The three lines and the protocol, with plain objects."""

import errno
import json
import os
import random
import shutil
import signal
import time

import pytest

import gpunion
from gpunion import _digest, _ranks

STEPS = 12


class Model:
    def __init__(self):
        self.weight = 1.0

    def state_dict(self):
        return {"weight": self.weight}

    def load_state_dict(self, state):
        self.weight = state["weight"]


class Shuffled:
    def __init__(self, dataset):
        self.dataset = dataset

    def __len__(self):
        return len(self.dataset)

    def __iter__(self):
        for value in random.sample(self.dataset, len(self.dataset)):
            yield value + random.random()


class Stream:
    def __init__(self, dataset):
        self._loader = Shuffled(dataset)

    def __iter__(self):
        return iter(self._loader)


class Training:
    """Counts its batches over all attempts, and calls `events[n]` after the n-th."""

    def __init__(self, events=None, loader=Shuffled, accumulate=1):
        self.events = events or {}
        self.loader = loader
        self.accumulate = accumulate
        self.data = [1, 2, 3, 4]
        self.model = Model
        self.batches = []

    def __call__(self):
        model = self.model()
        noise = random.Random(3)
        sums = {"epochs": [], "models": [Model()]}
        loader = self.loader(self.data)
        run = gpunion.resume(model, noise, sums)
        for epoch in run.range(3):
            scale = noise.random() + random.random()
            sums["epochs"].append(epoch)
            pending = 0
            for number, value in enumerate(run.batches(loader, self.accumulate), 1):
                pending += value * scale * random.random() * noise.random()
                if number % self.accumulate == 0:
                    model.weight = model.weight / 2 + pending
                    pending = 0
                self.batches.append(value)
                self.events.get(len(self.batches), lambda: None)()
            sums["models"][0].weight += value
        return model.weight, sums["epochs"], sums["models"][0].weight, random.random(), noise.random()


def undisturbed(**settings):
    random.seed(0)
    training = Training(**settings)
    return training(), training.batches


def leaving_after(node, *batches, **settings):
    return Training(dict.fromkeys(batches, lambda: node.request("leave")), **settings)


def test_outside_a_job_the_lines_do_nothing(tmp_path, monkeypatch):
    # A job that was submitted from a training job has the variables and no door.
    for name in ("DOOR", "STATE", "SEED"):
        monkeypatch.setenv(f"GPUN_TRAINING_{name}", str(tmp_path / name))
    loader = [1, 2]
    run = gpunion.resume(object())
    assert run.range(1, 7, 2) == range(1, 7, 2)
    assert run.batches(loader) is loader
    run.finish()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("accumulate", [0, -1, 1.5])
def test_a_bad_accumulate_is_refused(accumulate):
    with pytest.raises(ValueError, match="accumulate"):
        gpunion.resume().batches([], accumulate)


@pytest.mark.parametrize("settings", [{}, {"loader": Stream}, {"accumulate": 2}], ids=str)
@pytest.mark.parametrize("stop", range(1, STEPS + 1))
def test_a_stop_after_any_batch_changes_nothing(node, stop, settings, capsys):
    result, batches = undisturbed(**settings)
    training = leaving_after(node, stop, **settings)
    assert node.attempt(training) is None
    step = -(-stop // training.accumulate)
    assert [node.last_report[key] for key in ("state", "request", "saved_step")] == ["saved", 1, step]
    assert node.attempt(training) == result
    assert training.batches == batches
    assert (node.report()["state"], node.report()["resumed_step"]) == ("done", step)
    last_line = capsys.readouterr().err.splitlines()[-1]
    assert last_line.startswith("gpunion: training") and f"at step {step}" in last_line


def test_a_stop_after_every_batch_changes_nothing(node):
    result, batches = undisturbed()
    training = leaving_after(node, *range(1, STEPS + 1))
    assert [node.attempt(training) for _ in range(STEPS + 1)] == [None] * STEPS + [result]
    assert training.batches == batches


def test_a_request_that_stands_is_answered_at_the_first_boundary_without_saving_what_was_loaded(node):
    training = leaving_after(node, 5)
    node.attempt(training)
    node.request("leave")
    assert node.attempt(training) is None
    assert (node.last_report["request"], node.last_report["saved_step"]) == (2, 5)
    assert [path.name for path in node.state.glob("loop-*/*")] == ["1"]


def test_keep_is_answered_once_and_two_checkpoints_stay(node):
    events = dict.fromkeys([1, 3, 5], lambda: node.request("keep"))
    node.attempt(Training({**events, 9: node.kill}))
    assert (node.last_report["request"], node.last_report["saved_step"]) == (3, 5)
    assert sorted(path.name for path in node.state.glob("loop-*/*")) == ["2", "3"]
    assert node.state.stat().st_mode & 0o777 == 0o700


def test_a_waiting_fit_answers_again_rewrites_its_report_and_trains_on_when_the_request_is_withdrawn(node):
    result, _ = undisturbed()
    seen = []

    def lose_report():
        seen.append(node.report()["request"])
        next((node.door / "reports").iterdir()).unlink()

    def withdraw():
        seen.append(node.report()["saved_step"])
        node.withdraw()

    actions = iter([lambda: node.request("leave"), lose_report, withdraw])
    node.while_waiting = lambda: next(actions)()
    assert node.attempt(leaving_after(node, 5)) == result
    assert seen == [2, 5]


@pytest.mark.parametrize(
    ("own_door", "events", "returns"),
    [
        (None, ["pass"] * 3, False),
        (None, ["keep", "withdraw", "pass"], False),
        (None, ["leave", "withdraw"], True),
        ("leave", ["pass"] * 3, False),
        ("leave", ["withdraw"], True),
    ],
)
def test_a_rank_that_has_lost_the_others_returns_only_if_its_own_leave_is_removed(
    node, monkeypatch, own_door, events, returns
):
    class WithDrainedRank(_ranks.Ranks):
        """The other rank sees `leave`, and is killed once this one has answered."""

        def result(self):
            if node.report()["state"] == "saved":
                raise _ranks.RanksError("the other ranks do not answer")
            return _ranks.Ballot(new_request=1, leave=1)

    actions = {"pass": lambda: None, "withdraw": node.withdraw, "kill": node.kill}
    remaining = iter(events)

    def while_waiting():
        event = next(remaining, "kill")
        actions.get(event, lambda: node.request(event))()

    monkeypatch.setattr(_ranks, "join", WithDrainedRank)
    node.while_waiting = while_waiting
    if own_door:
        node.request(own_door)
    assert (node.attempt(Training()) is not None) == returns
    assert not list(remaining)


@pytest.mark.parametrize("is_killed_during_the_save", [False, True])
def test_a_leave_that_arrives_during_a_save_holds_the_other_ranks(node, monkeypatch, is_killed_during_the_save):
    """Runs the drained rank until it answers, and then the other rank with the ballots that the first has cast."""
    ballots = []

    class Drained(_ranks.Ranks):
        def cast(self, ballot):
            super().cast(ballot)
            if node.report()["state"] == "saved":
                node.kill()
            ballots.append(ballot)

    class Other(_ranks.Ranks):
        def result(self):
            if not ballots:
                raise _ranks.RanksError("the other ranks do not answer")
            return ballots.pop(0)

        def gather(self, value):
            if is_killed_during_the_save and self._ballot.stepping and not ballots:
                self.result()
            return [value]

    def arrive(_):
        node.request("leave")
        if is_killed_during_the_save:
            node.kill()

    with monkeypatch.context() as patches:
        patches.setattr(_ranks, "join", Drained)
        patches.setattr(os, "fsync", arrive)
        node.attempt(Training({2: lambda: node.request("leave" if is_killed_during_the_save else "keep")}))
    shutil.rmtree(node.state)
    monkeypatch.setattr(_ranks, "join", Other)
    other = Training()
    assert node.attempt(other) is None
    assert len(other.batches) == 2
    assert node.last_report["state"] == ("failed" if is_killed_during_the_save else "saved")


@pytest.mark.parametrize(
    ("loader", "step_s", "voting_steps", "saved_step"),
    [(Shuffled, 0.1, [0, 1, 9], 10), (Shuffled, 0.3, [0, 1, 4], 5), (Shuffled, 0.6, [0, 1, 2, 3], 4)]
    + [(Shuffled, 2, [0, 1, 2, 3], 3), (Stream, 0.1, [0, 1, 2, 3, 4], 4)],
)
def test_ranks_skip_ballots_after_short_steps_unless_their_data_may_end(
    node, monkeypatch, loader, step_s, voting_steps, saved_step
):
    training = leaving_after(node, 3, loader=loader)
    voted = []

    class Two(_ranks.Ranks):
        size = 2

        def cast(self, ballot):
            super().cast(ballot)
            if ballot.stepping:
                voted.append(len(training.batches))

        def gather(self, value):
            return [value, value]

    monkeypatch.setattr(_ranks, "join", Two)
    monkeypatch.setattr(time, "monotonic", lambda: len(training.batches) * step_s)
    node.attempt(training)
    assert (voted, node.last_report["saved_step"]) == (voting_steps, saved_step)


def test_samples_that_hang_do_not_hold_up_a_save(node, monkeypatch):
    class Hanging(list):
        def __getitem__(self, index):
            if node.attempts == 1:
                signal.pause()
            return super().__getitem__(index)

    result, _ = undisturbed()
    monkeypatch.setattr(_digest, "_SAMPLING_LIMIT_IN_SAVE_S", 0.01)
    monkeypatch.setattr(Shuffled, "__init__", lambda self, data: vars(self).update(dataset=Hanging(data)))
    training = leaving_after(node, 5)
    node.attempt(training)
    assert node.attempt(training) == result
    assert node.report()["resumed_step"] == 5


@pytest.mark.parametrize("text", ["", "leave", "0 leave", "-1 leave", "1 go", "1 leave now", "\xff" * 100])
def test_a_malformed_request_is_none(node, text):
    result, _ = undisturbed()
    assert node.attempt(Training({2: lambda: (node.door / "request").write_text(text)})) == result


@pytest.mark.parametrize("name", ["object-0", "rank-0.loop", "manifest.json"])
def test_after_a_flipped_bit_the_previous_checkpoint_counts(node, name, capsys):
    result, _ = undisturbed()
    training = Training({2: lambda: node.request("keep"), 7: lambda: node.request("leave")})
    node.attempt(training)
    (path,) = node.state.glob(f"loop-*/2/{name}")
    data = bytearray(path.read_bytes())
    data[-3] ^= 1
    path.write_bytes(data)
    assert node.attempt(training) == result
    assert node.report()["resumed_step"] == 2
    assert f"{name} is damaged" in capsys.readouterr().err


@pytest.mark.parametrize("syncs", range(6))
def test_a_kill_during_a_save_leaves_the_previous_checkpoint(node, monkeypatch, syncs):
    result, _ = undisturbed()
    calls = iter([lambda: None] * syncs + [node.kill])

    def save_and_die():
        node.request("keep")
        monkeypatch.setattr(os, "fsync", lambda _: next(calls, lambda: None)())

    training = Training({2: lambda: node.request("keep"), 7: save_and_die})
    assert node.attempt(training) is None
    assert node.last_report["saved_step"] == 2
    assert node.attempt(training) == result
    assert node.report()["resumed_step"] == 2
    assert not list(node.state.glob("loop-*/*.part"))


def test_without_space_the_save_fails_and_the_training_goes_on(node, monkeypatch):
    result, _ = undisturbed()
    reports = []

    def no_space(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", no_space)
    training = Training({2: lambda: node.request("leave"), 3: lambda: reports.append(node.report())})
    assert node.attempt(training) == result
    assert (reports[0]["state"], reports[0]["request"]) == ("failed", 1)
    assert "No space left" in reports[0]["reason"]
    assert "saved_step" not in node.report()
    assert not list(node.state.glob("loop-*/*"))


def test_a_state_folder_that_cannot_be_made_declines(node):
    result, _ = undisturbed()
    node.state.write_text("")
    assert node.attempt(leaving_after(node, 2)) == result
    assert node.report()["state"] == "declined"


@pytest.mark.parametrize(
    ("named", "used"),
    [("tmp/s", "state"), ("image/s", "state"), ("link/s", "state"), ("tmp/w/../s", "state"), ("tmp/w/s", "tmp/w/s")],
)
def test_a_folder_that_is_removed_with_the_container_is_replaced_by_the_nodes(node, capsys, named, used):
    entries = [f"={node.state}", f"+{node.state}", f"-{node.folder}/tmp", f"+{node.folder}/tmp/w"]
    (node.folder / "training-folders").write_text("".join(f"{entry}\0" for entry in entries))
    (node.folder / "link").symlink_to("tmp")
    node.environment = {"GPUN_TRAINING_STATE": str(node.folder / named)}
    training = leaving_after(node, 5)
    node.attempt(training)
    assert [path.parents[1] for path in node.folder.glob("**/loop-*/1")] == [node.folder / used]
    assert (f"so the training is saved in {node.state}" in capsys.readouterr().err) == (used != named)
    node.attempt(training)
    assert node.report()["resumed_step"] == 5


def test_without_a_folder_that_outlives_the_container_no_save_is_claimed(node):
    (node.folder / "training-folders").write_text(f"={node.state}\0-{node.folder}\0")
    assert node.attempt(leaving_after(node, 2)) is not None
    assert node.report()["state"] == "declined"
    assert "does not outlive the job's run" in node.report()["reason"]


def test_a_door_that_cannot_be_written_does_not_end_the_training(node):
    result, _ = undisturbed()
    shutil.rmtree(node.door / "reports")
    assert node.attempt(Training()) == result


def test_an_object_that_cannot_be_restored_declines(node):
    assert node.attempt(lambda: list(gpunion.resume(3).range(2))) == [0, 1]
    assert "of type int; put it into a dict" in node.report()["reason"]


@pytest.mark.parametrize("change", [{"GPUN_TRAINING_SEED": "5"}, {"SLURM_CLUSTER_NAME": "b"}, {"SLURM_JOB_ID": "8"}])
def test_another_job_in_the_same_folder_starts_at_step_0(node, change):
    training = leaving_after(node, 5)
    node.attempt(training)
    node.environment = change
    node.attempt(training)
    assert len(training.batches) == 5 + STEPS


def test_a_changed_variable_is_named_and_those_of_the_machine_are_ignored(node):
    training = leaving_after(node, 5, 6)
    node.environment = {"LR": "1", "CUDA_VISIBLE_DEVICES": "0", "MASTER_PORT": "1", "OUT": "/tmp/tmp.aaaaaaaaaa"}
    node.attempt(training)
    node.environment = {"LR": "1", "CUDA_VISIBLE_DEVICES": "3", "MASTER_PORT": "2", "OUT": "/tmp/tmp.bbbbbbbbbb"}
    node.attempt(training)
    assert node.last_report["resumed_step"] == 5
    node.environment["LR"] = "2"
    training.events = {7: node.kill}
    node.attempt(training)
    assert node.last_report["resumed_step"] == 0
    assert node.last_report["reason"] == "the saved training differs in $LR"


def test_a_checkpoint_of_another_user_is_not_loaded(node, monkeypatch, capsys):
    training = leaving_after(node, 5)
    node.attempt(training)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    node.attempt(training)
    assert node.report()["resumed_step"] == 0
    assert "belongs to another user" in capsys.readouterr().err
    # Its new files seem to be another user's too, so their save must not be claimed.
    assert "saved_step" not in node.report()


def test_with_other_data_the_objects_are_rolled_back(node, capsys):
    training = leaving_after(node, 6)
    node.attempt(training)
    training.data = [5, 6, 7, 8]
    fresh = Training()
    fresh.data = training.data
    result = node.attempt(training)
    assert "starts at step 0: cannot load its checkpoint: it was saved with other data" in capsys.readouterr().err
    assert result == node.attempt(lambda: fresh())


@pytest.mark.parametrize("failing_load", [1, 2])
def test_a_load_that_fails_half_way_is_undone(node, failing_load):
    result, _ = undisturbed()
    loads = []

    class Fragile(Model):
        def load_state_dict(self, state):
            super().load_state_dict(state)
            loads.append(state)
            if len(loads) == failing_load:
                raise KeyError("bias")

    training = leaving_after(node, 6)
    training.model = Fragile
    node.attempt(training)
    assert node.attempt(training) == result
    assert node.report()["resumed_step"] == 0


def test_equal_fits_each_get_their_own_state(node):
    def thrice(training):
        return [training(), training(), training()]

    random.seed(0)
    results = thrice(Training())
    training = leaving_after(node, STEPS + 3, 2 * STEPS + 5)
    assert [node.attempt(thrice, training) for _ in range(3)] == [None, None, results]
    assert len(training.batches) == 3 * STEPS


def test_a_sweep_that_skips_what_is_finished_loads_no_other_result(node):
    results = {}

    def sweep(training):
        for fold in ("a", "b"):
            if fold not in results:
                random.seed(fold)
                results[fold] = training()

    training = leaving_after(node, STEPS + 3)
    node.attempt(sweep, training)
    node.attempt(sweep, training)
    assert len(training.batches) == 2 * STEPS
    random.seed("b")
    assert results["b"] == Training()()


@pytest.mark.parametrize("loop", [lambda run: run.range(6), lambda run: run.batches(range(6))])
def test_range_and_batches_each_work_alone(node, loop):
    steps = []

    def program():
        values = []
        for value in loop(gpunion.resume(values)):
            values.append(value + random.random())
            steps.append(value)
            if len(steps) in (2, 3):
                node.request("leave")
        return values

    outcomes = [node.attempt(program) for _ in range(3)]
    random.seed(0)
    assert outcomes == [None, None, [value + random.random() for value in range(6)]]
    assert steps == list(range(6))


@pytest.mark.parametrize("stop", range(1, 10))
def test_two_loaders_in_an_epoch(node, stop):
    seen = []

    def program():
        run = gpunion.resume()
        for epoch in run.range(2):
            for loader in ("ab", "cde"):
                for letter in run.batches(loader):
                    seen.append(f"{epoch}{letter}")
                    if len(seen) == stop:
                        node.request("leave")

    node.attempt(program)
    node.attempt(program)
    assert seen == [f"{epoch}{letter}" for epoch in range(2) for letter in "abcde"]


def test_two_loaders_at_once_are_declined(node):
    def program():
        run = gpunion.resume()
        return [list(zip(run.batches("ab"), run.batches("cd"))) for _ in run.range(1)]

    assert node.attempt(program) == [[("a", "c"), ("b", "d")]]
    assert node.report()["state"] == "declined"


def test_finish_keeps_the_result_of_a_loop_that_is_left_early(node):
    steps = []

    def program():
        best = {}
        run = gpunion.resume(best)
        for epoch in run.range(9):
            steps.append(epoch)
            best["epoch"] = epoch
            if epoch == 2:
                run.finish()
                break
        return best

    assert node.attempt(program) == node.attempt(program) == {"epoch": 2}
    assert steps == [0, 1, 2]


def test_an_exception_of_the_program_passes_and_saves_no_result(node):
    with pytest.raises(ZeroDivisionError):
        node.attempt(Training({3: lambda: 1 / 0}))
    assert not list(node.state.glob("loop-*/*"))


def test_a_report_stays_within_the_contract(node):
    class Wordy(Model):
        def state_dict(self):
            if self.weight != 1.0:
                raise ValueError("\x1b\U0001f600" * 5000)
            return {}

    training = Training({1: lambda: node.request("keep"), 2: node.kill})
    training.model = Wordy
    node.attempt(training)
    report = node.last_report
    assert len(json.dumps(report)) <= 4096
    assert len(report["reason"]) == 256 and report["reason"].isprintable()
    assert (report["protocol"], report["pid"], report["rank"], report["ranks"]) == (1, os.getpid(), 0, 1)
