"""The user's loop in `pool_chaos.py`. Its model counts in how many steps each sample of each epoch was trained.

The counts are weights, so they travel, roll back and resume as any model does. `geartrain run` sends only this file.
"""

import json
import os
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import geartrain as gt

BATCH = 12
STEPS_PER_EPOCH = 12
SAMPLES = BATCH * STEPS_PER_EPOCH
MAX_EPOCHS = 100
BATCH_SECONDS = 1.2
CHECKPOINT_EVERY = 10
BLOCK_SIZE = 64
STRATEGY = "ddp:codec=int4,adaptive_bits=true,delay=1"
"""The last exchange of `auto`, which would take it only on a thinner link, and after 60 steps."""


class SampleCounter(nn.Module):
    """Each count fills one block of the four-bit codec, whose error spreads within a block but never beyond it."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(MAX_EPOCHS, SAMPLES, BLOCK_SIZE))

    def forward(self, epoch: int, rows: Tensor) -> Tensor:
        return -self.counts[epoch, rows].sum(1).mean()


def main() -> None:
    folder = Path(os.environ["CHAOS_FOLDER"])
    name = os.environ["CHAOS_MACHINE"]
    model = SampleCounter()
    # This adds 1 wherever the gradient is not zero, however the step's samples are weighted.
    optimizer = torch.optim.Adam(model.parameters(), lr=1.0, betas=(0.0, 0.0))
    job = gt.attach(model, optimizer, strategy=STRATEGY, checkpoint_every=CHECKPOINT_EVERY)
    loader = job.shard(DataLoader(range(SAMPLES), BATCH, shuffle=True))
    for epoch in job.epochs(MAX_EPOCHS):
        for rows in loader:
            if (folder / f"error-{name}").exists():
                (folder / f"error-{name}").unlink()
                raise OSError("the sample cannot be read")
            optimizer.zero_grad()
            loss = model(epoch, rows)
            time.sleep(BATCH_SECONDS * len(rows) / BATCH)
            loss.backward()
            optimizer.step()
            looks_ahead = bool(model.counts[epoch, rows].max() < 0.5)  # the update lacked this step's samples
            with open(folder / f"{name}.steps", "a") as file:
                print(json.dumps([time.monotonic(), os.getpid(), looks_ahead]), file=file)
        if job.is_main and (folder / "stop").exists():
            (folder / "stop").rename(folder / "stopping")
            while (folder / "stopping").exists():  # `geartrain status` shows a job only while it runs
                time.sleep(0.1)
            break
    job.finish()
    if job.is_main:
        counts = model.counts.detach()[: epoch + 1].mean(2).round().int().flatten()
        (folder / "result.json").write_text(json.dumps({"steps": job.step, "counts": counts.tolist()}))


if __name__ == "__main__":
    main()
