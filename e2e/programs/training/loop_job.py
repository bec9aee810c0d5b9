"""A plain training loop with the three lines, as a user writes it, for one rank or several."""

import hashlib
import os
import time

import torch  # type: ignore[import-not-found]

import gpunion

EPOCHS = 5
BATCHES_PER_EPOCH = 6
BATCH_SIZE = 4
# The device on which it trains with fp16 and a fused optimiser, if any.
MIXED_ON = os.environ.get("MIXED_PRECISION_ON")
DEVICE = MIXED_ON or "cpu"


def main() -> None:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    rank = int(os.environ.get("RANK", "0"))
    torch.manual_seed(0)
    samples = BATCHES_PER_EPOCH * BATCH_SIZE * ranks
    data = torch.utils.data.TensorDataset(torch.randn(samples, 8), torch.randn(samples, 1))
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1)).to(DEVICE)
    if ranks > 1:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    sampler = torch.utils.data.DistributedSampler(data, ranks, rank)
    loader = torch.utils.data.DataLoader(data, BATCH_SIZE, sampler=sampler)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=bool(MIXED_ON) or None)
    scaler = torch.amp.GradScaler(DEVICE, growth_interval=4, enabled=bool(MIXED_ON))
    progress = {"step": 0}

    run = gpunion.resume(model, optimizer, scaler, progress)
    for epoch in run.range(EPOCHS):
        sampler.set_epoch(epoch)
        for x, y in run.batches(loader):
            with torch.autocast(DEVICE, torch.float16, enabled=bool(MIXED_ON)):
                loss = torch.nn.functional.mse_loss(model(x.to(DEVICE)), y.to(DEVICE))
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            progress["step"] += 1
            if rank == 0:
                print(f"step {progress['step']} loss {loss.item():.6f}", flush=True)
            # The file slows the training down, so that a drain comes before its end.
            if progress["step"] >= 5 and os.path.exists("slow"):
                time.sleep(float(os.environ.get("SLOW_STEP_S", "0.5")))

    if rank == 0:
        weights = repr([parameter.tolist() for parameter in model.parameters()])
        print(f"result {hashlib.sha256(weights.encode()).hexdigest()}", flush=True)
    if ranks > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
