"""Stops Keras fits without a cluster, and compares them with undisturbed ones. `KERAS_BACKEND` chooses the back end."""

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness

os.environ.setdefault("KERAS_BACKEND", "torch")
os.environ.update(OMP_NUM_THREADS="1", TF_CPP_MIN_LOG_LEVEL="3")
numpy: Any = __import__("numpy")

ROWS = 32


def start(seed: int | None = 1) -> Any:
    """Keras is imported in the attempt, because its back ends do not survive a fork."""
    keras: Any = __import__("keras")
    if seed is not None:
        keras.utils.set_random_seed(seed)
    return keras


def data(seed: int = 0) -> tuple[Any, Any]:
    x = numpy.random.default_rng(seed).normal(size=(ROWS, 4)).astype("float32")
    return x, x.sum(axis=1, keepdims=True)


def new_model(keras: Any, rate: float = 0.01) -> Any:
    """It has no input layer, so it is built only in `fit`."""
    layers = keras.layers
    model = keras.Sequential([layers.Dense(8), layers.BatchNormalization(), layers.Dropout(0.2), layers.Dense(1)])
    model.compile(keras.optimizers.Adam(rate), "mse", metrics=["mae"])
    return model


def train(keras: Any, model: Any, *inputs: Any, callbacks: tuple[Any, ...] = (), **settings: Any) -> None:
    class Steps(keras.callbacks.Callback):  # type: ignore[misc]
        def on_train_batch_end(self, batch: int, logs: Any) -> None:
            harness.step((batch, logs["loss"]))

    history = model.fit(*inputs, callbacks=[*callbacks, Steps()], verbose=2, **{"epochs": 3, **settings})
    harness.result(model.get_weights(), history.history, history.epoch)


def folds() -> None:
    """The validation's loss rises, so the best weights are early ones. Both folds write to one file."""
    keras = start()
    for fold in range(2):
        x, y = data(fold)
        model = new_model(keras, 0.05)
        callbacks = (
            keras.callbacks.ModelCheckpoint("best.weights.h5", save_best_only=True, save_weights_only=True),
            keras.callbacks.CSVLogger(f"log-{fold}.csv"),
            keras.callbacks.ReduceLROnPlateau(patience=1, min_delta=0.1),
            keras.callbacks.LearningRateScheduler(lambda _, rate: rate * 0.9),
            keras.callbacks.EarlyStopping(patience=3, min_delta=0.01, restore_best_weights=True),
        )
        train(keras, model, x, y, batch_size=8, epochs=6, validation_data=(x, -y), callbacks=callbacks)
        model.load_weights("best.weights.h5")
        harness.result(model.get_weights(), Path(f"log-{fold}.csv").read_text())


def new_folder() -> None:
    keras = start()
    x, y = data()
    folder = Path(tempfile.mkdtemp(dir="."))
    model = new_model(keras, 0.05)
    best = keras.callbacks.ModelCheckpoint(folder / "best.weights.h5", save_best_only=True, save_weights_only=True)
    callbacks = (best, keras.callbacks.CSVLogger(folder / "log.csv"))
    train(keras, model, x, y, batch_size=8, validation_data=(x, -y), callbacks=callbacks)
    model.load_weights(folder / "best.weights.h5")
    harness.result(model.get_weights(), (folder / "log.csv").read_text())


def own_callback() -> None:
    keras = start()
    x, y = data()
    model = new_model(keras)

    class Averaging(keras.callbacks.Callback):  # type: ignore[misc, name-defined]
        def on_train_begin(self, logs: object) -> None:
            self._copies: list[Any] = []
            self.notes: list[str] = []

        def on_epoch_end(self, epoch: int, logs: Any) -> None:
            self._copies.append(self.model.get_weights())
            self.notes.append(f"{epoch} {logs['loss']}")
            if epoch == 0:
                self.model.save_weights("first.weights.h5")

    averaging = Averaging()
    backup = keras.callbacks.BackupAndRestore("backup")
    model.build((None, 4))
    train(keras, model, x, y, batch_size=8, validation_split=0.25, callbacks=(averaging, backup))
    harness.result(averaging._copies, averaging.notes)


