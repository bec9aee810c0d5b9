"""The variables of plain loops. Each program is stopped after every step in turn."""

import argparse
import builtins
import random
import sys
import textwrap
import weakref

import pytest

import gpunion
from gpunion import _files, _flow, _marks, _stack, _variables

PARTS = """
import collections, io, itertools, logging, os, random, time
import gpunion

class Box:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count

def bar(items):
    yield from items

run = gpunion.resume()
"""

# Each program calls `step` in each step, and sets `result`.
RESTORED = {
    "best loss, global step and halved rate": """
        best, steps, rate = float("inf"), 0, 1.0
        for epoch in run.range(3):
            rate /= 2
            total = 0
            for value in run.batches([1, 2, 3]):
                steps += 1
                total += value * rate * random.random()
                step(steps, rate)
            best = min(best, total)
        result = best, steps, rate, total, value, epoch
    """,
    "prefetched batch": """
        x, y = [random.random()], (0, "first")
        for number in run.range(5):
            step(x, y)
            x, y = [random.random()], (number, "later")
        result = x, y
    """,
    "containers": """
        table = collections.defaultdict(lambda: 7)
        window, seen, counts = collections.deque(maxlen=2), set(), collections.Counter()
        history = {"losses": []}
        losses = history["losses"]
        append = losses.append
        for number in run.range(5):
            append(random.random())
            window.append(number), seen.add(number), counts.update([number % 2])
            table[number] += 1
            step(history, window, counts)
        result = history, losses is history["losses"], seen, dict(table)
    """,
    "swapped lists, and a choice among constant objects": """
        front, back, boxes = [0], [0], [Box(), Box()]
        first, current = front, boxes[0]
        for number in run.range(5):
            front.append(number)
            step(first, front, back, boxes.index(current))
            front, back, current = back, front, boxes[1 - boxes.index(current)]
        result = first, front, back
    """,
    "top that depends on a counter and a generator": """
        steps, flag, own = 0, False, random.Random(1)
        for epoch in run.range(3):
            flag = not flag
            data = [steps + own.random() for _ in range(3)]
            for value in run.batches(tuple(data)):
                steps += 1
                step(value, flag, own.random())
        result = steps, flag
    """,
    "value that only the top reads": """
        last = None
        for epoch in run.range(3):
            scale = 1 if last is None else last[0]
            for value in run.batches([1, 2]):
                step(scale * value)
            last = [random.random()]
        result = last
    """,
    "split over functions": """
        def train_one_epoch(history, offset):
            total, seen = 0.0, []
            for number, value in enumerate(run.batches([1, 2, 3])):
                total += value * random.random()
                seen.append(value)
                history.append(offset + number)
                step(number, total, seen)
            return total

        def train(history):
            def note(total):
                nonlocal best
                best = max(best, total)

            best, sums = 0, 0
            for epoch in run.range(3):
                sums += train_one_epoch(history, len(history))
                note(sums % 1)
            return best, sums

        history = []
        result = train(history), history
    """,
    "enumerate behind a wrapper": """
        for count, epoch in enumerate(run.range(3), 1):
            for number, value in enumerate(bar(run.batches(iter("abc")))):
                step(count, number, value)
        result = count, number
    """,
    "enumerate around all epochs": """
        def batches():
            for epoch in run.range(3):
                yield from run.batches("ab")

        for number, value in enumerate(batches()):
            step(number, value)
        result = number
    """,
    "other names of what is passed in a dict": """
        env, losses = random.Random(1), []
        state = {"env": [env], "losses": losses}
        run = gpunion.resume(state)
        for epoch in run.range(2):
            for value in run.batches("ab"):
                if epoch:
                    losses.append(env.random())
                step(state["losses"])
        result = state["losses"]
    """,
    "bystanders and variables of one step": """
        log, text, started = logging.getLogger("x"), io.StringIO(), time.perf_counter()
        schedule = Box()
        for epoch in run.range(2):
            schedule.count = epoch
            for value in run.batches([1, 2]):
                for _ in range(2):
                    with open(os.devnull) as file:
                        output = Box()
                text.write("."), log.debug("step")
                step(output.add(), schedule.count)
        result = 0
    """,
    "file that is opened in the first step": """
        lines = None
        for number in run.range(3):
            if lines is None:
                lines = io.StringIO()
            step(lines.write("."))
        result = 0
    """,
}

