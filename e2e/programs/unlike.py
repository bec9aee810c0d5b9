"""Programs for `cargo xtask survive "unlike machines"`: unlike.py PROGRAM [--resume FILE]

Each holds a context on its GPU, prints `begins at N` and then `step N`, and runs until it is cancelled.
"""

import argparse
import ctypes
import itertools
import logging
import runpy
import sys
import time
from pathlib import Path
from typing import Any

STEP_S = 0.2
STEPS_PER_EPOCH = 10


def use_gpu() -> None:
    driver = ctypes.CDLL("libcuda.so.1")
    context = ctypes.c_void_p()
    if driver.cuInit(0) or driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), 0):
        raise RuntimeError("cannot use the GPU")


def report(step: int) -> None:
    print("step", step)
    time.sleep(STEP_S)


def run_loop(resume: str | None) -> None:
    """Train like timm's train.py: save after each epoch, and resume only if an option names the file."""
    import torch  # type: ignore[import-not-found]

    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    done = 0
    if resume:
        saved = torch.load(resume)
        model.load_state_dict(saved["model"])
        done = saved["step"]
    print("begins at", done)
    for step in itertools.count(done + 1):
        optimizer.zero_grad()
        model(torch.ones(8)).square().sum().backward()
        optimizer.step()
        report(step)
        if step % STEPS_PER_EPOCH == 0:
            torch.save({"model": model.state_dict(), "step": step}, "new.pth")
            Path("new.pth").replace("last.pth")


def run_timm(resume: str | None) -> None:
    """Run timm's own train.py on eight images, so that an epoch is one step."""
    from PIL import Image  # type: ignore[import-not-found]

    for index, split in itertools.product(range(8), ["train", "validation"]):
        folder = Path("/tmp/images", split, str(index % 2))
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (32, 32), (30 * index, 0, 0)).save(folder / f"{index}.png")
    epochs: list[int] = []

    def report_epoch(record: logging.LogRecord) -> bool:
        words = record.getMessage().split()
        if words[:1] == ["Train:"]:
            epochs.append(int(words[1]))
            if len(epochs) == 1:
                print("begins at", epochs[0])
            report(epochs[-1] + 1)
        return False

    logging.getLogger("train").addFilter(report_epoch)
    options = "--data-dir /tmp/images --device cpu --model test_resnet --num-classes 2 --img-size 32 -b 8 -j 1"
    options += " --epochs 100000 --checkpoint-hist 1 --experiment run --output ."
    sys.argv = ["train.py", *options.split(), *(["--resume", resume] if resume else [])]
    runpy.run_path("train.py", run_name="__main__")


def run_trainer() -> None:
    from trainer_parts import Regression, make_arguments, make_samples  # type: ignore[import-not-found, unused-ignore]
    from transformers import Trainer, TrainerCallback  # type: ignore[import-not-found]

    class Reporter(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            print("begins at", state.global_step)

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            report(state.global_step)

    arguments = make_arguments(max_steps=100_000)
    Trainer(model=Regression(), args=arguments, train_dataset=make_samples(80), callbacks=[Reporter()]).train()


def run_without_saves() -> None:
    """Overwrite a result that says when its run began."""
    print("begins at 0")
    Path("result.txt").write_text(f"{time.time()}\n")
    for step in itertools.count(1):
        report(step)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("program", choices=["loop", "timm", "trainer", "unsaved"])
    parser.add_argument("--resume")
    options = parser.parse_args()
    use_gpu()
    if options.program == "loop":
        run_loop(options.resume)
    elif options.program == "timm":
        run_timm(options.resume)
    elif options.program == "trainer":
        run_trainer()
    else:
        run_without_saves()


if __name__ == "__main__":
    main()
