"""Learns from a simulator in the variable `env`, which cannot be saved. A resumption must name that variable."""

from typing import Any

import student_parts as parts
import torch  # type: ignore[import-not-found]

import gpunion

STEPS_PER_EPOCH = 20


class Walk:
    def __init__(self) -> None:
        self._position = torch.zeros(8)

    def move(self) -> tuple[Any, Any]:
        self._position = 0.9 * self._position + torch.randn(8)
        return self._position, self._position.sum(dim=0, keepdim=True)


def main() -> None:
    epochs = parts.parse_epochs()
    torch.manual_seed(1)
    model = parts.make_model()
    optimizer = torch.optim.Adam(model.parameters())
    env = Walk()
    last = parts.load_last(model, optimizer)
    global_step = last["step"] if last else 0

    run = gpunion.resume(model, optimizer)
    for _ in run.range(global_step // STEPS_PER_EPOCH, epochs):
        for _ in run.batches(range(STEPS_PER_EPOCH)):
            observation, reward = env.move()
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(observation), reward).backward()
            optimizer.step()
            global_step += 1
            parts.report(str(global_step))
        parts.save_last(model, optimizer, step=global_step)
    print(f"result {global_step}")


if __name__ == "__main__":
    main()
