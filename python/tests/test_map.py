"""Tests `gpunion.map`. A program that raises `Killed` saves what it has, as it would for the node's request."""

import functools
import io
import itertools
import random
import threading
import types

import pytest
from conftest import Killed

import gpunion
from gpunion import _journal, _map


@pytest.fixture(autouse=True)
def check_each_batch(monkeypatch):
    monkeypatch.setattr(_map, "_CHECKING_SHARE", 1e9)


def collect(function, items, killed_at=None, batch=None):
    done = []
    for pair in gpunion.map(function, items, batch=batch):
        done.append(pair)
        if len(done) == killed_at:
            raise Killed
    return done


def square(number):
    print("call", number)
    return number * number


def calls(capsys):
    printed = capsys.readouterr()
    return [int(line.split()[1]) for line in printed.out.splitlines()], printed.err


def test_outside_a_job_it_is_a_plain_map():
    assert collect(abs, [-1, 2]) == [(-1, 1), (2, 2)]
    assert collect(lambda chunk: (len(chunk) for _ in chunk), "abc", batch=2) == [("a", 2), ("b", 2), ("c", 1)]
    for function in (lambda chunk: chunk[1:], lambda _: None, "".join):
        with pytest.raises(ValueError, match="one for each item"):
            collect(function, "ab", batch=2)
    with pytest.raises(ValueError, match="positive"):
        gpunion.map(abs, [], batch=0)


@pytest.mark.parametrize("batch", [None, 3])
def test_each_start_computes_only_the_rest(node, capsys, monkeypatch, batch):
    monkeypatch.setattr(_journal, "BUFFER_BYTES", 100)
    function = square if batch is None else lambda chunk: list(map(square, chunk))
    for killed_at in (3, 2, 6, None, None):
        done = node.attempt(collect, function, range(10), killed_at, batch)
    computed, said = calls(capsys)
    assert (done, computed) == ([(number, number**2) for number in range(10)], list(range(10)))
    assert "first 6 results are those of an earlier start" in said
    assert node.report().items() >= {"state": "done", "resumed_step": 10, "saved_step": 10}.items()


def test_random_numbers_are_those_of_an_undisturbed_run(node):
    def program(killed_at):
        own = types.SimpleNamespace(generator=random.Random(1))
        samples = gpunion.map(lambda _: (random.random(), own.generator.random()), ["the same"] * 6)
        drawn = [(sample, random.random()) for _, sample in itertools.islice(samples, killed_at)]
        if killed_at:
            raise Killed
        return drawn, random.random()

    random.seed(0)
    undisturbed = program(None)
    node.attempt(program, 3)
    assert node.attempt(program, None) == undisturbed
    assert node.report()["resumed_step"] == 3


class Scaler:
    def __init__(self, factor):
        self.settings = {"factor": factor}

    def __call__(self, number):
        return self.scale(number)

    def scale(self, number):
        return square(number) * self.settings["factor"]


def with_global(factor):
    namespace = {"square": square, "factor": factor}
    exec("def inner(n): return square(n) * factor\ndef outer(n): return inner(n)", namespace)  # noqa: S102
    return namespace["outer"]


FUNCTIONS = {
    "a constant": lambda factor: eval(f"lambda n: square(n) * {factor}"),
    "a closure": lambda factor: lambda n: square(n) * factor,
    "a default": lambda factor: lambda n, by=factor: square(n) * by,
    "a partial": lambda factor: functools.partial(lambda by, n: square(n) * by, factor),
    "a decorator": lambda factor: functools.lru_cache(lambda n: square(n) * factor),
    "a global": with_global,
    "an object": Scaler,
    "a method": lambda factor: Scaler(factor).scale,
}


@pytest.mark.parametrize("make", FUNCTIONS.values(), ids=FUNCTIONS)
def test_a_changed_function_is_computed_again(node, capsys, make):
    node.attempt(collect, make(1), range(4), 2)
    node.attempt(collect, make(1), range(4), 3)
    assert node.attempt(collect, make(2), range(4)) == [(number, 2 * number**2) for number in range(4)]
    computed, said = calls(capsys)
    assert computed == [0, 1, 2, 0, 1, 2, 3]
    assert "from item 0 on: the saved map differs in" in said


