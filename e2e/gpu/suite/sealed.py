"""Makes an image and an environment for sealed jobs from the machine's own files, because it has no registry."""

import functools
import hashlib
import importlib
import importlib.metadata
import json
import os
import shutil
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

import moves
from results import Report

import host
import node
from host import Unfit, run
from node import Job

# What `sbatch` expects of an image, with the parts of the C library.
LIBRARIES = ("libc", "libm", "libdl", "libpthread", "librt", "libutil", "libresolv", "libstdc++", "libgcc_s", "libz")
LOADER = "lib64/ld-linux-x86-64.so.2"
CASE = moves.Case("sealed", moves.MIXED_PRECISION.program)


@functools.cache
def image() -> Path:
    folder = host.user_folder(host.WORK / "image")
    root = folder / "root"
    libraries = root / "usr/lib/x86_64-linux-gnu"
    for path in (libraries, root / "bin", root / "lib64"):
        path.mkdir(parents=True)
    for name in LIBRARIES:
        for library in Path("/usr/lib/x86_64-linux-gnu").glob(f"{name}.so.?"):
            shutil.copy(library, libraries)
    shutil.copy(f"/{LOADER}", root / LOADER)
    shutil.copy(host.ROOT / "busybox", root / "bin")
    for name in ("sh", "env", "uname"):
        (root / "bin" / name).symlink_to("busybox")
    if host.uses_doubles():
        # A sealed job cannot see the doubles' world, so it gets one of its own.
        machine = root / host.DRIVER_ROOT.relative_to("/")
        machine.mkdir(parents=True)
        shutil.copy(host.DRIVER_ROOT / "machine.ini", machine)
        (machine / "../../gpus").mkdir()
        (machine / "../../gpus").chmod(0o777)

    with tarfile.open(folder / "layer.tar", "w") as layer:
        layer.add(root, ".")
    layers = {
        "type": "layers",
        "diff_ids": [f"sha256:{hashlib.sha256((folder / 'layer.tar').read_bytes()).hexdigest()}"],
    }
    config = json.dumps({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": layers})
    config_name = f"{hashlib.sha256(config.encode()).hexdigest()}.json"
    (folder / config_name).write_text(config)
    (folder / "manifest.json").write_text(json.dumps([{"Config": config_name, "Layers": ["layer.tar"]}]))
    with tarfile.open(folder / "image.tar", "w") as archive:
        for name in ("manifest.json", config_name, "layer.tar"):
            archive.add(folder / name, name)
    return folder / "image.tar"


def with_dependencies(name: str) -> set[str]:
    """Return a distribution and those that it needs, as far as they are installed."""
    parse = importlib.import_module("packaging.requirements").Requirement
    found: set[tuple[str, str]] = set()
    wanted = [(name, "")]
    while wanted:
        name, extra = wanted.pop()
        if (name, extra) in found or not any(importlib.metadata.distributions(name=name)):
            continue
        found.add((name, extra))
        for needed in map(parse, importlib.metadata.requires(name) or []):
            if needed.marker is None or needed.marker.evaluate({"extra": extra}):
                wanted += [(needed.name, its_extra) for its_extra in ("", *needed.extras)]
    return {name for name, _ in found}


def environment() -> Path:
    """Return a virtual environment with only PyTorch, since the machine's may be too large to send in minutes."""
    folder = host.WORK / "environment"
    if (folder / "complete").exists():
        return folder
    run(sys.executable, "-m", "venv", "--clear", "--without-pip", folder)
    packages = next(folder.glob("lib/*/site-packages"))
    for name in with_dependencies("torch") - {"triton"}:
        for file in importlib.metadata.files(name) or []:
            if ".." not in file.parts and "include" not in file.parts and os.path.exists(file.locate()):
                (packages / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file.locate(), packages / file)
    (folder / "complete").touch()
    return folder


def submit(case: str, program: str) -> Job:
    host.require_packages("torch", "packaging")
    if failed := [found for check, found in node.failed_checks().items() if "seal" in check]:
        raise Unfit(failed[0])
    folder = moves.folder_of(case)
    for name in ("on_gpu.py", "cuda_driver.py", "real.py"):
        shutil.copy(host.PROGRAMS / name, folder)
    options = ["--workspace=sync", f"--container-image={image()}", f"--env={environment()}", "--gpus=1", "--mem=8G"]
    variables = ["GPU_DOUBLES=1"] if host.uses_doubles() else []
    return Job(folder, [*variables, "python", "on_gpu.py", program], *options)


def move(report: Report, _names: Sequence[str]) -> None:
    node.require_saving()
    job = submit(CASE.name, "mixed_precision")
    job.await_steps(moves.STEPS_BEFORE)
    moves.move_from_memory(report, [CASE], {CASE.name: job})
