"""Trains with Hugging Face's Trainer, which continues from its newest checkpoint. It knows nothing of gpunion."""

from typing import Any

import student_parts as parts
import torch  # type: ignore[import-not-found]
from trainer_parts import Regression, make_arguments, make_samples
from transformers import Trainer, TrainerCallback  # type: ignore[import-not-found]
from transformers.trainer_utils import get_last_checkpoint  # type: ignore[import-not-found]

# Trainer's own files hold times, so they are kept apart from the results that are compared.
CHECKPOINTS = parts.RESULTS / "checkpoints"


class Reporter(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        parts.report(str(state.global_step))


def main() -> None:
    epochs = parts.parse_epochs()
    torch.manual_seed(1)
    model = Regression()
    CHECKPOINTS.mkdir(exist_ok=True)
    arguments = make_arguments(
        output_dir=str(CHECKPOINTS), num_train_epochs=epochs, save_strategy="epoch", save_total_limit=2
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=make_samples(80), callbacks=[Reporter()])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(CHECKPOINTS))
    parts.save(f"model-{epochs}", model=model.state_dict(), step=trainer.state.global_step)
    print(f"result {trainer.state.global_step}")


if __name__ == "__main__":
    main()