# The body of a loop over `value`, what comes before it, and the name that the resumption must give.
NAMED = {
    "object": ("env = Box()", "env.add()", "env"),
    "object in a container": ("envs = {'a': [Box()]}", "envs['a'][0].add()", "envs"),
    "method": ("add = Box().add", "add()", "add"),
    "iterator": ("numbers = itertools.count()", "next(numbers)", "numbers"),
    "closure": ("tick = (lambda seen: lambda: seen.append(1))([])", "tick()", "tick"),
    "object that is replaced": ("last = Box()", "new = Box(); new.count = last.add(); last = new", "last"),
    "class attribute": ("class Counts: steps = 0", "Counts.steps += 1", "Counts"),
    "class attribute behind an object": ("box = type('Shared', (), {'seen': []})()", "box.seen.append(1)", "box"),
    "buffer": ("import array; data = array.array('i', [0])", "data[0] += 1", "data"),
    "library in C": ("import ctypes; library = ctypes.CDLL(None)", "library.rand()", "library"),
    "private name": ("_count = 0", "_count += 1", "_count"),
}


class Script:
    """Runs a text as a module, or as the body of a function."""

    def __init__(self, node, text, *, in_function=False, stops=()):
        text = textwrap.dedent(text)
        if in_function:
            text = f"def main():\n{textwrap.indent(text, '    ')}\n    return result\nresult = main()"
        self.code = compile(PARTS + text, "script.py", "exec")
        self.node = node
        self.stops = stops
        self.steps = []

    def __call__(self, **names):
        # The package does not look at names with two underscores, so it leaves the test's records alone.
        names.update(__name__="__main__", __builtins__={**vars(builtins), "step": self.step})
        exec(self.code, names)  # noqa: S102
        return [names.get("result")]

    def step(self, *values):
        self.steps.append(repr(values))
        if len(self.steps) in self.stops:
            self.node.request("leave")


def undisturbed(text, **settings):
    random.seed(0)
    script = Script(None, text, **settings)
    return script(), script.steps


def resumptions(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if "resumes" in line or "had finished" in line]


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize("name", RESTORED)
def test_stops_change_nothing_and_a_finished_loop_has_its_variables(node, capsys, name, in_function):
    result, steps = undisturbed(RESTORED[name], in_function=in_function)
    script = Script(node, RESTORED[name], in_function=in_function, stops=range(1, len(steps) + 1))
    assert [node.attempt(script) for _ in range(len(steps) + 1)] == [None] * len(steps) + [result]
    assert script.steps == steps
    lines = resumptions(capsys)
    assert len(lines) == len(steps) and not any("without" in line for line in lines), lines
    assert "reason" not in node.report()


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize("name", NAMED)
def test_what_cannot_be_saved_is_named_at_the_first_save_and_at_the_resumption(node, capsys, name, in_function):
    before, body, variable = NAMED[name]
    text = f"{before}\nfor value in run.range(5):\n    {body}\n    step()\nresult = 0"
    script = Script(node, text, in_function=in_function, stops=[2, 3])
    node.attempt(script)
    assert f"the loop may change {variable}, which cannot be saved; the result may differ" in capsys.readouterr().err
    assert "reason" not in node.last_report
    node.attempt(script)
    assert f"training resumes at step 2 without {variable}; the result may differ" in capsys.readouterr().err
    assert [node.last_report[key] for key in ("state", "resumed_step", "reason")] == ["saved", 2, f"without {variable}"]


@pytest.mark.parametrize(
    ("loop", "missing"),
    [
        ("meter = Box()\n    for value in run.batches('abcd'):\n        meter.add()", "meter"),
        ("for value in itertools.islice(run.batches('abcd'), 3):", "the place of islice()"),
        ("for value in zip(run.batches('abcd'), 'efgh'):", "the place of zip()"),
    ],
)
def test_what_is_carried_within_an_epoch_is_named(node, loop, missing):
    script = Script(node, f"for epoch in run.range(2):\n    {loop}\n        step()", stops=[2])
    node.attempt(script)
    node.attempt(script)
    assert node.report()["reason"] == f"without {missing}"


