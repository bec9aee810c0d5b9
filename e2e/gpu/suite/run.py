"""Tests gpunion's main job on this machine: real CUDA programs continue after `gpun drain --now`.

Run it as root, with the Python that has the frameworks, while nobody else needs the first GPU. Each stage takes at most
five minutes. The results are in the archive's folder `work`: report.md, report.json and logs.tar.gz.
"""

import argparse
import os
import signal
import sys
import tarfile
from collections.abc import Callable, Sequence
from pathlib import Path

# The other modules choose their sizes by this when they are imported.
if "--doubles" in sys.argv:
    os.environ["GPU_DOUBLES"] = "1"

import moves
import sealed
import sharing
import speed
from results import Report

import host
import node

# The rest of a stage's five minutes is for ending its programs.
STAGE_S = 1200 if host.uses_doubles() else 270
LOG_BYTES_MAX = 4 << 20

# The most important come first, because the machine may be taken away.
STAGES: dict[str, tuple[Callable[[Report, Sequence[str]], None], list[str]]] = {
    "main": (moves.whole_gpu, ["node's trial", moves.MIXED_PRECISION.name]),
    "memory": (moves.from_memory, [case.name for case in moves.FROM_MEMORY]),
    "saves": (moves.from_saves, [case.name for case in moves.FROM_SAVES]),
    "package": (moves.without_cluster, moves.WITHOUT_CLUSTER),
    "sharing": (sharing.check, list(sharing.CHECKS)),
    "sealed": (sealed.move, [sealed.CASE.name]),
    "steps": (speed.steps, ["step in a job", "step in a sealed job"]),
    "drains": (speed.drains, list(speed.SIZES_MIB)),
}


def parse_arguments() -> argparse.Namespace:
    stages = "\n".join(f"  {stage}: {', '.join(cases)}" for stage, (_, cases) in STAGES.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"stages and their cases:\n{stages}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("names", nargs="*", metavar="STAGE_OR_CASE", help="run only these")
    parser.add_argument("--doubles", action="store_true", help="use CPUs and doubles of the driver, to try the suite")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    known = [name for stage, (_, cases) in STAGES.items() for name in (stage, *cases)]
    if unknown := set(arguments.names) - set(known):
        parser.error(f"there is no stage or case {', '.join(unknown)}; see --help")
    return arguments


def pack_logs() -> None:
    files = [*host.WORK.glob("logs/*/*"), *host.WORK.glob("doctor.json")]
    for pattern in ("out", "why", "*.log"):
        files += host.WORK.glob(f"cases/*/*/{pattern}")
    with tarfile.open(host.WORK / "logs.tar.gz", "w:gz", compresslevel=3, dereference=True) as archive:
        for file in files:
            if not file.is_symlink() and file.stat().st_size <= LOG_BYTES_MAX:
                archive.add(file, file.relative_to(host.WORK))


def main() -> None:
    arguments = parse_arguments()
    archive = Path(__file__).resolve().parents[1]
    if os.geteuid() != 0:
        sys.exit("only root can run containers: try again with sudo")
    if not arguments.in_namespaces:
        unshare = ["unshare", "--mount", "--net", "--uts", sys.executable, *sys.argv, "--in-namespaces"]
        os.execv(archive / "busybox", unshare)
    # As after Ctrl-C, the programs then leave the GPU before they are ended.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    host.enter(archive)
    report = Report(host.WORK, host.describe())
    for stage, (run_stage, cases) in STAGES.items():
        names = [case for case in cases if not arguments.names or {stage, case} & set(arguments.names)]
        if names:
            print(f"==> {stage}", flush=True)
            host.Clock.allow(STAGE_S)
            with report.trying(*names), node.running(host.WORK / "logs" / stage):
                run_stage(report, names)
            pack_logs()
    print(f"\n{report.table()}\nThis and the logs are in {archive / 'work'}.")
    sys.exit(report.has_failed())


if __name__ == "__main__":
    main()
