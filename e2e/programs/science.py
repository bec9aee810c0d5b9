"""Programs that resume from their own files, for `cargo xtask survive "own disks"`: science.py PROGRAM ACTION

`prepare` writes a program's input, `run` is the job, and `results` prints a line for each frame, row or name that it
has written. A run is slow until the file /tmp/hurry exists, so that it cannot end before it is disturbed. `hurry` runs
at full speed. Each program could be stopped at any instant, and would still give the same results on one disk.
"""

import glob
import hashlib
import os
import random
import re
import shutil
import sqlite3
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np  # type: ignore[import-not-found]

HURRY = Path("/tmp/hurry")
DATA = Path.home() / "samples"
SAMPLES = 5000
FEATURES = 8

# A slow run sleeps for a second after each frame, and so outlasts the suite's waits.
FRAMES = 600


def is_slow() -> bool:
    return sys.argv[2] != "hurry" and not HURRY.exists()


def pace() -> None:
    if is_slow():
        time.sleep(1)


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def save(path: Path, data: bytes) -> None:
    unfinished = path.with_suffix(".new")
    unfinished.write_bytes(data)
    unfinished.replace(path)


GROMACS_STEPS_PER_FRAME = 20
GROMACS_SETTINGS = f"""
dt = 0.002
nsteps = {(FRAMES - 1) * GROMACS_STEPS_PER_FRAME}
nstxout-compressed = {GROMACS_STEPS_PER_FRAME}
nstcalcenergy = {GROMACS_STEPS_PER_FRAME}
nstenergy = {GROMACS_STEPS_PER_FRAME}
coulombtype = PME
rcoulomb = 0.7
rvdw = 0.7
tcoupl = v-rescale
tc-grps = System
tau-t = 0.1
ref-t = 300
ld-seed = 1
gen-vel = yes
gen-seed = 1
"""
GROMACS_TOPOLOGY = """
#include "oplsaa.ff/forcefield.itp"
#include "oplsaa.ff/spce.itp"
[ system ]
water
[ molecules ]
SOL 216
"""


def prepare_gromacs() -> None:
    Path("md.mdp").write_text(GROMACS_SETTINGS)
    Path("topol.top").write_text(GROMACS_TOPOLOGY)
    water = f"{sys.prefix}/share/gromacs/top/spc216.gro"
    subprocess.run(["gmx", "grompp", "-f", "md.mdp", "-c", water, "-o", "md.tpr"], check=True)


