"""A program for torchrun that knows nothing of geartrain. Each rank saves a file, and resumes from the last ones."""

import argparse
import json
import os
import random
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--kill-at", type=int)
parser.add_argument("--fail-at", type=int)
options = parser.parse_args()

rank = int(os.environ["RANK"])
state = Path("state")
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
generator = torch.Generator().manual_seed(rank)
first_step = 0
if (state / "step").exists():  # before there is a group
    first_step = int((state / "step").read_text())
    model.load_state_dict(torch.load(state / "model"))
    generator.set_state(torch.load(state / f"generator-{rank}"))
if rank == 0:
    state.mkdir(exist_ok=True)
    print(f"first step: {first_step}")

dist.init_process_group("gloo")
wrapped = DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(first_step, options.steps):
    if rank == 1 and step == options.kill_at and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 1 and step == options.fail_at:
        raise ValueError("a bad sample")
    optimizer.zero_grad()
    wrapped(torch.randn(8, 4, generator=generator)).square().mean().backward()
    optimizer.step()
    torch.save(generator.get_state(), state / f"generator-{rank}")
    if rank == 0:
        torch.save(model.state_dict(), state / "model")
        (state / "step").write_text(str(step + 1))
    dist.barrier()
    assert (state / "step").read_text() == str(step + 1)
    dist.barrier()
dist.destroy_process_group()
report = {"folder": os.getcwd(), "files": sorted(os.listdir()), "random": random.random()}
left_open = Path(f"report-{rank}.json").open("w")  # noqa: SIM115
json.dump(report, left_open)
