"""Writes 1,797 handwritten digits to ~/datasets/digits, one file for each, in a folder for each digit.

The data is the test set of "Optical Recognition of Handwritten Digits" by E. Alpaydin and C. Kaynak (UCI Machine Learning
Repository, 1998, CC BY 4.0). scikit-learn brings a copy.
"""

from pathlib import Path

import numpy as np  # type: ignore[import-not-found]
from sklearn.datasets import load_digits  # type: ignore[import-not-found]

DATA = Path.home() / "datasets/digits"


def main() -> None:
    digits = load_digits()
    for number, (image, label) in enumerate(zip(digits.images, digits.target, strict=True)):
        folder = DATA / str(label)
        folder.mkdir(parents=True, exist_ok=True)
        np.save(folder / f"{number}.npy", image.astype(np.float32))
    print(f"{len(digits.images)} images are in {DATA}")


if __name__ == "__main__":
    main()