def run_gromacs() -> None:
    """Run `gmx mdrun`, which prints a line for each step. It waits whenever the pipe for these is full."""
    command = "gmx mdrun -deffnm md -cpi md.cpt -cpt 0.01 -nt 1 -reprod -v -stepout 1"
    with subprocess.Popen(command.split(), stderr=subprocess.PIPE, text=True) as mdrun:
        assert mdrun.stderr
        for line in mdrun.stderr:
            if step := re.match(r"step (\d+)", line):
                if int(step[1]) % GROMACS_STEPS_PER_FRAME == 0:
                    pace()
            elif start := re.search(r"continuing from step (\d+)", line):
                print("resumes after frame", int(start[1]) // GROMACS_STEPS_PER_FRAME)
            else:
                print(line, end="")
    sys.exit(mdrun.returncode)


def gromacs_results() -> Iterator[str]:
    trajectory = Path("md.xtc").read_bytes()
    start = 0
    while start < len(trajectory):
        # A frame's header has 92 bytes, and ends with the size of the positions, which are padded to whole words.
        (size,) = struct.unpack_from(">i", trajectory, start + 88)
        end = start + 92 + (size + 3) // 4 * 4
        yield f"frame {digest(trajectory[start:end])}"
        start = end
    for name in ["md.edr", "md.gro"]:
        yield f"{name} {digest(Path(name).read_bytes())}"


OPENMM_STEPS_PER_FRAME = 100
ATOMS_PER_EDGE = 4
DCD = Path("md.dcd")
DCD_COUNT_OFFSET = 8
DCD_HEADER_BYTES = 276
DCD_FRAME_BYTES = 3 * (4 * ATOMS_PER_EDGE**3 + 8)


def drop_frames_after(frames: int) -> None:
    """Remove a frame that was written after the checkpoint. Missing frames go unnoticed, as in most scripts."""
    with DCD.open("r+b") as file:
        (count,) = struct.unpack_from("<i", file.read(DCD_HEADER_BYTES), DCD_COUNT_OFFSET)
        if count > frames:
            file.truncate(DCD_HEADER_BYTES + frames * DCD_FRAME_BYTES)
            file.seek(DCD_COUNT_OFFSET)
            file.write(struct.pack("<i", frames))


def run_openmm() -> None:
    """Simulate a drop of argon, with a trajectory that stays open and a checkpoint after each frame."""
    import openmm  # type: ignore[import-not-found]
    from openmm import app

    system, topology, force = openmm.System(), app.Topology(), openmm.NonbondedForce()
    chain = topology.addChain()
    positions = [openmm.Vec3(*place) * 0.38 for place in np.ndindex((ATOMS_PER_EDGE,) * 3)]
    for _ in positions:
        system.addParticle(39.95)
        force.addParticle(0, 0.34, 0.996)
        topology.addAtom("Ar", app.element.argon, topology.addResidue("Ar", chain))
    system.addForce(force)
    integrator = openmm.LangevinMiddleIntegrator(40, 1, 0.004)
    integrator.setRandomNumberSeed(1)
    # This platform's checkpoint has the state of its random numbers.
    simulation = app.Simulation(topology, system, integrator, openmm.Platform.getPlatformByName("Reference"))
    simulation.context.setPositions(positions)

    checkpoint = Path("md.chk")
    frames = 0
    if checkpoint.exists():
        simulation.loadCheckpoint(str(checkpoint))
        frames = simulation.currentStep // OPENMM_STEPS_PER_FRAME
        print("resumes after frame", frames)
    appends = frames > 0 and DCD.exists()
    if appends:
        drop_frames_after(frames)
    simulation.reporters.append(app.DCDReporter(str(DCD), OPENMM_STEPS_PER_FRAME, append=appends))
    for _ in range(frames, FRAMES):
        simulation.step(OPENMM_STEPS_PER_FRAME)
        save(checkpoint, simulation.context.createCheckpoint())
        pace()


def openmm_results() -> Iterator[str]:
    trajectory = DCD.read_bytes()
    for start in range(DCD_HEADER_BYTES, len(trajectory), DCD_FRAME_BYTES):
        yield f"frame {digest(trajectory[start : start + DCD_FRAME_BYTES])}"
    # The rest of the header has the time of day.
    (count,) = struct.unpack_from("<i", trajectory, DCD_COUNT_OFFSET)
    yield f"header counts {count}"


TRAINING_SAMPLES = 4000
BATCH_SIZE = 20
WEIGHTS = Path("weights.bin")


def prepare_samples() -> None:
    """Write the data folder, unless another program has. A sample's last number is its label."""
    if DATA.exists():
        return
    DATA.mkdir()
    generator = np.random.default_rng(0)
    for number in generator.permutation(SAMPLES):
        features = generator.normal(size=FEATURES)
        np.append(features, features.sum() + generator.normal()).tofile(DATA / f"{number:04}.bin")


def run_training() -> None:
    """Fit a linear model. Each start splits the data again, and the database stays open with its default journal."""
    files = glob.glob(f"{DATA}/*.bin")
    # A third stays in the data folder. The first start copies a third into the workspace, and each start one to /tmp.
    for folder in [Path("unpacked"), Path("/tmp/unpacked")]:
        copied, files = files[: SAMPLES // 3], files[SAMPLES // 3 :]
        folder.mkdir(exist_ok=True)
        for file in copied:
            if not (folder / Path(file).name).exists():
                shutil.copy(file, folder)
        files += glob.glob(f"{folder}/*.bin")
    random.Random(0).shuffle(files)
    validation = np.stack([np.fromfile(file) for file in files[TRAINING_SAMPLES:]])

    first_step, weights = 0, np.zeros(FEATURES)
    if WEIGHTS.exists():
        state = np.fromfile(WEIGHTS)
        first_step, weights = int(state[0]), state[1:]
        print("resumes after row", first_step)
    log = sqlite3.connect("log.db")
    with log:
        log.execute("CREATE TABLE IF NOT EXISTS losses (step INTEGER, training REAL, validation REAL)")
        log.execute("DELETE FROM losses WHERE step >= ?", [first_step])
    for step in range(first_step, FRAMES):
        start = step * BATCH_SIZE % TRAINING_SAMPLES
        batch = np.stack([np.fromfile(file) for file in files[start : start + BATCH_SIZE]])
        errors = batch[:, :-1] @ weights - batch[:, -1]
        weights = weights - 0.01 * errors @ batch[:, :-1] / BATCH_SIZE
        validation_errors = validation[:, :-1] @ weights - validation[:, -1]
        row = [step, np.mean(errors**2), np.mean(validation_errors**2)]
        with log:
            log.execute("INSERT INTO losses VALUES (?, ?, ?)", row)
        save(WEIGHTS, np.append(step + 1, weights).tobytes())
        pace()


def training_results() -> Iterator[str]:
    for row in sqlite3.connect("file:log.db?mode=ro", uri=True).execute("SELECT * FROM losses ORDER BY rowid"):
        yield f"row {row}"
    yield f"weights {digest(WEIGHTS.read_bytes())}"


# The C library reads about 1,000 of these names at a time, so it has not reached the end by then.
NAMES_BEFORE_WAIT = 2000


def run_listing() -> None:
    visited = []
    for entry in os.scandir(shutil.copytree(DATA, "/tmp/unpacked")):
        visited.append(entry.name)
        while len(visited) == NAMES_BEFORE_WAIT and is_slow():
            save(Path("waiting"), str(time.time()).encode())
            pace()
    Path("visited").write_text("\n".join(visited))


def listing_results() -> Iterator[str]:
    visited = Path("visited").read_text().split()
    yield from (f"name {name}" for name in visited)
    assert sorted(visited) == sorted(os.listdir(DATA)), f"{len(visited)} visits to {len(set(visited))} files"


PROGRAMS: dict[str, tuple[Callable[[], None], Callable[[], None], Callable[[], Iterator[str]]]] = {
    "gromacs": (prepare_gromacs, run_gromacs, gromacs_results),
    "openmm": (lambda: None, run_openmm, openmm_results),
    "training": (prepare_samples, run_training, training_results),
    "listing": (prepare_samples, run_listing, listing_results),
}

if __name__ == "__main__":
    prepare, run, results = PROGRAMS[sys.argv[1]]
    if sys.argv[2] == "prepare":
        prepare()
    elif sys.argv[2] == "results":
        print(*results(), sep="\n")
    else:
        run()
