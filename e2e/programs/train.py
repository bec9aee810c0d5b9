"""A training as researchers write it, for the chained jobs of `cargo xtask survive`.

It resumes from `checkpoints/last.pt` if that exists, and prints `epoch N on GPU` for each epoch. The double of libcuda runs none of
PyTorch's kernels, so PyTorch warns that it cannot use CUDA, and the CPU computes. Between two steps the only copy of the weights is
in the double's GPU memory.
"""

import argparse
import ctypes
import time
import uuid
from pathlib import Path

import torch  # type: ignore[import-not-found]

CHECKPOINTS = Path("checkpoints")
LAST_CHECKPOINT = CHECKPOINTS / "last.pt"
FEATURES = 32
BATCH_SIZE = 16
BATCHES_PER_EPOCH = 10


class GpuMemory:
    """A context on the job's GPU, with room for one model's weights."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.driver = ctypes.CDLL("libcuda.so.1")
        self.parameters = list(model.parameters())
        self.addresses = [ctypes.c_uint64() for _ in self.parameters]
        context = ctypes.c_void_p()
        self.call("cuInit", 0)
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(context), 0)
        self.call("cuCtxSetCurrent", context)
        for parameter, address in zip(self.parameters, self.addresses, strict=True):
            self.call("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(parameter.nbytes))

    def call(self, function: str, *arguments: object) -> None:
        result = self.driver[function](*arguments)
        if result != 0:
            raise RuntimeError(f"{function} failed with CUDA error {result}")

    def gpu_uuid(self) -> str:
        """Return the UUID of the GPU that has the context now. It changes when the job moves."""
        raw = ctypes.create_string_buffer(16)
        self.call("cuDeviceGetUuid_v2", raw, 0)
        return f"GPU-{uuid.UUID(bytes=raw.raw)}"

    def store_weights(self) -> None:
        """Copy the weights to the GPU, and erase them in the model."""
        for parameter, address in zip(self.parameters, self.addresses, strict=True):
            host = ctypes.c_void_p(parameter.data_ptr())
            self.call("cuMemcpyHtoD_v2", address, host, ctypes.c_size_t(parameter.nbytes))
            parameter.data.zero_()

    def load_weights(self) -> None:
        for parameter, address in zip(self.parameters, self.addresses, strict=True):
            host = ctypes.c_void_p(parameter.data_ptr())
            self.call("cuMemcpyDtoH_v2", host, address, ctypes.c_size_t(parameter.nbytes))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, required=True, help="stop after this epoch, counting those of earlier runs")
    parser.add_argument("--pause", type=float, default=0, help="seconds to sleep after each step, until the job has moved")
    return parser.parse_args()


def make_loader() -> torch.utils.data.DataLoader:
    inputs = torch.randn(BATCHES_PER_EPOCH * BATCH_SIZE, FEATURES)
    samples = torch.utils.data.TensorDataset(inputs, inputs.sum(dim=1, keepdim=True).sin())
    return torch.utils.data.DataLoader(samples, batch_size=BATCH_SIZE, shuffle=True, num_workers=2)


def main() -> None:
    options = parse_options()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    loader = make_loader()
    model = torch.nn.Sequential(torch.nn.Linear(FEATURES, 64), torch.nn.ReLU(), torch.nn.Dropout(0.1), torch.nn.Linear(64, 1))
    optimizer = torch.optim.Adam(model.parameters())
    finished_epochs = 0
    if LAST_CHECKPOINT.exists():
        checkpoint = torch.load(LAST_CHECKPOINT)
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        torch.set_rng_state(checkpoint["rng"])
        finished_epochs = checkpoint["epoch"]

    CHECKPOINTS.mkdir(exist_ok=True)
    gpu_memory = GpuMemory(model)
    first_gpu = gpu_memory.gpu_uuid()
    for epoch in range(finished_epochs + 1, options.epochs + 1):
        for inputs, targets in loader:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            gpu_memory.store_weights()
            if gpu_memory.gpu_uuid() == first_gpu:
                time.sleep(options.pause)
            gpu_memory.load_weights()
        checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "rng": torch.get_rng_state(), "epoch": epoch}
        torch.save(checkpoint, LAST_CHECKPOINT)
        print("epoch", epoch, "on", gpu_memory.gpu_uuid(), flush=True)


if __name__ == "__main__":
    main()
