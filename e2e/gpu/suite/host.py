"""The borrowed machine, as the suite sees it: in namespaces of its own, so that it changes no setting there."""

import ctypes
import fcntl
import importlib.metadata
import importlib.util
import os
import platform
import shutil
import stat
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

# The archive is mounted here, because jobs have their own /tmp and cannot enter root's home.
ROOT = Path("/srv")
PROGRAMS = ROOT / "e2e/programs"
WORK = ROOT / "work"
HOME = WORK / "home"
DOUBLES = ROOT / "doubles"
# A checkpoint carries the libraries of an environment in /opt, but not those of a user's own, which is the usual case.
ENVIRONMENT = ROOT / "environment"
PYTHON = sys.executable if sys.prefix == sys.base_prefix else str(ENVIRONMENT / "bin/python3")
NODE = "n1"
DRIVER_ROOT = DOUBLES / "machines" / NODE
NOBODY = 65534
# Every process of a case has this variable, whose value is the case's folder.
MARK = "SUITE_FOLDER"

DOUBLED_DRIVER = "580.178.04"
DOUBLED_MACHINE = f"""driver = {DOUBLED_DRIVER}
cuda = 13000
uvm_major = 509
[gpu]
uuid = GPU-00000000-0000-0000-0000-000000000000
name = Double
minor = 0
pci = 00000000:01:00.0
device_id = 0x233510DE
memory_mib = 512
utilisation = 0
"""
TUNSETIFF, IFF_TAP = 0x400454CA, 2


class Failure(Exception):
    """A case has failed."""


class Unfit(Exception):
    """This machine cannot run a case."""


class Clock:
    """Limits every command and every wait to the time that the stage has left."""

    deadline = float("inf")

    @classmethod
    def allow(cls, seconds: float) -> None:
        cls.deadline = time.monotonic() + seconds

    @classmethod
    def left(cls, most: float = 600) -> float:
        return max(0.1, min(most, cls.deadline - time.monotonic()))


def uses_doubles() -> bool:
    return "GPU_DOUBLES" in os.environ


def scaled(mib: int) -> int:
    """Return an amount of GPU memory as it is, or in proportion to the doubles' GPU."""
    return mib // 64 if uses_doubles() else mib


def wait(what: str, find: Callable[[], T | None], seconds: float = 600) -> T:
    deadline = time.monotonic() + Clock.left(seconds)
    while not (found := find()):
        if time.monotonic() > deadline:
            raise Failure(f"the time was up before {what}")
        time.sleep(0.05)
    return found


def start(
    words: Sequence[object], folder: Path, variables: Mapping[str, str] = {}, user: int = NOBODY
) -> subprocess.Popen[bytes]:
    """Start a program outside of any job, with its output in the folder's file `out`."""
    # The doubles compute only for a process that has not loaded them from a machine's folder.
    driver = {"LD_LIBRARY_PATH": str(DOUBLES)} if uses_doubles() else {}
    environment = {**os.environ, "HOME": str(folder), MARK: str(folder), **driver, **variables}
    with open(folder / "out", "w") as file:
        return subprocess.Popen(
            [str(word) for word in words],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
            user=user,
            group=user,
            extra_groups=[],
        )


