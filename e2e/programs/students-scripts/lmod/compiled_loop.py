"""Fits a line to the points in a CSV file. `torch.compile` builds the loss with the system's C++ compiler."""

import argparse
from pathlib import Path

import torch  # type: ignore[import-not-found]

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
parser.add_argument("--data", type=Path)
options = parser.parse_args()

points = torch.tensor([[float(word) for word in line.split(",")] for line in options.data.read_text().split()])
torch.manual_seed(1)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=options.lr)
mean_square = torch.compile(lambda errors: errors.square().mean())
for step in range(10):
    loss = mean_square(model(points[:, :2]) - points[:, 2:])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print("step", step, "lr", options.lr, "loss", loss.item())
