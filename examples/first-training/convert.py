"""Learns to convert Celsius to Fahrenheit, in 80 steps of a second each. It needs no libraries."""

import time
from pathlib import Path

import gpunion

LEARNING_RATE = 0.1

loader = [float(line) for line in (Path.home() / "datasets/celsius/train.txt").read_text().split()]
model = {"weight": 0.0, "bias": 0.0}

run = gpunion.resume(model)
for epoch in run.range(4):
    for celsius in run.batches(loader):
        error = model["weight"] * celsius + model["bias"] - (1.8 * celsius + 32)
        model["weight"] -= LEARNING_RATE * error * celsius
        model["bias"] -= LEARNING_RATE * error
        time.sleep(1)
    print(f"epoch {epoch} is done", flush=True)

Path("model.txt").write_text(f"F = {model['weight']:.1f} C + {model['bias']:.0f}\n")
