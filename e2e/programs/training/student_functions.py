"""A loop that is split over two functions, with a global step, a running sum, and a rate that is halved by hand."""

from typing import Any

import student_parts as parts
import torch  # type: ignore[import-not-found]
from tqdm import tqdm  # type: ignore[import-untyped,unused-ignore]

import gpunion

global_step = 0


def train_one_epoch(run: gpunion.Run, model: Any, optimizer: Any, loader: Any, rate: float) -> float:
    global global_step
    total = torch.zeros(())
    for number, (x, y) in enumerate(tqdm(run.batches(loader), mininterval=60), 1):
        global_step += 1
        for group in optimizer.param_groups:
            group["lr"] = rate * min(1, global_step / 30)
        loss = torch.nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.detach()
        parts.report(f"{global_step} mean loss {total.item() / number}")
    return float(total / len(loader))


def main() -> None:
    global global_step
    epochs = parts.parse_epochs()
    torch.manual_seed(1)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*parts.make_data(80)), 4, shuffle=True)
    model = parts.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0, momentum=0.9)
    rate = 0.1
    best_loss = float("inf")
    history = []
    if last := parts.load_last(model, optimizer):
        rate, best_loss, history, global_step = last["rate"], last["best_loss"], last["history"], last["step"]

    run = gpunion.resume(model, optimizer)
    for epoch in run.range(len(history), epochs):
        mean_loss = train_one_epoch(run, model, optimizer, loader, rate)
        validation_loss = parts.validate(model)
        history.append({"epoch": epoch, "loss": mean_loss, "validation": validation_loss, "rate": rate})
        if validation_loss < best_loss:
            best_loss = validation_loss
            parts.save("best", model=model.state_dict(), step=global_step)
        else:
            rate /= 2
        parts.save_last(model, optimizer, rate=rate, best_loss=best_loss, history=history, step=global_step)
    print(f"result {best_loss} {rate} {global_step}")


if __name__ == "__main__":
    main()
