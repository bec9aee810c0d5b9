"""A script without functions around its loop: it keeps the best loss in a variable, and fetches a batch ahead."""

import time
from typing import Any

import student_parts as parts
import torch  # type: ignore[import-not-found]

import gpunion

STEPS_PER_EPOCH = 20


def get_batch() -> tuple[Any, Any]:
    rows = torch.randint(len(inputs), (4,))
    return inputs[rows], targets[rows]


epochs = parts.parse_epochs()
torch.manual_seed(1)
inputs, targets = parts.make_data(256)
model = parts.make_model()
optimizer = torch.optim.AdamW(model.parameters())
first_step = 0
best_loss = float("inf")
X, Y = get_batch()
if last := parts.load_last(model, optimizer):
    first_step, best_loss, X, Y = last["step"], last["best_loss"], last["X"], last["Y"]

started = time.time()
run = gpunion.resume(model, optimizer)
for step in run.range(first_step, epochs * STEPS_PER_EPOCH):
    # The rate grows until the training diverges, so that the best model is an early one.
    optimizer.param_groups[0]["lr"] = 0.02 * (1 + step // STEPS_PER_EPOCH) ** 2
    loss = torch.nn.functional.mse_loss(model(X), Y)
    X, Y = get_batch()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    parts.report(f"{step} loss {loss.item()}")
    if (step + 1) % STEPS_PER_EPOCH == 0:
        validation_loss = parts.validate(model)
        if validation_loss < best_loss:
            best_loss = validation_loss
            parts.save("best", model=model.state_dict(), step=step, loss=best_loss)
        parts.save_last(model, optimizer, step=step + 1, best_loss=best_loss, X=X, Y=Y)
        print(f"an epoch took {time.time() - started:.1f} s")
        started = time.time()

print(f"result {best_loss}")
