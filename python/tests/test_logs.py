"""A script's logs after two resumptions, beside those of an undisturbed run."""

import subprocess
import sys
import zlib
from pathlib import Path

import pytest

PROGRAM = """
import csv, gzip, logging, os, time
import gpunion
from gpunion import _logs

def append(line):
    with open("log", "a") as file:
        print(line, file=file)

# The fit sleeps only while it waits to be killed.
time.sleep = lambda _: os._exit(0)
{before}
for number in gpunion.resume().range(6):
    {step}
    if number in (1, 3) and "GPUN_TRAINING_DOOR" in os.environ:
        with open(os.environ["GPUN_TRAINING_DOOR"] + "/request", "w") as file:
            print(1, "leave", file=file)
"""
RUN = "$PYTHON -B train.py"
PRINTING = ("print('begins')", "print(number)")

# The script, the program's code before the loop, and that of a step.
CONTINUED = {
    "the shell's >": (f"{RUN} > log", *PRINTING),
    "exec >": (f"exec > log; echo first; {RUN}; true", *PRINTING),
    "the shell's >>, after a first line": (f"echo first > log; {RUN} >> log", *PRINTING),
    "a writer that holds the file": (RUN, "table = csv.writer(open('log', 'w'))", "table.writerow([number])"),
    "w+": (RUN, "log = open('log', 'w+')", "print(number, file=log)"),
    "logging": (RUN, "logging.basicConfig(filename='log', filemode='w')", "logging.warning(number)"),
    "a header, and lines that are appended": (RUN, "open('log', 'w').write('header')", "append(number)"),
    "a file that the script removes": (f"rm -f log; {RUN}", "", "append(number)"),
    "a file that nothing empties": (RUN, "", "append(number)"),
}
# The second process has opened the file before the first one looks.
PIPE = f"rm -f log; {{ until [ -e log ]; do sleep 0.01; done; {RUN}; }} |"
SLOW_TEE = "import sys; log = open('log', 'w', 1); [sum(range(10**6)) and log.write(line) for line in sys.stdin]"
BESIDE = {
    "tee": (f"{PIPE} tee log", "", "print(number)"),
    "a reader that falls behind": (f'{PIPE} $PYTHON -c "{SLOW_TEE}"', "", "print(number)"),
    "a compressed file": (RUN, "log = gzip.open('log', 'wt')", "print(number, file=log, flush=True)"),
    "a file that the first step opens": (RUN, "log = None", "log = log or open('log', 'w'); print(number, file=log)"),
}


@pytest.fixture
def run(node):
    def attempt(script, before, step, *, in_job=True):
        Path("train.py").write_text(PROGRAM.format(before=before, step=step))
        variables = node.variables() if in_job else {"PATH": node.variables()["PATH"]}
        variables.update(PYTHON=sys.executable, PYTHONPATH=str(Path(__file__).resolve().parents[1]))
        done = subprocess.run(["sh", "-c", script], env=variables, capture_output=True, check=True, text=True)
        node.attempts += in_job
        for path in [*node.door.glob("request"), *node.door.glob("reports/*")]:
            path.unlink()
        return done.stderr

    return attempt


@pytest.mark.parametrize("name", CONTINUED)
def test_a_log_is_as_it_would_be_at_home(run, name):
    run(*CONTINUED[name], in_job=False)
    Path("log").rename("at-home")
    said = [run(*CONTINUED[name]) for _ in range(3)]
    assert said[-1] == "gpunion: training resumes at step 4\n"
    assert Path("log").read_text() == Path("at-home").read_text()


@pytest.mark.parametrize("name", BESIDE)
def test_a_log_that_cannot_be_continued_has_its_earlier_parts_beside_it(run, name):
    said = [run(*BESIDE[name]) for _ in range(3)]
    assert "log has been written anew; what it held before is in log.until-step-4\n" in said[-1]
    parts = [Path(name).read_bytes() for name in ("log.until-step-2", "log.until-step-4", "log")]
    if "compressed" in name:
        parts = [zlib.decompressobj(wbits=31).decompress(part) for part in parts]
    assert parts == [b"0\n1\n", b"2\n3\n", b"4\n5\n"]


def test_the_line_of_the_resumption_stays_in_a_restored_log(run):
    for _ in range(2):
        run(f"{RUN} > log 2>&1", *PRINTING)
    assert Path("log").read_text().startswith("begins\n0\n1\ngpunion: training resumes at step 2\n2\n3\n")


def test_an_edit_between_two_attempts_is_kept(run):
    run(RUN, "", "append(number)")
    Path("log").write_text("edited\n")
    Path("log.until-step-2").write_text("other\n")
    run(RUN, "", "append(number)")
    assert [path.read_text() for path in sorted(Path().glob("log*"))] == ["edited\n2\n3\n", "other\n", "0\n1\n"]


def test_the_jobs_own_output_is_no_log(node, run):
    (node.folder / "training-folders").write_text(f"+{node.folder}\0>{node.folder}/log\0")
    for _ in range(2):
        run(f"{RUN} > log", *PRINTING)
    assert Path("log").read_text() == "begins\n2\n3\n"


def test_a_log_that_is_too_large_is_named_at_the_save_and_at_the_resumption(run):
    said = [run(f"{RUN} > log", "_logs.BYTES_MAX = 3", "print(number)") for _ in range(2)]
    assert "log cannot be saved with the training, so a restart may empty it" in said[0]
    assert "log has been emptied, and its earlier 4 bytes were too many to save" in said[1]
