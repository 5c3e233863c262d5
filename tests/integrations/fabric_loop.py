"""Trains with Lightning Fabric. Arguments and output match lightning_trainer.py."""

import json
import os
import sys
from pathlib import Path

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from geartrain.integrations.lightning import GeartrainFabricStrategy


def fit(strategy, folder, *, epochs=3, accumulate=1, checkpoint=None):
    fabric = lightning.Fabric(
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", 1)),
        strategy="ddp" if strategy == "torch-ddp" else GeartrainFabricStrategy(strategy),
    )
    fabric.launch()
    fabric.seed_everything(0, verbose=False)
    x = torch.randn(64, 8)
    model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 2))
    model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.02))
    data = fabric.setup_dataloaders(DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=4))
    state = {"model": model, "optimizer": optimizer, "epoch": 0}
    if checkpoint:
        fabric.load(checkpoint, state)
    losses = []
    for epoch in range(state["epoch"], epochs):
        total = torch.zeros(())
        for step, (inputs, labels) in enumerate(data, 1):
            with fabric.no_backward_sync(model, enabled=step % accumulate != 0):
                loss = nn.functional.cross_entropy(model(inputs), labels)
                fabric.backward(loss / accumulate)
            if step % accumulate == 0:
                fabric.clip_gradients(model, optimizer, max_norm=1.0)
                optimizer.step()
                optimizer.zero_grad()
            total += loss.detach()
        losses.append(fabric.all_reduce(total).item())
        fabric.save(folder / f"{epoch}.ckpt", {**state, "epoch": epoch + 1})
    if strategy != "torch-ddp":
        fabric.strategy.finish()
    return fabric.global_rank, losses, model


def main():
    folder = Path(sys.argv[1])
    for number, case in enumerate(sys.argv[2:]):
        strategy, *rest = case.split()
        options = {name: int(value) for name, value in (word.split("=") for word in rest)}
        here, checkpoint, before = folder / str(number), None, []
        if options.pop("resume", False):
            _, before, _ = fit(strategy, here, epochs=1, **options)
            checkpoint = here / "0.ckpt"
        rank, losses, model = fit(strategy, here, checkpoint=checkpoint, **options)
        weights = [parameter.double().sum().item() for parameter in model.parameters()]
        report = {"case": case, "rank": rank, "losses": before + losses, "weights": weights}
        sys.stdout.write(json.dumps(report) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
