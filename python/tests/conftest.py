import json
import os
import random

import pytest

from gpunion import _fit, _folders, _hooks, _logs, _messages, _program, _writers


class Killed(BaseException):
    """Stands for the node's SIGKILL."""


class Node:
    """Plays the node for programs that run in the test's own process."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.door = folder / "door"
        self.state = folder / "state"
        self.attempts = 0
        self.requests = 0
        self.environment = {}
        # What happens while a fit waits after a `leave`.
        self.while_waiting = self.kill
        self._monkeypatch = monkeypatch
        (self.door / "reports").mkdir(parents=True)
        monkeypatch.chdir(folder)
        monkeypatch.setattr(_fit.time, "sleep", lambda _: self.while_waiting())
        # pytest's output counts as the job's, or each save would copy it as a log.
        inherited = [writer.path for writer in _writers.of_this_process()]
        outputs = _folders.outputs
        monkeypatch.setattr(_folders, "outputs", lambda door: [*outputs(door), *inherited])

    def kill(self):
        self.last_report = self.report()
        raise Killed

    def request(self, kind):
        self.requests += 1
        (self.door / "request").write_text(f"{self.requests} {kind}\n")

    def withdraw(self):
        (self.door / "request").unlink()

    def report(self):
        (path,) = (self.door / "reports").glob("*.json")
        return json.loads(path.read_text())

    def variables(self):
        return {
            "GPUN_TRAINING_DOOR": str(self.door),
            "GPUN_TRAINING_STATE": str(self.state),
            "GPUN_TRAINING_SEED": "1234",
            "SLURM_JOB_ID": "7",
            "SLURM_RESTART_COUNT": str(self.attempts),
            "PATH": os.environ["PATH"],
            **self.environment,
        }

    def attempt(self, program, *arguments):
        """Returns the program's result, or `None` if it was killed."""
        self._monkeypatch.setattr(_hooks, "first_environment", self.variables())
        self.attempts += 1
        _program.describe.cache_clear()
        _program._first_start.cache_clear()
        _program._description.cache_clear()
        _messages._said.clear()
        _fit.live.clear()
        _logs._appended.clear()
        random.seed(0)
        # The calling code is part of a fit's identity, up to the main module.
        main = {"__name__": "__main__", "program": program, "arguments": arguments}
        try:
            return eval(compile("program(*arguments)", "<job>", "eval"), main)
        except Killed:
            return None
        finally:
            (self.door / "request").unlink(missing_ok=True)


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Node(tmp_path, monkeypatch)
