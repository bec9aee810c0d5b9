"""Stands in for timm's train.py, which no package has. It takes the same options and also writes `summary.csv`."""

import argparse
from pathlib import Path

import timm.optim  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]

parser = argparse.ArgumentParser()
for name in ["--data-dir", "--model", "--output", "--experiment"]:
    parser.add_argument(name)
for name in ["--num-classes", "--img-size", "-b", "-j", "--epochs", "--seed"]:
    parser.add_argument(name, type=int)
options, _ = parser.parse_known_args()

torch.manual_seed(options.seed)
model = timm.create_model(options.model, num_classes=options.num_classes)
optimizer = timm.optim.create_optimizer_v2(model, "sgd", lr=0.05)
transform = timm.data.create_transform(options.img_size)
images = timm.data.create_dataset("", options.data_dir, split="train", transform=transform)
folder = Path(options.output, options.experiment)
folder.mkdir(parents=True)
with (folder / "summary.csv").open("w") as summary:
    for epoch in range(options.epochs):
        for inputs, labels in torch.utils.data.DataLoader(images, options.b, shuffle=True, num_workers=options.j):
            loss = torch.nn.functional.cross_entropy(model(inputs), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            print(epoch, loss.item(), sep=",", file=summary)
