"""What `gpun try` is told about a resumed training or map, and how far a map is."""

import math
import threading

import pytest
from conftest import Killed
from test_loop import Model, leaving_after
from test_map import collect, square

import gpunion
from gpunion import _comparison, _journal, _map

NAN = math.nan


@pytest.fixture
def rehearsal(node, monkeypatch):
    node.environment = {"GPUN_TRAINING_REHEARSAL": "1"}
    monkeypatch.setattr(_map, "_CHECKING_SHARE", 1e9)
    return node


@pytest.mark.parametrize(
    ("resumed", "verdict"),
    [
        ([101, 101, 101, 101, NAN, 7], "equal"),
        ([101.05, 101, 100.95, 101, NAN, 7], "close"),
        ([99, 101, 101, 101, NAN, 7], "close"),
        ([100.5, 100.5, 101, 101, NAN, 7], "different"),
        ([NAN, 101, 101, 101, 101, 7], "different"),
        ([101, 101, 99, 101, NAN, 7.001], "different"),
        ([], None),
    ],
)
def test_a_difference_is_measured_against_the_effect_of_the_steps(tmp_path, resumed, verdict):
    def samples(numbers):
        return {str(index): [number] for index, number in enumerate(numbers)}

    path = tmp_path / "samples"
    _comparison.write(path, (1, 2), samples([100] * 4 + [NAN, 7]), samples([101] * 4 + [NAN, 7]))
    assert _comparison.of_states(path, samples(resumed)) == verdict


@pytest.mark.parametrize(
    ("resumed", "verdict"),
    [
        ([{"text": "a", "score": 1.0}, (2, NAN)], "equal"),
        ([{"text": "a", "score": 1.001}, (2, NAN)], "close"),
        ([{"text": "a", "score": 1.1}, (2, NAN)], "different"),
        ([{"text": "b", "score": 1.0}, (2, NAN)], "different"),
        ([{"text": "a", "score": 1.0}, (3, NAN)], "different"),
        ([{"text": "a", "score": 1.0}, (2, 0.0)], "different"),
        ([{"text": "a", "score": 1.0}], "different"),
    ],
)
def test_only_the_floats_of_results_may_differ_a_little(resumed, verdict):
    assert _comparison.of_results([{"text": "a", "score": 1.0}, (2, NAN)], resumed) == verdict


def test_equal_sets_are_equal_in_any_order():
    assert _comparison.of_results([{0, 8}], [{8, 0}]) == "equal"


@pytest.mark.parametrize(("step_ms", "save_ms", "count"), [(0, 0, 5), (2000, 0, 2), (14000, 0, 1), (9000, 15000, 0)])
def test_the_compared_steps_leave_time_for_the_move(step_ms, save_ms, count):
    assert _comparison.steps_after_save(step_ms, save_ms) == count


class Forgetful(Model):
    def load_state_dict(self, state):
        self.weight = 1e6


@pytest.mark.parametrize(
    ("model", "stop", "verdict", "batches"),
    [(Model, 2, "equal", 17), (Forgetful, 2, "different", 17), (Model, 9, None, 12)],
)
def test_a_rehearsal_trains_on_after_its_save_and_the_next_attempt_repeats_that(
    rehearsal, model, stop, verdict, batches
):
    training = leaving_after(rehearsal, stop)
    training.model = model
    rehearsal.attempt(training)
    assert rehearsal.last_report["state"] == "saved"
    rehearsal.attempt(training)
    assert (rehearsal.report().get("comparison"), len(training.batches)) == (verdict, batches)


def test_a_rehearsal_reports_its_save_only_with_the_samples(rehearsal):
    training = leaving_after(rehearsal, 2)
    reports = []
    training.events.update(dict.fromkeys([7, 8], lambda: reports.append(rehearsal.report())))
    rehearsal.attempt(training)
    assert rehearsal.last_report["saved_step"] == 2
    rehearsal.attempt(training)
    assert [(each.get("saved_step"), each.get("comparison")) for each in reports] == [(None, None), (2, "pending")]


@pytest.mark.parametrize(("second", "verdict"), [("1", "equal"), ("1.001", "close"), ("2", "different")])
def test_a_rehearsed_map_computes_its_last_batches_again(rehearsal, capsys, second, verdict):
    def scaled(number):
        with open("factor") as file:
            return square(number) * float(file.read())

    for factor, killed_at in (("1", 5), (second, None)):
        (rehearsal.folder / "factor").write_text(factor)
        rehearsal.attempt(collect, scaled, range(6), killed_at)
    assert capsys.readouterr().out.split()[1::2] == list("012342345")
    assert rehearsal.report()["comparison"] == verdict


@pytest.mark.parametrize("total", [10, None])
def test_a_map_reports_its_progress(node, monkeypatch, total):
    monkeypatch.setattr(_journal, "_PROGRESS_INTERVAL_S", 0)

    def program(last):
        for number, _ in gpunion.map(abs, range(10) if total else iter(range(10))):
            if number == last:
                while (report := node.report())["items_done"] <= last:
                    threading.Event().wait(0.01)
                reports.append((report["items_done"], report.get("items_total"), "items_left_s" in report))
                raise Killed

    reports = []
    for last in (3, 1, 6):
        node.attempt(program, last)
    assert reports == [(4, total, bool(total)), (4, total, False), (7, total, bool(total))]
