"""One host of the jobs in `test_quorum_on_gpus.py`: python -m tests.faults.quorum_gpu_host HOST WORKERS JOBS

It is a launch of its own, whose ranks reach the lighthouse and the other host over real sockets. Host 0 begins each
job alone, and host 1 joins it after `JOIN_STEP`. Later, one exchange fails and is repeated.
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from geartrain.runtime.quorum.lighthouse import Lighthouse
from geartrain.runtime.quorum.membership import TorchftQuorum
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.runtime.real.context import RealContext
from tests.conformance.gpu_runs import before
from tests.fake_cuda.processes import init_process_group, launch_with_fake_gpus

STEPS = 14
JOIN_STEP = 7  # no round is open after it, so the host always joins the same one
BATCH = 8


class Host:
    """Times the join and the failure. `name` is that of the current job."""

    def __init__(self, index):
        self.index = index
        self.name = ""
        self.has_failed = False
        self.quorum = None

    def after_step(self, steps):
        if self.index == 0 and steps == JOIN_STEP:
            Path(f"{self.name}-running").touch()
            wait_for(f"{self.name}-asked")
            time.sleep(1.0)  # for that request to reach the lighthouse

    def on_request(self):
        if self.index == 1:
            Path(f"{self.name}-asked").touch()

    def on_round_end(self, quorum):
        if self.index == 1 and quorum._host.step > JOIN_STEP + 3 and not self.has_failed:
            self.has_failed = True
            quorum._group.links.abort("the test has cut the link")


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


def build_model():
    return nn.Sequential(nn.Linear(4, 32, bias=False), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 4))


def build_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def build_scheduler(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 10 / (10 + step))


def samples(host):
    return torch.randn(2 * STEPS * BATCH, 4, generator=torch.Generator().manual_seed(host.index))


def loss(model, batch):
    return (model(batch[0]) - batch[0].flip(1)).square().mean()


def run_task(host, strategy, device, lighthouse):
    task = gt.Task(
        model=build_model,
        train_data=TensorDataset(samples(host)),
        loss=loss,
        optimizer=build_optimizer,
        lr_scheduler=build_scheduler,
        after_step=lambda model, step: host.after_step(host.quorum._host.step + 1),
        ema_decay=0.5,
        shuffle=False,
    )
    out = f"{host.name}-host-{host.index}"
    result = gt.train(task, strategy=strategy, steps=STEPS, batch=BATCH, device=device, lighthouse=lighthouse, out=out)
    return result.model


class RunningLoss:
    """An object that keeps the tensor of its state dict, as many of users' own do."""

    def __init__(self, device):
        self.total = torch.zeros(2, device=device)

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


def run_loop(host, strategy, device, lighthouse):
    """A user's loop, which on a GPU runs on a stream of its own and keeps its learning rate there."""
    init_process_group(device)
    ctx = gt.init(lighthouse=lighthouse)
    with torch.cuda.stream(torch.cuda.Stream()) if device == "cuda" else contextlib.nullcontext():
        torch.manual_seed(host.index)
        model = build_model().to(device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=torch.tensor(0.01, device=device), fused=True)
        running = RunningLoss(device)
        batches = iter(samples(host).to(device).split(BATCH))  # a copy in each step would wait for the stream
        with gt.attach(gt.strategies.parse(strategy), model, optimizer, ctx) as optimizer:
            job = gt.attached(optimizer)
            job.share(running)
            while job.step < STEPS:
                optimizer.zero_grad()
                value = loss(model, [next(batches)])
                value.backward()
                optimizer.step()
                running.total += value.detach().expand(2)
                assert optimizer.param_groups[0]["lr"].device.type == device
                host.after_step(job.step)
        model.cpu()
    dist.destroy_process_group()
    return model


def run_rank(host, jobs):
    def join_quorum(ctx, lighthouse, timeout=None, seed=None):
        host.quorum = TorchftQuorum(ctx, ctx.recorder, lighthouse, 600.0, seed=host.index)  # the same in both runs
        ctx.quorum = host.quorum

    RealContext.join_quorum = join_quorum
    before(Lighthouse, "ask", lambda *_: host.on_request()).start()
    before(TorchftQuorum, "finish_round", lambda quorum, succeeded: host.on_round_end(quorum)).start()
    for index, (loop, strategy, device, lighthouse) in enumerate(jobs):
        host.name = f"job-{index}"
        host.has_failed = False
        if host.index == 1:
            wait_for(f"{host.name}-running")
        model = {"task": run_task, "loop": run_loop}[loop](host, strategy, device, lighthouse)
        weights = [value.flatten() for value in model.state_dict().values() if value.is_floating_point()]
        report = {"weights": torch.cat(weights).tolist()}
        Path(f"{host.name}-host-{host.index}-rank-{os.environ['RANK']}.json").write_text(json.dumps(report))


if __name__ == "__main__":
    launch_with_fake_gpus(lambda: run_rank(Host(int(sys.argv[1])), json.loads(sys.argv[3])), int(sys.argv[2]))