def test_times_and_things_of_the_machine_are_those_of_the_new_attempt(node):
    text = """
        def train_one_epoch(folder, gpu):
            for value in run.batches("ab"):
                step(folder, gpu, device)

        device, last, deadline, previous = f"cuda:{attempt}", time.monotonic(), time.time() + 9, None
        own = last, deadline
        for epoch in run.range(2):
            if attempt == 1 and epoch == 1:
                result = (last, deadline) == own, previous is not None
            train_one_epoch(f"/scratch/{attempt}", attempt)
            previous = last = time.monotonic()
            deadline = time.time() + 9
    """
    script = Script(node, text, stops=[3])
    node.attempt(lambda: script(attempt=0))
    assert node.attempt(lambda: script(attempt=1)) == [(True, True)]
    assert script.steps[-1] == repr(("/scratch/1", 1, "cuda:1"))


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_name_of_a_file_is_restored_only_with_the_file(node, is_kept):
    text = """
        best = None
        for number in run.range(3):
            if number == 0:
                best = "./best"
                open(best, "w").close()
            step(best)
    """
    script = Script(node, text, stops=[1])
    node.attempt(script)
    if not is_kept:
        (node.folder / "best").unlink()
    node.attempt(script)
    expected = ("('./best',)", None) if is_kept else ("(None,)", "without best")
    assert (script.steps[-1], node.report().get("reason")) == expected


def test_a_flag_does_not_keep_the_loop_from_setting_up_what_is_not_saved(node):
    text = """
        is_first = True
        for number in run.range(3):
            if is_first:
                lines, is_first = io.StringIO(), False
            step(lines.write("."))
    """
    script = Script(node, text, stops=[1])
    node.attempt(script)
    node.attempt(script)
    assert (len(script.steps), node.report()["reason"]) == (3, "without is_first")


def test_a_signal_does_not_end_the_next_attempt(node):
    text = """
        import signal

        def note_signal(*_):
            global must_stop
            must_stop = True

        must_stop = False
        signal.signal(signal.SIGUSR1, note_signal)
        for epoch in run.range(2):
            for value in run.batches("ab"):
                if (epoch, value) == (0, "a"):
                    signal.raise_signal(signal.SIGUSR1)
                step()
            if must_stop:
                break
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    """
    script = Script(node, text, stops=[1])
    node.attempt(script)
    node.attempt(script)
    assert len(script.steps) == 4


def test_constant_data_is_neither_saved_nor_looked_at_in_a_step(node, monkeypatch):
    marked = []
    mark = _marks.Marker.mark
    monkeypatch.setattr(_marks.Marker, "mark", lambda *arguments: marked.append(len(script.steps)) or mark(*arguments))
    text = """
        data = list(range(500_000))
        for number in run.range(9):
            step(data[number])
    """
    script = Script(node, text, stops=[5])
    node.attempt(script)
    assert set(marked) == {0, 5}
    assert node.last_report["bytes"] < 20_000


def test_a_value_that_is_too_large_is_named(node, monkeypatch):
    monkeypatch.setattr(_variables, "BYTES_MAX", 0)
    text = """
        buffer, count = [0] * 100_000, 0
        for number in run.range(3):
            buffer[12_345] += 1
            count += 1
            step()
        result = count
    """
    script = Script(node, text, stops=[2])
    node.attempt(script)
    assert (node.attempt(script), node.report()["reason"]) == ([3], "without buffer")


def test_values_that_the_program_has_dropped_are_freed(node):
    class Tensor:
        pass

    def program():
        batch = [Tensor()]
        references = [weakref.ref(batch[0])]
        for _ in gpunion.resume().range(3):
            batch = [Tensor()]
            references.append(weakref.ref(batch[0]))
            node.request("keep")
            alive = [reference() is not None for reference in references]
        return alive

    assert node.attempt(program) == [False, False, False, True]