def test_another_command_line_or_variable_is_noticed(node, capsys):
    node.attempt(collect, square, range(3), 2)
    node.environment["TEMPERATURE"] = "2"
    node.attempt(collect, square, range(3))
    assert calls(capsys) == (
        [0, 1, 0, 1, 2],
        "gpunion: the map is computed from item 0 on: the saved map differs in $TEMPERATURE\n",
    )


def test_results_count_up_to_the_first_other_item(node, capsys):
    for items, killed_at in [([1, 2, 3, 4], 4), ([1, 2, 7, 4], 3), ([1, 2, 7, 4], None)]:
        done = node.attempt(collect, square, items, killed_at)
    computed, said = calls(capsys)
    assert (done, computed) == ([(1, 1), (2, 4), (7, 49), (4, 16)], [1, 2, 3, 4, 7, 4])
    assert "from item 2 on: the saved results are for other items" in said


DAMAGES = {
    "cut": lambda save: (save / "results").write_bytes((save / "results").read_bytes()[:-1]),
    "zeros": lambda save: (save / "results").write_bytes(bytes((save / "results").stat().st_size)),
    "no manifest": lambda save: (save / "manifest.json").unlink(),
    "missing": lambda save: save.rename(save.with_suffix(".part")),
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_results_count_up_to_a_damaged_save(node, capsys, damage):
    for killed_at in (2, 4, 5):
        node.attempt(collect, square, range(6), killed_at)
    damage(next(node.state.glob("map-*/2")))
    for _ in range(2):
        assert node.attempt(collect, square, range(6)) == [(number, number**2) for number in range(6)]
    computed, said = calls(capsys)
    assert computed == [0, 1, 2, 3, 4, 2, 3, 4, 5]
    assert "computed from item 2 on" in said


def collecting():
    seen = []
    return lambda number: seen.append(number) if number == 2 else None, "from item 2 on: the variable seen changes"


def counting():
    count = 0

    def function(_):
        nonlocal count
        count += 1

    return function, "from item 0 on: the variable count changes"


def writing():
    file = io.StringIO()
    return lambda number: file.write(str(number)), "uses an open file or an iterator in the variable file"


def iterating():
    numbers = itertools.count()
    return lambda _: next(numbers), "uses an open file or an iterator in the variable numbers"


def unpicklable():
    return lambda _: threading.Lock(), "from item 0 on: TypeError: cannot pickle"


@pytest.mark.parametrize("make", [collecting, counting, writing, iterating, unpicklable])
def test_a_call_that_a_replay_could_not_stand_for_is_not_saved(node, capsys, make):
    function, reason = make()
    assert len(node.attempt(collect, function, range(4))) == 4
    assert reason in capsys.readouterr().err
    assert node.report()["state"] == "declined"
    assert node.report().get("saved_step", 0) <= 2


def test_a_file_that_the_function_wrote_must_still_be_there(node, capsys):
    def draw(number):
        with open(f"{number}.png", "w") as file:
            file.write(str(square(number)))

    node.attempt(collect, draw, range(4), 3)
    (node.folder / "1.png").unlink()
    node.attempt(collect, draw, range(4))
    computed, said = calls(capsys)
    assert computed == [0, 1, 2, 1, 2, 3]
    assert "1.png has lost what the function wrote" in said


def test_a_loop_that_appends_is_warned(node, capsys):
    def program():
        for _, result in gpunion.map(abs, [1]):
            with open("out.jsonl", "a") as file:
                print(result, file=file)

    node.attempt(program)
    assert "out.jsonl is there twice" in capsys.readouterr().err


def test_a_request_is_answered_during_a_call_and_a_leave_holds_the_program(node):
    def wait_for(**wanted):
        while not node.report().items() >= wanted.items():
            threading.Event().wait(0.01)

    withdrawn = []

    def withdraw():
        withdrawn.append(True)
        node.withdraw()

    class Slow(threading.Thread):
        """The map does not look into a thread, so it does not see the node change."""

        def __call__(self, number):
            if number == 2:
                self.leave()
            return number

    def leave():
        node.request("keep")
        wait_for(state="saved", request=1, saved_step=2)
        node.request("leave")
        wait_for(state="saved", request=2, saved_step=2)
        threading.Timer(0.2, withdraw).start()

    def program():
        function = Slow()
        function.leave = leave
        return [bool(withdrawn) for _ in gpunion.map(function, range(4))]

    assert node.attempt(program) == [False, False, True, True]
