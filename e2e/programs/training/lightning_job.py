"""An ordinary Lightning program, for one process or `torchrun`. It knows nothing of checkpoints or of the cluster."""

import hashlib
import os
import time
from typing import Any

import lightning  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]

EPOCHS = 5
STEPS_PER_EPOCH = 6
BATCH_SIZE = 4


class Model(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))

    def training_step(self, batch: Any) -> Any:
        loss = torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self.trainer.is_global_zero:
            print(f"step {self.global_step} {outputs['loss'].item()}", flush=True)
        if self.global_step >= 5 and os.path.exists("slow"):
            time.sleep(float(os.environ.get("SLOW_STEP_S", "0.5")))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), lr=0.02)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.3)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "loss"}}


def main() -> None:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    devices = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    lightning.seed_everything(1)
    inputs = torch.randn(STEPS_PER_EPOCH * BATCH_SIZE * ranks, 4)
    data = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
    model = Model()
    trainer = lightning.Trainer(
        accelerator=os.environ.get("MIXED_PRECISION_ON", "cpu"),
        precision="16-mixed" if "MIXED_PRECISION_ON" in os.environ else None,
        strategy="ddp" if ranks > 1 else "auto",
        devices=devices,
        num_nodes=ranks // devices,
        max_epochs=EPOCHS,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(data, batch_size=BATCH_SIZE, shuffle=True))
    if trainer.is_global_zero:
        weights = repr([parameter.tolist() for parameter in model.parameters()])
        print(f"result {hashlib.sha256(weights.encode()).hexdigest()}", flush=True)


if __name__ == "__main__":
    main()
