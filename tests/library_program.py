"""Trains with `train` or `attach`, once without interruption and once with a resume, and saves the final weights.

`test_parts.py` runs it on a copy of geartrain that has only the training library:

    python library_program.py train|attach FOLDER
"""

import os
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.strategies import parse

STRATEGIES = {"ddp": "ddp", "diloco": "diloco:period=2", "fsdp": "fsdp"}
STEPS = 6
RESUME_STEP = 3  # within a period of DiLoCo, and after its first outer step
BATCH = 8

INPUTS = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.flip(1)


def build_model():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def compute_loss(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def loss_with(weights):
    model = build_model()
    model.load_state_dict(weights)
    return compute_loss(model, (INPUTS, TARGETS)).item()


def take_step(model, optimizer, step, rank=0, world_size=1):
    rows = slice(step * BATCH + rank, (step + 1) * BATCH, world_size)
    optimizer.zero_grad()
    compute_loss(model, (INPUTS[rows], TARGETS[rows])).backward()
    optimizer.step()


def plain_loop_weights():
    model = build_model()
    optimizer = build_optimizer(model)
    for step in range(STEPS):
        take_step(model, optimizer, step)
    return model.state_dict()


def use_train(folder):
    data = TensorDataset(INPUTS, TARGETS)
    task = gt.Task(model=build_model, train_data=data, loss=compute_loss, optimizer=build_optimizer, shuffle=False)
    for name, strategy in STRATEGIES.items():
        train = partial(gt.train, task, strategy=strategy, workers=2, batch=BATCH)
        whole = train(steps=STEPS, callbacks=print, progress=True)
        train(steps=RESUME_STEP, out=folder / name)
        resumed = train(steps=STEPS, out=folder / name, resume=True)
        assert resumed.resumed_from == RESUME_STEP
        if os.environ.get("RANK", "0") == "0":
            print(resumed)
            torch.save(whole.model.state_dict(), folder / f"{name}-whole.pt")
            torch.save(resumed.model.state_dict(), folder / f"{name}-resumed.pt")


def attached_loop(ctx, name, checkpoint_file, resume):
    """Train to the last step, and return the full weights. Load the checkpoint if `resume`, and otherwise save it."""
    model = build_model()
    strategy = parse(STRATEGIES[name])
    if name == "fsdp":  # PyTorch shards each of two replicas, and the strategy synchronizes them
        mesh = init_device_mesh("cpu", (2, ctx.world_size // 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=mesh["shard"])
        strategy = parse("ddp")

    optimizer = build_optimizer(model)
    with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
        stateful = [model, optimizer, job]
        first_step = 0
        if resume:
            first_step = RESUME_STEP
            for part, state in zip(stateful, torch.load(checkpoint_file, weights_only=False), strict=True):
                part.load_state_dict(state)
        for step in range(first_step, STEPS):
            take_step(model, optimizer, step, ctx.rank, ctx.world_size)
            if step + 1 == RESUME_STEP:
                torch.save([part.state_dict() for part in stateful], checkpoint_file)

    weights = {}
    for key, value in model.state_dict().items():
        weights[key] = value.full_tensor() if isinstance(value, DTensor) else value
    return weights


def use_attach(folder):
    ctx = gt.init()
    for name in STRATEGIES:
        checkpoint_file = folder / f"{name}-checkpoint-{ctx.rank}.pt"
        whole = attached_loop(ctx, name, checkpoint_file, resume=False)
        resumed = attached_loop(ctx, name, checkpoint_file, resume=True)
        if ctx.rank == 0:
            torch.save(whole, folder / f"{name}-whole.pt")
            torch.save(resumed, folder / f"{name}-resumed.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    function = {"train": use_train, "attach": use_attach}[sys.argv[1]]
    function(Path(sys.argv[2]))
