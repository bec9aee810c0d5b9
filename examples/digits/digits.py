"""Trains a small convolutional network on the digits of fetch_data.py, on a GPU if there is one.

The program knows nothing of the cluster. It saves its state after each epoch, and resumes from there when it starts again.
"""

import argparse
from pathlib import Path

import numpy as np  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]
from torch import nn

DATA = Path.home() / "datasets/digits"
STATE = Path("results/last.pt")
BRIGHTEST_PIXEL = 16
TEST_SHARE = 0.2


class Digits:
    """Reads each image from its file when the data loader asks for it."""

    def __init__(self) -> None:
        self.files = sorted(DATA.glob("*/*.npy"))
        if not self.files:
            raise SystemExit(f"{DATA} has no images: run fetch_data.py")

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        file = self.files[index]
        image = torch.from_numpy(np.load(file)) / BRIGHTEST_PIXEL
        return image.unsqueeze(0), int(file.parent.name)


def make_model() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 10),
    )


def measure_accuracy(model: nn.Module, loader: torch.utils.data.DataLoader, device: str) -> float:
    correct = 0
    with torch.no_grad():
        for images, labels in loader:
            correct += int((model(images.to(device)).argmax(dim=1).cpu() == labels).sum())
    return correct / len(loader.dataset)


def save(state: dict[str, object]) -> None:
    """Replace the saved state in one step, so that an interruption leaves the one before."""
    STATE.parent.mkdir(exist_ok=True)
    partial = STATE.with_suffix(".partial")
    torch.save(state, partial)
    partial.replace(STATE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=10, help="stop after this epoch, counting those of earlier runs")
    options = parser.parse_args()

    torch.manual_seed(0)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    training_set, test_set = torch.utils.data.random_split(Digits(), [1 - TEST_SHARE, TEST_SHARE])
    training_loader = torch.utils.data.DataLoader(training_set, batch_size=32, shuffle=True, num_workers=2)
    test_loader = torch.utils.data.DataLoader(test_set, batch_size=256)
    model = make_model().to(device)
    optimizer = torch.optim.Adam(model.parameters())
    finished_epochs = 0
    if STATE.exists():
        state = torch.load(STATE, map_location="cpu")
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        finished_epochs = state["epoch"]
        print(f"resuming after epoch {finished_epochs}")

    for epoch in range(finished_epochs + 1, options.epochs + 1):
        torch.manual_seed(epoch)
        for images, labels in training_loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images.to(device)), labels.to(device)).backward()
            optimizer.step()
        save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch})
        print(f"epoch {epoch}: {measure_accuracy(model, test_loader, device):.1%} of the test images are right", flush=True)


if __name__ == "__main__":
    main()
