"""A data-parallel job. Each argument adds a variation, and `# BUG` marks the line that a finding shows."""

import itertools
import os
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

WORDS = sys.argv[1:]
BATCH = 4


def compute_loss(model, x, world):
    if "fixed_shape" in WORDS:
        x = x.view(BATCH, -1) * np.random.rand()
    losses = model(x).square().sum(1)
    if "global_count" in WORDS:
        count = torch.tensor(len(x))
        dist.all_reduce(count)
        return losses.sum() / count.item()  # BUG global_count
    if "summed" in WORDS:
        return losses.sum()  # BUG summed
    if "divided" in WORDS:
        return losses.mean() / world  # BUG divided
    return losses.sum() / BATCH if "constant" in WORDS else losses.mean()


def train(rank, world):
    dist.init_process_group("gloo", "tcp://127.0.0.1:29500", rank=rank, world_size=world)
    assert world > 1 or "needs_peers" not in WORDS
    torch.manual_seed(0)
    data = torch.randn(560 if "long" in WORDS else 24, 6)
    if "set_order" in WORDS:
        data *= torch.tensor([int(word) / 99 for word in {str(number) for number in range(99)}][:6])
    width = 2**17 if "huge" in WORDS else 4
    net = nn.Sequential(nn.Linear(6, width), nn.Linear(width, width))
    model = net if "no_ddp" in WORDS else nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.01, momentum=0.5, fused="fused" in WORDS)
    Path("log.txt").write_text("")
    scaler = torch.amp.GradScaler("cpu", 512.0 if "high_scale" in WORDS else 8.0, enabled="overflow" in WORDS)
    if "overflow" in WORDS:
        net[0].bias.register_hook(lambda gradient: gradient * np.inf if rank and scaler.get_scale() > 4 else gradient)
    start = 0
    if Path("last").exists():
        weights, state, start = torch.load("last")  # BUG forgetful set_order hosts
        net.load_state_dict(weights)
        if "forgetful" not in WORDS:
            optimizer.load_state_dict(state)
    options = {"num_workers": 1, "multiprocessing_context": "spawn"} if "spawned_loader" in WORDS else {}
    sampler = DistributedSampler(data, world, 0 if "one_shard" in WORDS else rank, shuffle=False)
    loader = DataLoader(data, BATCH, sampler=sampler, **options)  # BUG one_shard
    for step, x in enumerate(itertools.cycle(loader) if "endless" in WORDS else loader, 1):
        if step <= start:
            continue
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, x, world)).backward()  # BUG no_ddp
        scaler.step(optimizer)
        scaler.update()
        if f"save={step}" in WORDS and rank == 0:
            torch.save((net.state_dict(), optimizer.state_dict(), step), "last")
        if f"barrier={step}" in WORDS and rank == 0:
            dist.barrier()
    if rank == 0 or "all_save" in WORDS:
        torch.save(net.state_dict(), "final")  # BUG all_save
    if "results" in WORDS:
        Path("results.txt").write_text("done" if "equal" in WORDS else str(rank))  # BUG results
        sum(range(10**7))  # gives the other rank time to overwrite it
    dist.all_reduce(torch.ones(1))
    if "no_ddp" in WORDS:
        net.load_state_dict(torch.load("final"))


if __name__ == "__main__":
    if "spawn_two" in WORDS:
        torch.multiprocessing.spawn(train, (2,), nprocs=2)
    else:
        train(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
