"""The suite's result: one table, and the same as JSON. Both are written after each row, and keep earlier stages' rows."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from host import Failure, Unfit

PASSED, FAILED, DECLINED, NOT_RUN = "passed", "FAILED", "declined", "not run"


class Declined(Exception):
    """The node has not saved a program, and has said why."""


class Report:
    def __init__(self, folder: Path, machine: dict[str, str]) -> None:
        self.file = folder / "report.json"
        self.machine = machine
        self.rows: list[dict[str, str]] = json.loads(self.file.read_text())["rows"] if self.file.exists() else []

    def add(self, case: str, outcome: str, detail: str) -> None:
        row = {"case": case, "outcome": outcome, "detail": " ".join(detail.split())}
        print("{outcome:9}{case}: {detail}".format(**row), flush=True)
        self.rows = [earlier for earlier in self.rows if earlier["case"] != case] + [row]
        self.file.write_text(json.dumps({"machine": self.machine, "rows": self.rows}, indent=1))
        self.file.with_suffix(".md").write_text(self.table())

    def passed(self, case: str, detail: str) -> None:
        self.add(case, PASSED, detail)

    @contextlib.contextmanager
    def trying(self, *cases: str) -> Iterator[None]:
        """Record an error for those of these cases that get no row meanwhile, and go on."""
        earlier = list(self.rows)
        try:
            yield
        except (Failure, Declined, Unfit) as error:
            outcome = {Failure: FAILED, Declined: DECLINED, Unfit: NOT_RUN}[type(error)]
            done = [row["case"] for row in self.rows if not any(row is old for old in earlier)]
            for case in cases:
                if case not in done:
                    self.add(case, outcome, str(error))

    def has_failed(self) -> bool:
        return any(row["outcome"] == FAILED for row in self.rows)

    def table(self) -> str:
        facts = ", ".join(f"{name}: {value}" for name, value in self.machine.items())
        rows = ["| " + " | ".join(text.replace("|", r"\|") for text in row.values()) + " |" for row in self.rows]
        return "\n".join([facts, "", "| case | outcome | detail |", "| --- | --- | --- |", *rows, ""])
