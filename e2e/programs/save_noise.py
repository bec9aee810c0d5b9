"""A training for the benchmark of moves, whose save is bytes that cannot be compressed: `save_noise.py MIB`.

Its first run prints `ready`, and saves when its node asks. Its second run checks the save, and prints the seconds from
the save's commit until its own start.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

STARTED = time.time()
DOOR = Path(os.environ["GPUN_TRAINING_DOOR"])
STATE = Path(os.environ["GPUN_TRAINING_STATE"])


def report(state: str, **fields: int) -> None:
    """Write the report of the only rank."""
    text = json.dumps(
        {"protocol": 1, "pid": os.getpid(), "fit": "noise", "rank": 0, "ranks": 1, "state": state, **fields}
    )
    draft = DOOR / "reports/noise.tmp"
    draft.write_text(text)
    draft.rename(draft.with_suffix(".json"))


def save(mib: int) -> None:
    """Write and commit the save, with its digest and the time."""
    draft = STATE / "save.part"
    draft.mkdir(parents=True)
    digest = hashlib.sha256()
    with (draft / "weights").open("wb") as weights:
        for _ in range(mib):
            block = os.urandom(1 << 20)
            digest.update(block)
            weights.write(block)
        weights.flush()
        os.fsync(weights.fileno())
    (draft / "commit").write_text(f"{digest.hexdigest()} {time.time()}")
    draft.rename(STATE / "save")


def resume() -> None:
    """Check the save, and print the pause."""
    expected, committed = (STATE / "save/commit").read_text().split()
    digest = hashlib.sha256()
    with (STATE / "save/weights").open("rb") as weights:
        while block := weights.read(1 << 20):
            digest.update(block)
    print(f"pause {STARTED - float(committed)}" if digest.hexdigest() == expected else "damaged")


def main() -> None:
    """Resume, or else wait for the request to leave."""
    if (STATE / "save").exists():
        resume()
        return
    mib = int(sys.argv[1])
    report("training")
    print("ready", flush=True)
    request = DOOR / "request"
    while not request.exists():
        time.sleep(0.02)
    number = int(request.read_text().split()[0])
    save(mib)
    report("saved", request=number, saved_step=1, bytes=mib << 20)
    while True:
        time.sleep(1)


main()
