"""Trains with Accelerate, which needs no adapter. Arguments and output match lightning_trainer.py."""

import json
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import geartrain


def fit(strategy, folder, *, epochs=3, accumulate=1, checkpoint=None):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    set_seed(0)
    x = torch.randn(90, 8)
    data = DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=4)
    model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 20, 0.9)
    model = accelerator.prepare_model(model, evaluation_mode=strategy != "torch-ddp")  # in this mode without DDP
    optimizer, data, schedule = accelerator.prepare(optimizer, data, schedule)
    block = nullcontext()
    if strategy != "torch-ddp":
        block = geartrain.attach(model, optimizer, strategy=strategy)
    state, losses, first = folder / f"{accelerator.process_index}.pt", [], 0
    with block as job:
        if checkpoint:
            saved = torch.load(state)
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            schedule.load_state_dict(saved["schedule"])
            job.load_state_dict(saved["strategy"])
            losses, first = saved["losses"], 1
        for epoch in range(first, epochs):
            data.set_epoch(epoch)
            total = torch.zeros(())
            for inputs, labels in data:
                with accelerator.accumulate(model):
                    loss = nn.functional.cross_entropy(model(inputs), labels)
                    accelerator.backward(loss)
                    if accelerator.sync_gradients:
                        accelerator.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()
                total += loss.detach()
            losses.append(accelerator.reduce(total).item())
            if strategy != "torch-ddp" and epoch == 0:
                folder.mkdir(parents=True, exist_ok=True)
                strategy_state = job.state_dict()
                parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
                states = {name: part.state_dict() for name, part in parts.items()}
                torch.save({**states, "strategy": strategy_state, "losses": losses[:1]}, state)
    return accelerator.process_index, losses, model


def main():
    folder = Path(sys.argv[1])
    for number, case in enumerate(sys.argv[2:]):
        strategy, *rest = case.split()
        options = {name: int(value) for name, value in (word.split("=") for word in rest)}
        resume = options.pop("resume", False)
        if resume:
            fit(strategy, folder / str(number), epochs=1, **options)
        rank, losses, model = fit(strategy, folder / str(number), checkpoint=resume, **options)
        weights = [parameter.double().sum().item() for parameter in model.parameters()]
        sys.stdout.write(json.dumps({"case": case, "rank": rank, "losses": losses, "weights": weights}) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
