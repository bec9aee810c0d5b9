"""Writes the data of the students' projects: make_datasets.py FOLDER"""

import itertools
import json
import random
import sys
from pathlib import Path

from PIL import Image  # type: ignore[import-not-found]

root = Path(sys.argv[1])
random.seed(0)
for split, label, index in itertools.product(["train", "val"], ["a", "b"], range(8)):
    folder = root / "images" / split / label
    folder.mkdir(parents=True, exist_ok=True)
    Image.frombytes("RGB", (32, 32), random.randbytes(32 * 32 * 3)).save(folder / f"{index}.png")

(root / "points").mkdir()
points = [(random.random(), random.random()) for _ in range(32)]
(root / "points/train.csv").write_text("".join(f"{x},{y},{2 * x - y}\n" for x, y in points))

(root / "sums").mkdir()
sums = [{"question": f"{number} plus one is", "answer": str(number + 1)} for number in range(8)]
(root / "sums/test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in sums))
