"""The folder through which the node asks for a save and a process answers."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from . import _job
from ._messages import guard

PROTOCOL = 1
_REASON_MAX = 256

# Processes in different containers can have the same pid.
_NAME_PREFIX = os.urandom(8).hex()
# The processes in which a fit has stopped before its end. Their later fits replace its report, and so repeat this.
_pids_with_unfinished_fit: set[int] = set()


def note_unfinished_fit() -> None:
    """Makes the next reports tell the node that this process's saves are still needed."""
    _pids_with_unfinished_fit.add(os.getpid())


def reporting_pids() -> list[str]:
    """Returns the processes on this node that have reported a fit through this package."""
    names = os.listdir(os.path.join(_job.variable("GPUN_TRAINING_DOOR"), "reports"))
    return [os.path.splitext(name)[0].rpartition("-")[2] for name in names]


class Request(NamedTuple):
    number: int
    leave: bool


NO_REQUEST = Request(0, leave=False)


def parse_request(text: bytes) -> Request:
    words = text.split()
    if len(words) != 2 or not words[0].isdigit() or int(words[0]) == 0 or words[1] not in (b"keep", b"leave"):
        return NO_REQUEST
    return Request(int(words[0]), leave=words[1] == b"leave")


class Door:
    """One fit's view of the door. No method raises."""

    def __init__(self, fit: str, rank: int, ranks: int) -> None:
        folder = _job.variable("GPUN_TRAINING_DOOR")
        self._request_path = os.path.join(folder, "request")
        self._report_stem = os.path.join(folder, "reports", f"{_NAME_PREFIX}-{os.getpid()}")
        self._report: dict[str, object] = {"protocol": PROTOCOL, "fit": fit, "rank": rank, "ranks": ranks}

    def request(self) -> Request:
        # Most steps find no request, and a failed `open` takes several times as long as this test.
        if not os.access(self._request_path, os.F_OK):
            return NO_REQUEST
        try:
            with open(self._request_path, "rb", buffering=0) as file:
                return parse_request(file.read(64))
        except OSError:
            return NO_REQUEST

    def report(self, **changes: object) -> None:
        """Changes keys of the report and writes it. `None` removes a key."""
        self._report.update(changes, pid=os.getpid(), unfinished=os.getpid() in _pids_with_unfinished_fit or None)
        report = {key: value for key, value in self._report.items() if value is not None}
        if "reason" in report:
            reason = str(report["reason"])[:_REASON_MAX]
            report["reason"] = "".join(letter if letter.isprintable() else " " for letter in reason)
        with guard("report to the node"):
            with open(f"{self._report_stem}.tmp", "w", encoding="ascii") as file:
                file.write(json.dumps(report))
            os.replace(f"{self._report_stem}.tmp", f"{self._report_stem}.json")

    def keep_report(self) -> None:
        """Writes the report again if it is missing, for example after a restore from memory."""
        if not os.access(f"{self._report_stem}.json", os.F_OK):
            self.report()
