"""Fits a small network to the points in a CSV file, for as many epochs as the variable EPOCHS says."""

import os
import sys

import keras  # type: ignore[import-not-found]
import numpy  # type: ignore[import-not-found]

points = numpy.loadtxt(sys.argv[1], delimiter=",")
keras.utils.set_random_seed(1)
model = keras.Sequential([keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)])
model.compile(optimizer="adam", loss="mse")
epochs = int(os.environ.get("EPOCHS", "1"))
model.fit(points[:, :2], points[:, 2], epochs=epochs, verbose=2, callbacks=[keras.callbacks.CSVLogger("history.csv")])
model.save("model.keras")
