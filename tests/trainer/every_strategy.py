"""Trains with every attachable strategy and prints one JSON line per strategy and rank.

torchrun --nproc-per-node 2 tests/trainer/every_strategy.py
"""

import json
import sys

import torch
from torch import nn

import geartrain
from geartrain.strategies import STRATEGY_REGISTRY, parse

# By default, `sasg` would reuse one or two values of each tensor for several steps, which makes this loss oscillate.
WITH_OPTIONS = {"sasg": "sasg:density=0.25"}


def train(ctx, strategy):
    """Return the loss before and after training, and the sum of the weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1)).to(ctx.device)
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(ctx.rank)).to(ctx.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

    def closure():
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True).sin())
        loss.backward()
        return loss

    with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx):
        before = closure().item()
        for _ in range(40):
            optimizer.step(closure)
    with torch.no_grad():
        after = nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True).sin()).item()
    return before, after, sum(parameter.double().sum().item() for parameter in model.parameters())


if __name__ == "__main__":
    ctx = geartrain.init()
    for name, entry in STRATEGY_REGISTRY.items():
        if entry.kind().requirements.attachable and name != "single":
            before, after, weights = train(ctx, parse(WITH_OPTIONS.get(name, name)))
            found = {"method": name, "device": ctx.device.type, "before": before, "after": after, "weights": weights}
            sys.stdout.write(json.dumps(found) + "\n")  # at once, so that lines of two ranks do not mix
            sys.stdout.flush()
    torch.distributed.destroy_process_group()
