"""A large save is copied to the state folder while the training goes on, or is left in the spool for the node."""

import errno
import shutil
import threading

import pytest
from test_loop import STEPS, Training, leaving_after, undisturbed

from gpunion import _new_save


class Link:
    """Holds back the copies to the state folder until it is opened, or the save stops copying."""

    def __init__(self, monkeypatch):
        self.failure = None
        self._is_open = threading.Event()
        copy = _new_save.Save._copy

        def slow_copy(save, name):
            while not (self._is_open.wait(0.001) or save._stops_copying.is_set()):
                pass
            if self.failure:
                raise self.failure
            copy(save, name)

        monkeypatch.setattr(_new_save.Save, "_copy", slow_copy)

    def open(self):
        self._is_open.set()
        for thread in threading.enumerate():
            if thread.name == "gpunion-save":
                thread.join()

    def close(self):
        self._is_open.clear()


@pytest.fixture
def link(node, monkeypatch):
    monkeypatch.setattr(_new_save, "LARGE_BYTES", 0)
    (node.door / "spool").mkdir()
    (node.door / "spool-room").write_text(f"{1 << 30}\n")
    (node.folder / "training-folders").write_text(f"={node.state}\0+{node.folder}\0")
    return Link(monkeypatch)


def spooled_files(node):
    return [path for path in (node.door / "spool").rglob("*") if path.is_file()]


def resumed_step(node, link, *, delivers=True):
    """Plays the node after the job's end, and runs the next attempt."""
    if delivers:
        shutil.copytree(node.door / "spool", node.state, ignore=shutil.ignore_patterns("*.part"), dirs_exist_ok=True)
    for path in spooled_files(node):
        path.unlink()
    link.open()
    return node.attempt(Training()), node.report()["resumed_step"]


def test_the_training_goes_on_while_a_save_is_copied_and_reports_it_only_afterwards(node, link):
    result, _ = undisturbed()
    early = []
    events = {2: lambda: node.request("keep"), 5: lambda: early.append(node.report()), 6: link.open, 8: node.kill}
    node.attempt(Training(events))
    assert "saved_step" not in early[0]
    assert [node.last_report.get(key) for key in ("state", "request", "saved_step", "spooled")] == ["saved", 1, 2, None]
    assert not spooled_files(node)
    assert resumed_step(node, link) == (result, 2)


@pytest.mark.parametrize("stop", [3, 5, STEPS])
def test_a_leave_waits_for_no_copy(node, link, stop):
    result, _ = undisturbed()
    node.attempt(Training({2: lambda: node.request("keep"), stop: lambda: node.request("leave")}))
    assert [node.last_report[key] for key in ("request", "saved_step", "spooled")] == [2, stop, True]
    assert resumed_step(node, link) == (result, stop)


@pytest.mark.parametrize("stop", [7, STEPS])
def test_the_previous_save_stays_until_the_spool_has_arrived(node, link, stop):
    result, _ = undisturbed()
    events = {2: lambda: node.request("keep"), 3: link.open, 4: link.close, stop: lambda: node.request("leave")}
    node.attempt(Training(events))
    assert resumed_step(node, link, delivers=False) == (result, 2)


def test_after_a_withdrawn_leave_the_save_reaches_the_state_folder_without_the_node(node, link):
    result, _ = undisturbed()
    node.while_waiting = node.withdraw
    node.attempt(Training({2: lambda: node.request("leave"), 4: link.open, 6: node.kill}))
    assert "spooled" not in node.last_report
    assert not spooled_files(node)
    assert resumed_step(node, link) == (result, 2)


def test_a_request_during_a_copy_gets_a_save_of_its_own(node, link):
    events = dict.fromkeys([2, 3], lambda: node.request("keep"))
    node.attempt(Training({**events, 5: link.open, 6: link.open, 7: node.kill}))
    assert (node.last_report["request"], node.last_report["saved_step"]) == (2, 5)


def test_a_copy_that_fails_is_reported_and_leaves_nothing(node, link):
    link.failure = OSError(errno.EDQUOT, "Disk quota exceeded")
    node.attempt(Training({2: lambda: node.request("keep"), 3: link.open, 5: node.kill}))
    assert (node.last_report["state"], node.last_report["request"]) == ("failed", 1)
    assert "quota" in node.last_report["reason"] and "saved_step" not in node.last_report
    assert not spooled_files(node) and not list(node.state.glob("loop-*/*"))


def test_a_spool_without_room_is_not_used(node, link):
    result, _ = undisturbed()
    (node.door / "spool-room").write_text("1\n")
    node.attempt(leaving_after(node, 5))
    assert "spooled" not in node.last_report and not spooled_files(node)
    assert resumed_step(node, link) == (result, 5)


def count_saves(node):
    return len(list(node.state.glob("loop-*/[0-9]*")))


def offer_state_room(node, size):
    (node.door / "state-room").write_text(f"{size}\n")
    (node.folder / "training-folders").write_text(f"={node.state}\0+{node.folder}\0")


@pytest.mark.parametrize(("is_sealed", "kept"), [(False, 2), (True, 1)])
def test_there_are_never_three_saves_and_a_sealed_job_keeps_only_the_newest(node, monkeypatch, is_sealed, kept):
    if is_sealed:
        offer_state_room(node, 1 << 30)
    counts = []
    commit = _new_save.Save.commit
    monkeypatch.setattr(_new_save.Save, "commit", lambda *given: (counts.append(count_saves(node)), commit(*given)))
    node.attempt(Training({**dict.fromkeys([2, 3, 4, 5], lambda: node.request("keep")), 7: node.kill}))
    assert (counts, count_saves(node)) == ([1, 2, 2, 2], kept)


def test_a_save_without_room_on_the_node_is_announced_by_the_one_before_and_leaves_that(node, capsys):
    result, _ = undisturbed()
    node.attempt(leaving_after(node, 2))
    size = node.last_report["bytes"]
    shutil.rmtree(node.state)
    offer_state_room(node, size * 3 // 2)
    node.attempt(Training({**dict.fromkeys([2, 4], lambda: node.request("keep")), 6: node.kill}))
    assert (node.last_report["state"], node.last_report["saved_step"]) == ("failed", 2)
    assert "sbatch --tmp" in node.last_report["reason"] and count_saves(node) == 1
    assert "the next save of the training will fail" in capsys.readouterr().err
    offer_state_room(node, 1 << 30)
    assert (node.attempt(Training()), node.report()["resumed_step"]) == (result, 2)


def test_a_lack_of_memory_ends_the_program_and_keeps_the_save(node, monkeypatch):
    def run_out(*_):
        raise MemoryError

    node.attempt(leaving_after(node, 5))
    with monkeypatch.context() as patches, pytest.raises(Exception, match="cannot resume at step 5: .* memory"):
        patches.setattr(Training().model, "load_state_dict", run_out)
        node.attempt(Training())
    node.attempt(Training())
    assert node.report()["resumed_step"] == 5