def test_with_other_data_the_variables_are_rolled_back(node):
    text = """
        steps, history = 0, []
        for count, epoch in enumerate(run.range(3)):
            for value in run.batches(data):
                steps += 1
                step()
            history.append((count, steps))
        result = history
    """
    script = Script(node, text, stops=[3])
    node.attempt(lambda: script(data="ab"))
    assert node.attempt(lambda: script(data="abc")) == [[(0, 3), (1, 6), (2, 9)]]


def test_a_module_that_the_program_imports_has_its_variables_back(node):
    text = """
        helpers = type(os)("helpers")
        helpers.__file__ = "helpers.py"
        exec("count = 0\\ndef tick():\\n    global count\\n    count += 1\\n    return count", vars(helpers))
        for number in run.range(4):
            result = helpers.tick()
            step()
    """
    script = Script(node, text, stops=[2])
    assert [node.attempt(script), node.attempt(script)] == [None, [4]]


@pytest.mark.parametrize("is_own_newer", [False, True])
def test_a_program_that_loads_its_own_checkpoint_resumes_from_the_newer_one(node, capsys, is_own_newer):
    text = """
        start, total = eval(open("own").read()) if os.path.exists("own") else (0, 0)
        settings = {"rate": 1 / (start + 1)}
        run = gpunion.resume(settings)
        for epoch in run.range(start, 4):
            for value in run.batches([1, 2, 3]):
                total += value * epoch
                step(total)
            with open("own", "w") as file:
                file.write(repr((epoch + 1, total)))
        result = total
    """
    script = Script(node, text, stops=[4, 8, 12])
    node.attempt(script)
    if is_own_newer:
        (node.folder / "own").write_text("(2, 6)")
        script.stops = [6, 10]
    assert [node.attempt(script) for _ in range(3)] == [None, None, [36]]
    assert len(script.steps) == (10 if is_own_newer else 12)
    said = capsys.readouterr().err
    assert ("own checkpoint is newer" in said, "differs" in said) == (is_own_newer, False)


def test_an_object_that_is_passed_in_a_dict_is_back_in_its_variable(node):
    def program():
        env = argparse.Namespace(count=0)
        for number in gpunion.resume({"env": env}).range(3):
            env.count += 1
            if number == 1:
                node.request("leave")
        return env.count

    assert [node.attempt(program), node.attempt(program)] == [None, 3]
    assert "env" not in node.report().get("reason", "")


def test_a_save_of_an_older_version_is_loaded_without_the_variables(node, monkeypatch):
    dump = _files.dump

    def dump_as_before(saved, file):
        if "files" in saved:
            saved = {key: saved[key] for key in saved.keys() - {"variables", "counters", "epochs left"}}
            saved["files"] = saved["files"][:-1]
        dump(saved, file)

    monkeypatch.setattr(_files, "dump", dump_as_before)
    script = Script(node, "for epoch in run.range(3):\n    for value in run.batches('ab'): step()", stops=[3])
    node.attempt(script)
    node.attempt(script)
    assert (len(script.steps), node.report()["reason"]) == (6, "without the loop's variables")


def test_a_failure_to_follow_the_variables_costs_only_them(node, monkeypatch):
    monkeypatch.setattr(_flow, "of", None)
    script = Script(node, "for number in run.range(3):\n    step()", stops=[1])
    node.attempt(script)
    node.attempt(script)
    assert (len(script.steps), node.report()["reason"]) == (3, "without the loop's variables")


def test_packages_in_a_folder_of_any_name_are_not_the_program(tmp_path, monkeypatch):
    (tmp_path / "offer/torch-2.10.0.dist-info").mkdir(parents=True)
    (tmp_path / "src/mine.egg-info").mkdir(parents=True)
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path / "offer"), str(tmp_path / "src")])
    assert not _stack.is_of_program(str(tmp_path / "offer/torch/__init__.py"))
    assert _stack.is_of_program(str(tmp_path / "src/mine.py"))


@pytest.mark.parametrize(("source", "partial"), [("iter(range(9))", True), ("range(9)", None)])
def test_a_save_that_lacks_a_variable_tells_the_node(node, source, partial):
    text = f"numbers = {source}\nfor epoch in run.range(3):\n    next(iter(numbers))\n    step()"
    node.attempt(Script(node, text, stops=[1]))
    assert node.last_report.get("partial") is partial
