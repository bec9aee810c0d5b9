"""Stops trainings of ultralytics without a cluster, and compares them with undisturbed ones."""

import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness

os.environ.update(OMP_NUM_THREADS="1", YOLO_OFFLINE="1", YOLO_CONFIG_DIR=tempfile.mkdtemp())
torch: Any = __import__("torch")
ultralytics: Any = __import__("ultralytics")
detect: Any = __import__("ultralytics.models.yolo.detect", fromlist=["DetectionTrainer"])

IMAGES = 8
SETTINGS = {"data": "boxes.yaml", "imgsz": 64, "batch": 2, "nbs": 6, "epochs": 4, "close_mosaic": 2, "plots": False}


def write_data() -> None:
    """Each image has one bright square."""
    numpy, cv2 = sys.modules["numpy"], sys.modules["cv2"]
    for folder in ("images", "labels"):
        Path(folder).mkdir(exist_ok=True)
    for number in range(IMAGES):
        image = numpy.zeros((64, 64, 3), "uint8")
        image[16:48, 4 * number : 4 * number + 32] = 255
        cv2.imwrite(f"images/{number}.png", image)
        Path(f"labels/{number}.txt").write_text(f"0 {(4 * number + 16) / 64} 0.5 0.5 0.5\n")
    Path("boxes.yaml").write_text(f"path: {Path.cwd()}\ntrain: images\nval: images\nnames: [box]\n")


class SteadyTrainer(detect.DetectionTrainer):  # type: ignore[misc]
    """Trains on images that follow from the batch's number, because a later attempt draws others."""

    def preprocess_batch(self, batch: Any) -> Any:
        number = sys._getframe(1).f_locals["ni"]
        rows = self.test_loader.dataset
        steady = rows.collate_fn([rows[(3 * number + offset) % IMAGES] for offset in range(2)])
        return super().preprocess_batch(steady)

    def validate(self) -> Any:
        """The second epoch is the best."""
        metrics, _ = super().validate()
        fitness = [0.1, 0.9, 0.3, 0.5][self.epoch]
        self.best_fitness = max(self.stopper.best_fitness, fitness)
        return metrics, fitness


def train(model: str, trainer: Any = None, **settings: Any) -> None:
    yolo = ultralytics.YOLO(model)
    yolo.add_callback("on_train_batch_end", lambda each: harness.step(each.loss.item() if trainer else each.epoch))
    yolo.train(trainer=trainer, project=str(Path("runs").resolve()), **SETTINGS, **settings)
    rows = [line.split(",") for line in yolo.trainer.csv.read_text().splitlines()]
    harness.result(yolo.trainer.save_dir.name, [row[0] for row in rows])
    if trainer is not None:
        last = torch.load(yolo.trainer.last, weights_only=False)["model"]
        harness.result(yolo.model, last, [row[2:] for row in rows])


def steady(model: str) -> Callable[[], None]:
    def program() -> None:
        write_data()
        torch.manual_seed(1)
        for rate in (0.01, 0.02):
            train(model, SteadyTrainer, optimizer="SGD", lr0=rate, warmup_epochs=1)

    return program


def unchanged() -> None:
    write_data()
    train("yolo11n.yaml")


def case_crash() -> None:
    """The run goes on after its last save, so its files are ahead of that."""
    _, results = harness.undisturbed(unchanged)
    with harness.new_job(requests={5: "keep"}) as job:
        job.start(unchanged)
        job.wait(lambda: len(job.steps()) > 12)
        job.kill()
        job.complete(unchanged)
        job.expect("resumes at step 5" in job.output() and job.results() == results, "the results differ")


CASES: dict[str, Callable[[], object]] = {
    "two_trainings": lambda: harness.compare(steady("yolo11n.yaml"), [2, 10, 28]),
    "without_nms": lambda: harness.compare(steady("yolov10n.yaml"), [9]),
    "unchanged": lambda: harness.compare(unchanged, [6, 13]),
    "crash": case_crash,
    "rehearsal": lambda: harness.rehearse(steady("yolo11n.yaml"), 3, "equal"),
    "rehearsal_unchanged": lambda: harness.rehearse(unchanged, 3, "different"),
}

if __name__ == "__main__":
    harness.main(CASES)
