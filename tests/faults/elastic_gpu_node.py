"""One node of the jobs in `test_elastic_on_gpus.py`: python -m tests.faults.elastic_gpu_node INDEX WORKERS JOBS

It is a launch of its own, whose ranks reach the server over real sockets. Node 0 begins each job alone, and node 1
always joins the same round. Later, one exchange fails and is repeated.
"""

import contextlib
import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.elastic.node import Node
from geartrain.elastic.rounds import NodeRounds
from geartrain.elastic.shares import SpeedMeter
from tests.fake_cuda import kernels
from tests.fake_cuda.processes import init_process_group, launch_with_fake_gpus

STEPS = 16
REQUEST_STEP = 2
OVERFLOW_STEP = 8
FAILURE_STEP = 12
BATCH = 16
SAMPLES = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class JobCase:
    """`loop` is "task" or "loop". A node's device is "cpu", "cuda", "cuda without float64" or "cuda with float16"."""

    loop: str
    strategy: str
    devices: tuple[str, str]


class NodeScript:
    """Times the join and the failure in one job, and records the weights before each step."""

    def __init__(self, index, name):
        self.index = index
        self.name = name
        self.step = 0
        self.has_failed = False
        self.events = set()
        self.weights = {}

    @contextlib.contextmanager
    def installed(self):
        begin_step = Node.begin_step
        finish_round = NodeRounds.finish_round
        buffers = Node._buffers

        def begin_and_wait(node):
            assignment = begin_step(node)
            if assignment is not None and assignment.step != self.step:
                self.step = assignment.step
                self._before_step(node)
            return assignment

        def fail_once(rounds, membership, succeeded):
            if self.index == 1 and self.step >= FAILURE_STEP and not self.has_failed:
                self.has_failed = True
                succeeded = False
            return finish_round(rounds, membership, succeeded)

        def record_before_the_end(node):
            self._record(node, STEPS)  # the final download would make different replicas equal
            return buffers(node)

        with (
            mock.patch.multiple(Node, begin_step=begin_and_wait, _buffers=record_before_the_end),
            mock.patch.object(NodeRounds, "finish_round", fail_once),
        ):
            yield

    def _before_step(self, node):
        if self.step in (OVERFLOW_STEP, OVERFLOW_STEP + 1):
            self._record(node, self.step)
        if self.index == 0 and os.environ["RANK"] == "0" and self.step == REQUEST_STEP:
            Path(f"{self.name}-running").touch()
            wait_until(node.waiting_nodes)

    def _record(self, node, step):
        tensors = node._loop.tensors()
        values = [tensors[name].flatten().cpu() for name, _ in node._setup.model.named_parameters()]
        self.weights[step] = torch.cat(values).tolist()
        self.events.update(event.kind for event in node.record.events)


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def build_model():
    return nn.Sequential(nn.Linear(4, 32, bias=False), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 4))


def build_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01, fused=next(model.parameters()).is_cuda)


def build_scheduler(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 10 / (10 + step))


def loss(model, inputs):
    return (model(inputs) - inputs.flip(1)).square().mean() / 16


def run_task(script, strategy, device, invite):
    is_half = device.endswith("float16")

    def overflowing_loss(model, batch):
        factor = 1e6 if is_half and script.step == OVERFLOW_STEP else 1
        return factor * loss(model, batch[0])

    task = gt.Task(
        model=build_model,
        train_data=TensorDataset(SAMPLES),
        loss=overflowing_loss,
        optimizer=build_optimizer,
        lr_scheduler=build_scheduler,
        max_grad_norm=1.0,
        ema_decay=0.5,
        autocast=torch.float16 if is_half else None,
        coupled_loss=False,  # or batch norm would keep such small batches whole
    )
    out = f"{script.name}-node-{script.index}"
    gt.train(task, strategy=strategy, steps=STEPS, batch=BATCH, device=device.split()[0], join=invite, out=out)


class RunningLoss:
    """An object that keeps the tensor of its state dict, as many of users' own do."""

    def __init__(self, device):
        self.total = torch.zeros(2, device=device)

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


def run_loop(script, strategy, device, invite):
    """A user's loop, which on a GPU runs on a stream of its own and keeps its learning rate there."""
    device = device.split()[0]
    on_gpu = device == "cuda"
    init_process_group(device)
    ctx = gt.init(join=invite)
    with torch.cuda.stream(torch.cuda.Stream()) if on_gpu else contextlib.nullcontext():
        torch.manual_seed(script.index)
        model = build_model().to(device)
        lr = torch.tensor(0.01, device=device) if on_gpu else 0.01
        optimizer = torch.optim.AdamW(model.parameters(), lr=lr, fused=on_gpu, capturable=on_gpu)
        running = RunningLoss(device)
        batches = SAMPLES.to(device).split(BATCH)  # a copy in each step would wait for the stream
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx, state=[running]) as job:
            for step in job.steps(STEPS, batch_size=BATCH):
                optimizer.zero_grad()
                value = loss(model, torch.stack([batches[step][row] for row in job.share]))
                value.backward()
                optimizer.step()
                running.total += value.detach().expand(2)
        [group] = optimizer.param_groups
        assert group["fused"] == group["capturable"] == on_gpu
        assert group["lr"] is lr if on_gpu else isinstance(group["lr"], float)
    dist.destroy_process_group()


def run_rank(index, cases):
    os.environ["GEARTRAIN_MAIN"] = str(int(index == 0))
    SpeedMeter.speed = None  # so that all runs have the same shares
    if any(case.devices[index].endswith("without float64") for case in cases):
        kernels.unsupported_dtypes.add(torch.float64)
    for number, case in enumerate(cases):
        script = NodeScript(index, f"job-{number}")
        if index == 1:
            wait_until(Path(f"{script.name}-running").exists)
        run = run_task if case.loop == "task" else run_loop
        with script.installed():
            run(script, case.strategy, case.devices[index], f"{script.name}/invite")
        assert script.events == {"joined"}
        assert script.has_failed or index == 0
        Path(f"{script.name}-node-{index}-rank-{os.environ['RANK']}.json").write_text(json.dumps(script.weights))


if __name__ == "__main__":
    given_cases = [JobCase(*values) for values in json.loads(sys.argv[3])]
    launch_with_fake_gpus(lambda: run_rank(int(sys.argv[1]), given_cases), int(sys.argv[2]))
