"""A student's project, for `cargo xtask survive`. It needs data behind a link, weights in `~/.cache` and a token.

`project.py prepare` writes the data and the weights. As in train.py, the only copy of the weights between two steps is in the
memory of the double of a GPU. At home there is no GPU.
"""

import os
import sys
import time
import zlib
from pathlib import Path

import numpy as np  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]
from train import (
    BATCH_SIZE,
    BATCHES_PER_EPOCH,
    CHECKPOINTS,
    FEATURES,
    LAST_CHECKPOINT,
    GpuMemory,
)

INPUTS = Path("data/inputs.npy")
PRETRAINED = Path.home() / ".cache/huggingface/hub/pretrained.pt"
EPOCHS = 10


def make_model() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(FEATURES, 64), torch.nn.ReLU(), torch.nn.Dropout(0.1), torch.nn.Linear(64, 1))


class Samples:
    """The mapped data file. The data loader's workers have it mapped when the job is saved."""

    def __init__(self) -> None:
        self.inputs = np.load(INPUTS, mmap_mode="r")

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        sample = torch.tensor(self.inputs[index])
        return sample, sample.sum(dim=0, keepdim=True).sin()


def prepare() -> None:
    np.save(INPUTS, torch.randn(BATCHES_PER_EPOCH * BATCH_SIZE, FEATURES).numpy())
    PRETRAINED.parent.mkdir(parents=True)
    torch.save(make_model().state_dict(), PRETRAINED)


def name_of(gpu_memory: GpuMemory | None) -> str:
    return gpu_memory.gpu_uuid() if gpu_memory else "CPU"


def train(pause_s: float) -> None:
    """Train, and sleep for `pause_s` after each step until the job has moved."""
    torch.manual_seed(zlib.crc32(os.environ["HF_TOKEN"].encode()))
    model = make_model()
    # Hugging Face's library takes such a lock in its cache.
    with PRETRAINED.with_suffix(".lock").open("w"):
        model.load_state_dict(torch.load(PRETRAINED))
        loader = torch.utils.data.DataLoader(Samples(), batch_size=BATCH_SIZE, shuffle=True, num_workers=2)
        optimizer = torch.optim.Adam(model.parameters())
        gpu_memory = GpuMemory(model) if "CUDA_VISIBLE_DEVICES" in os.environ else None
        first_gpu = name_of(gpu_memory)
        for epoch in range(1, EPOCHS + 1):
            for inputs, targets in loader:
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(model(inputs), targets).backward()
                optimizer.step()
                if gpu_memory:
                    gpu_memory.store_weights()
                    time.sleep(pause_s if name_of(gpu_memory) == first_gpu else 0)
                    gpu_memory.load_weights()
            print("epoch", epoch, "on", name_of(gpu_memory), flush=True)
    CHECKPOINTS.mkdir(exist_ok=True)
    torch.save(model.state_dict(), LAST_CHECKPOINT)


if __name__ == "__main__":
    torch.set_num_threads(1)
    if sys.argv[1] == "prepare":
        prepare()
    else:
        train(pause_s=float(sys.argv[1]))