def run(*words: object, user_in: Path | None = None, check: bool = True) -> str:
    """Run a command as root, or as the user in a folder, and return its output."""
    user = None if user_in is None else NOBODY
    line = [str(word) for word in words]
    try:
        ran = subprocess.run(
            line,
            cwd=user_in or ROOT,
            env={**os.environ, "HOME": str(HOME if user_in else WORK)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=Clock.left(),
            user=user,
            group=user,
            extra_groups=[],
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Failure(f"the time was up during `{' '.join(line)}`") from None
    if check and ran.returncode:
        raise Failure(f"`{' '.join(line)}` failed: {(ran.stderr or ran.stdout).strip()[-600:]}")
    return ran.stdout


def python(program: str, *arguments: object) -> list[str]:
    return [PYTHON, str(PROGRAMS / program), *map(str, arguments)]


def user_folder(path: Path) -> Path:
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    os.chown(path, NOBODY, NOBODY)
    return path


def enter(archive: Path) -> None:
    """Set up this process's new mount, network and UTS namespaces."""

    def busybox(line: str, *paths: Path) -> None:
        subprocess.run([archive / "busybox", *line.split(), *paths], check=True)

    os.umask(0o022)
    busybox("mount --make-rshared /")
    busybox("mount --bind", archive / "sbin", Path("/usr/local/sbin"))
    busybox(f"hostname {NODE}")
    busybox("ip link set lo up")
    if os.path.exists("/dev/net/tun"):
        # Sealed jobs get pasta only on a machine with a default route. The interface lasts as long as its descriptor.
        fcntl.ioctl(os.open("/dev/net/tun", os.O_RDWR), TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TAP))
        for line in ("address add 10.77.0.2/24 dev eth0", "link set eth0 up", "route add default via 10.77.0.1"):
            busybox(f"ip {line}")
    busybox("mount --bind", archive, ROOT)
    user_folder(HOME)
    if PYTHON != sys.executable:
        ENVIRONMENT.mkdir(exist_ok=True)
        run(ROOT / "busybox", "mount", "--rbind", sys.prefix, ENVIRONMENT)
    (WORK / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {NODE}\n")
    run(ROOT / "busybox", "mount", "--bind", WORK / "hosts", "/etc/hosts")
    os.environ["GPUN_DIR"] = str(WORK / "cluster")
    os.environ["PATH"] = f"{ROOT}/usr/libexec/gpunion:/usr/local/sbin:{os.environ['PATH']}:/usr/sbin:/sbin"
    if uses_doubles():
        install_doubles()


def install_doubles() -> None:
    libraries = DRIVER_ROOT / "usr/lib"
    if not libraries.exists():
        libraries.mkdir(parents=True)
        (DRIVER_ROOT / "dev").mkdir()
        (DRIVER_ROOT / "machine.ini").write_text(DOUBLED_MACHINE)
        for name in ("libcuda.so", "libnvidia-ml.so"):
            shutil.copy(DOUBLES / f"{name}.1", libraries / f"{name}.{DOUBLED_DRIVER}")
            (libraries / f"{name}.1").symlink_to(f"{name}.{DOUBLED_DRIVER}")
    # Programs outside of jobs need the GPU's device files too, which the machine's own /dev must not get.
    devices = WORK / "dev"
    devices.mkdir(exist_ok=True)
    copy = "cp -a null zero full random urandom tty ptmx fd std* net fuse loop* $0; mkdir $0/pts $0/shm"
    mounts = "mount --bind pts $0/pts && mount --bind shm $0/shm && mount --rbind $0 /dev"
    run(ROOT / "busybox", "sh", "-c", f"mount -t tmpfs -o mode=755 dev $0 && cd /dev; {copy}; {mounts}", devices)
    for name, major, minor in (("nvidia0", 195, 0), ("nvidiactl", 195, 255), ("nvidia-uvm", 509, 0)):
        os.mknod(f"/dev/{name}", stat.S_IFCHR, os.makedev(major, minor))
        os.chmod(f"/dev/{name}", 0o666)


def call_driver(*arguments: object) -> None:
    variables = [f"LD_LIBRARY_PATH={DRIVER_ROOT}/usr/lib"] if uses_doubles() else []
    run("env", *variables, *python("cuda_driver.py", *arguments))


def require_packages(*names: str) -> None:
    for name in names:
        if importlib.util.find_spec(name) is None:
            raise Unfit(f"Python has no {name}")


def require_memory(mib: int) -> None:
    """A save fills host memory with as much as the program has on its GPU, and its dump fills the page cache."""
    available_kib = int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0])
    if available_kib >> 10 < 2 * mib:
        raise Unfit(f"the machine has {available_kib >> 10} MiB of free memory, and this needs {2 * mib}")


def describe() -> dict[str, str]:
    facts = {
        "gpunion": (ROOT / "version").read_text(),
        "system": platform.freedesktop_os_release()["PRETTY_NAME"],
        "kernel": platform.release(),
        "cores": str(os.cpu_count()),
        "Python": platform.python_version(),
    }
    for name in ("torch", "transformers", "lightning", "jax"):
        if importlib.util.find_spec(name):
            facts[name] = importlib.metadata.version(name)
    if uses_doubles():
        return {"GPU": "none: CPUs and doubles", **facts}
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError as error:
        sys.exit(f"cannot load NVIDIA's driver: {error}; --doubles runs the suite without a GPU")
    gpu = run("nvidia-smi", "--id=0", "--query-gpu=name,driver_version", "--format=csv,noheader")
    name, driver = gpu.strip().split(", ")
    return {"GPU": name, "driver": driver, **facts}
