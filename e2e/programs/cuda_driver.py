"""Calls NVIDIA's driver without a framework: cuda_driver.py COMMAND [NUMBER...]

off PID...   locks these processes' CUDA programs, and moves their GPU memory into their own
on PID       moves it back, and unlocks the program
take MIB     prints when it can allocate this much more GPU memory than is free now
"""

import ctypes
import functools
import glob
import os
import sys
import time

LOCK_TIMEOUT_MS = 20_000
OUT_OF_MEMORY = 2
RUNNING = 0


@functools.cache
def library() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def call(name: str, *arguments: object) -> None:
    if code := getattr(library(), name)(*arguments):
        raise RuntimeError(f"{name} returned {code}")


def open_context() -> None:
    context = ctypes.c_void_p()
    call("cuInit", 0)
    call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
    call("cuCtxSetCurrent", context)


def allocate(mib: int) -> bool:
    """Return false if the GPU has no room."""
    code: int = library().cuMemAlloc_v2(ctypes.byref(ctypes.c_uint64()), ctypes.c_size_t(mib << 20))
    if code not in (0, OUT_OF_MEMORY):
        raise RuntimeError(f"cuMemAlloc returned {code}")
    return code == 0


def free_mib() -> int:
    nvml, device, memory = ctypes.CDLL("libnvidia-ml.so.1"), ctypes.c_void_p(), (ctypes.c_uint64 * 3)()
    if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetHandleByIndex_v2(0, ctypes.byref(device)):
        raise RuntimeError("NVML finds no GPU")
    if code := nvml.nvmlDeviceGetMemoryInfo(device, memory):
        raise RuntimeError(f"nvmlDeviceGetMemoryInfo returned {code}")
    _total, free, _used = memory
    return int(free >> 20)


def has_device(pid: int) -> bool:
    """A monitor that has lost its devices in a move still has CUDA's thread, which must not be asked."""
    return any(os.path.realpath(file).startswith("/dev/nvidia") for file in glob.glob(f"/proc/{pid}/fd/*"))


def is_on_gpu(pid: int) -> bool:
    number = ctypes.c_int()
    if not has_device(pid) or library().cuCheckpointProcessGetRestoreThreadId(pid, ctypes.byref(number)):
        return False
    call("cuCheckpointProcessGetState", pid, ctypes.byref(number))
    return number.value == RUNNING


def off(*pids: int) -> None:
    for pid in filter(is_on_gpu, pids):
        call("cuCheckpointProcessLock", pid, (ctypes.c_uint32 * 16)(LOCK_TIMEOUT_MS))
        call("cuCheckpointProcessCheckpoint", pid, (ctypes.c_uint64 * 8)())


def on(pid: int) -> None:
    call("cuInit", 0)
    call("cuCheckpointProcessRestore", pid, (ctypes.c_uint64 * 8)())
    call("cuCheckpointProcessUnlock", pid, (ctypes.c_uint64 * 8)())


def take(mib: int) -> None:
    open_context()
    wanted = free_mib() + mib
    print("waiting", flush=True)
    while True:
        asked = time.time()
        if allocate(wanted):
            print("taken", asked, flush=True)
            return
        time.sleep(0.02)


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
