"""Trains with Lightning and FSDP2 under `torchrun`, with one rank on each node. Its argument names the run."""

import hashlib
import sys

import lightning  # type: ignore[import-not-found]
import real_interface
import torch  # type: ignore[import-not-found]
from lightning_job import BATCH_SIZE, Model
from torch.distributed.fsdp import fully_shard  # type: ignore[import-not-found]


class ShardedModel(Model):
    def configure_model(self) -> None:
        for part in (self.net[0], self.net):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])


def main() -> None:
    real_interface.join_ranks()
    lightning.seed_everything(1)
    inputs = torch.randn(48, 4)
    data = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True))
    model = ShardedModel()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=lightning.pytorch.strategies.ModelParallelStrategy(),
        devices=1,
        num_nodes=torch.distributed.get_world_size(),
        max_epochs=10,
        default_root_dir=sys.argv[1],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(data, batch_size=BATCH_SIZE, shuffle=True))
    weights = repr([parameter.full_tensor().tolist() for parameter in model.parameters()])
    if trainer.is_global_zero:
        print(f"result {hashlib.sha256(weights.encode()).hexdigest()}", flush=True)


if __name__ == "__main__":
    main()
