"""Prints, as JSON, the devices that a scheduler would offer, read through NVIDIA's own Python binding."""

import importlib
import json
from collections.abc import Callable
from typing import Any

# Imported by name, so that the type checker does not need the package.
nvml = importlib.import_module("pynvml")


def unless(code: int, function: Callable[..., Any], *arguments: object) -> Any:
    """The result of the call, or None if it fails with that code."""
    try:
        return function(*arguments)
    except nvml.NVMLError as error:
        if error.value != code:
            raise
        return None


def offered(gpu: object) -> list[object]:
    """The GPU itself or, in MIG mode, its instances."""
    modes = unless(nvml.NVML_ERROR_NOT_SUPPORTED, nvml.nvmlDeviceGetMigMode, gpu)
    if modes is None or modes[0] != nvml.NVML_DEVICE_MIG_ENABLE:
        return [gpu]
    slots = [
        unless(
            nvml.NVML_ERROR_NOT_FOUND,
            nvml.nvmlDeviceGetMigDeviceHandleByIndex,
            gpu,
            index,
        )
        for index in range(nvml.nvmlDeviceGetMaxMigDeviceCount(gpu))
    ]
    return [instance for instance in slots if instance is not None]


def describe(gpu: object, device: object) -> dict[str, Any]:
    pci = nvml.nvmlDeviceGetPciInfo(gpu)
    memory = unless(nvml.NVML_ERROR_NOT_SUPPORTED, nvml.nvmlDeviceGetMemoryInfo, device)
    return {
        "uuid": nvml.nvmlDeviceGetUUID(device),
        "name": nvml.nvmlDeviceGetName(device),
        "pci": f"{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}.0",
        "minor": nvml.nvmlDeviceGetMinorNumber(gpu),
        "memory_mib": None if memory is None else memory.total >> 20,
    }


def main() -> None:
    nvml.nvmlInit()
    gpus = [
        unless(nvml.NVML_ERROR_GPU_IS_LOST, nvml.nvmlDeviceGetHandleByIndex, index)
        for index in range(nvml.nvmlDeviceGetCount())
    ]
    devices = [
        describe(gpu, device)
        for gpu in gpus
        if gpu is not None
        for device in offered(gpu)
    ]
    nvml.nvmlShutdown()
    print(json.dumps(sorted(devices, key=lambda device: device["pci"]), indent=2))


if __name__ == "__main__":
    main()