def fine_tuning() -> None:
    """It sets no seed."""
    keras = start(seed=None)
    x, y = data(numpy.random.randint(1000))
    model = new_model(keras)
    model.layers[0].trainable = False
    train(keras, model, x, y, batch_size=8, epochs=2)
    model.layers[0].trainable = True
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "mse")
    train(keras, model, x, y, batch_size=8, initial_epoch=2, epochs=4)


def with_data(make: Callable[[Any], Any], **settings: Any) -> Callable[[], None]:
    def program() -> None:
        keras = start()
        train(keras, new_model(keras), make(keras), **settings)

    return program


def endless(_: Any) -> Any:
    x, y = data()
    while True:
        for start in range(0, ROWS, 4):
            yield x[start : start + 4], y[start : start + 4]


def shuffling(keras: Any) -> Any:
    class Rows(keras.utils.PyDataset):  # type: ignore[misc]
        order = numpy.arange(ROWS)
        generator = numpy.random.default_rng(0)

        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> Any:
            return tuple(each[self.order[index * 8 : index * 8 + 8]] for each in data())

        def on_epoch_end(self) -> None:
            self.generator.shuffle(self.order)

    return Rows()


def native(keras: Any) -> Any:
    if keras.backend.backend() == "tensorflow":
        rows = __import__("tensorflow").data.Dataset.from_tensor_slices(data())
        return rows.shuffle(ROWS).batch(8)
    torch: Any = __import__("torch")
    rows = torch.utils.data.TensorDataset(*map(torch.tensor, data()))
    return torch.utils.data.DataLoader(rows, batch_size=8, shuffle=True, generator=torch.Generator().manual_seed(1))


def unknown_length(keras: Any) -> Any:
    if keras.backend.backend() == "tensorflow":
        return __import__("tensorflow").data.Dataset.from_tensor_slices(data()).filter(lambda _x, _y: True).batch(8)
    torch: Any = __import__("torch")

    class Stream(torch.utils.data.IterableDataset):  # type: ignore[misc]
        def __iter__(self) -> Any:
            return zip(*data())

    return torch.utils.data.DataLoader(Stream(), batch_size=8)


def case_unseeded_fits() -> None:
    with harness.new_job(environment={"GPUN_TRAINING_BEST": "1"}) as job:
        job.complete(fine_tuning)
        steps, results = job.steps(), job.results()[0]
        job.forget()
        job.requests = {3: "leave", 11: "leave"}
        job.complete(fine_tuning)
        job.expect(job.steps() == steps and set(job.results()[0]) == set(results), "the results differ")


def case_foreign_optimiser() -> None:
    def program() -> None:
        keras = start()
        outside = keras.Variable(1.0)
        optimizer = keras.optimizers.SGD()
        hook = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: optimizer.apply([outside.value], [outside]))
        train(keras, new_model(keras), *data(), batch_size=8, callbacks=(hook,))

    with harness.new_job() as job:
        job.complete(program)
        job.expect("no longer saved: it uses an optimiser" in job.output(), "it has not declined")
        job.expect(len(job.steps()) == 12, "the training has not gone on")


CASES: dict[str, Callable[[], object]] = {
    "folds": lambda: harness.compare(folds, [2, 12, 26]),
    "rehearsal": lambda: harness.rehearse(folds, 2, "equal"),
    "new_folder": lambda: harness.compare(new_folder, [9]),
    "own_callback": lambda: harness.compare(own_callback, [7]),
    "unseeded_fits": case_unseeded_fits,
    "endless": lambda: harness.compare(with_data(endless, steps_per_epoch=3), [5]),
    "shuffling": lambda: harness.compare(with_data(shuffling), [6]),
    "native": lambda: harness.compare(with_data(native, shuffle=False), [4, 9]),
    "unknown_length": lambda: harness.compare(with_data(unknown_length, shuffle=False), [4, 9]),
    "foreign_optimiser": case_foreign_optimiser,
}

if __name__ == "__main__":
    harness.main(CASES)
