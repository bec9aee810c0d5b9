"""Which loops `python -m gpunion` attaches, how it runs a script, and which of a training's files a save holds."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

from gpunion import _model_files, _script


@pytest.mark.parametrize(
    ("header", "is_attached"),
    [
        ("epoch in range(10)", True),
        ("epoch_idx in tqdm.tqdm(range(1, n + 1), desc='a')", True),
        ("e in range(args.start, args.epochs + 1)", True),
        ("_ in trange(config['NUM_EPOCHS'], leave=False)", True),
        ("step in range(steps_per_epoch)", False),
        ("step in range(epochs * len(loader))", False),
        ("epoch_step in range(10)", False),
        ("epoch in epochs", False),
        ("number, epoch in enumerate(range(3))", False),
    ],
)
def test_loops_over_epochs_are_known_by_their_names(header, is_attached):
    assert bool(list(_script._loops(ast.parse(f"def main():\n  for {header}: pass")))) == is_attached


@pytest.mark.parametrize("is_in_job", [False, True])
def test_a_script_runs_as_it_does_under_python(node, is_in_job):
    Path("code").mkdir()
    Path("code/beside.py").touch()
    lines = ["import sys, beside", "for epoch in range(2): x: int = 1", "print(__name__, sys.argv, epoch)", "exit(3)"]
    Path("code/t.py").write_text("\r\n".join(lines), encoding="utf-8-sig")
    package = str(Path(_script.__file__).parents[1])
    variables = {**os.environ, **(node.variables() if is_in_job else {}), "PYTHONPATH": package}
    for words in ([], ["-m", "gpunion"]):
        command = [sys.executable, "-B", *words, "code/t.py", "--help"]
        ran = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        assert (ran.returncode, ran.stdout) == (3, "__main__ ['code/t.py', '--help'] 1\n"), ran.stderr
    assert ("is not saved: no variable of the script holds a PyTorch model" in ran.stderr) == is_in_job


def test_files_that_another_epoch_may_replace_are_saved(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    paths = []
    for epoch in range(5, 15):
        for name in ["best.weights.h5"] * (epoch == 5) + [f"epoch-{epoch + 1:03}.pt", "last.pt"]:
            Path(name).touch()
            paths = _model_files.with_written(paths, Path(name), epoch)
    assert paths == ["best.weights.h5", "last.pt"]
