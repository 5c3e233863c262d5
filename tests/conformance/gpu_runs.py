"""Trains a strategy on the CPU and on fake GPUs, and reports what each rank did."""

import os
from contextlib import ExitStack, chdir
from dataclasses import dataclass, field
from tempfile import TemporaryDirectory
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import geartrain
from geartrain.core.sync.exchange_timer import ExchangeTimer
from geartrain.core.task.rng import fork_rng
from geartrain.runtime.real.context import RealContext
from geartrain.runtime.real.logging_process_group import RecordingGroup
from geartrain.strategies import parse
from tests.conformance.cases import SPECIALIZED_TASKS
from tests.conformance.tasks import CurveFitTask
from tests.fake_cuda.activity import Activity, recording
from tests.fake_cuda.processes import init_process_group, launch_with_fake_gpus

STEPS = 4
BATCH = 24


@dataclass
class RankReport:
    """What a rank did.

    Attributes:
        cpu_values, gpu_values: The results of the two runs.
        whole_run: The activity of the run on GPUs.
        inner_steps: The activity in the steps between its first and its last.
        host_messages: Bytes of each CPU tensor that was communicated in those steps.
    """

    cpu_values: list[float]
    gpu_values: list[float] = field(default_factory=list)
    whole_run: Activity = field(default_factory=Activity)
    inner_steps: Activity = field(default_factory=Activity)
    host_messages: list[int] = field(default_factory=list)


def before(owner, name, observer):
    """Return a patch that calls `observer`, with the same arguments, before each call of a method."""
    method = getattr(owner, name)

    def observed(*args, **kwargs):
        observer(*args, **kwargs)
        return method(*args, **kwargs)

    return patch.object(owner, name, observed)


def observe_inner_steps(report):
    """Return a patch that fills in `inner_steps` and `host_messages`."""
    observers = ExitStack()

    def on_message(group, tensor, *args):
        if not tensor.is_cuda:
            report.host_messages.append(tensor.nbytes)

    def on_collective(group, call, forward):
        for item in call.items:
            for tensor in item.inputs:
                on_message(group, tensor)

    def on_step(ctx, step, phase, **values):
        if phase != "begin" or ctx.role != "worker":
            return
        if step == 1:
            report.inner_steps = observers.enter_context(recording())
            observers.enter_context(before(RecordingGroup, "launch", on_collective))
            observers.enter_context(before(RecordingGroup, "post_send", on_message))
        elif step == STEPS - 1:
            observers.close()

    return before(RealContext, "mark_step", on_step)


def run_on_cpu_and_gpus(run, text, workers=2):
    """Call `run(strategy, workers, device)` for both devices, on nodes with one GPU each. Returns the reports."""

    def run_rank():
        # The hint about slow links waits for the GPU on purpose in the first few steps, and these runs have no others.
        patch.object(ExchangeTimer, "time_wait", lambda timer, wait: wait()).start()
        report = RankReport(cpu_values=run(parse(text), workers, "cpu"))
        with recording() as report.whole_run, observe_inner_steps(report):
            report.gpu_values = run(parse(text), workers, "cuda")
        assert torch.cuda.max_memory_allocated() > 0 or int(os.environ["RANK"]) >= workers
        return report

    ranks = workers + len(parse(text).roles(workers).services)
    with TemporaryDirectory() as folder, chdir(folder):  # the nodes share it
        return launch_with_fake_gpus(run_rank, ranks, gpus_per_node=1)


def nccl_threads(ranks):
    """Return the batches of NCCL messages of each thread of each rank."""
    return [batches for rank in ranks for batches in rank.whole_run.nccl_messages.values()]


class EvenWidthTask(CurveFitTask):
    """A task with a hidden layer that two tensor-parallel ranks can split."""

    def build_model(self, seed):
        with fork_rng(seed):
            return nn.Sequential(nn.Linear(3, 32), nn.Tanh(), nn.Linear(32, 2))


def make_task(strategy):
    return SPECIALIZED_TASKS[strategy.name]() if strategy.task_kind else EvenWidthTask(linear=True, rate=0.1)


def train(task, strategy, workers, device, **options):
    """Return the losses and the final metrics."""
    defaults = {"steps": STEPS, "batch": BATCH, "out": device, "checkpoint_every": 0}
    result = geartrain.train(task, strategy=strategy, workers=workers, device=device, **(defaults | options))
    return [*result.quality.losses.values(), *result.quality.metrics.values()]


def run_train(strategy, workers, device, **options):
    return train(make_task(strategy), strategy, workers, device, **options)


def masked_loss(model, batch):
    inputs, mask = batch
    count = mask.sum()
    return ((model(inputs) - inputs[:, :2]).square() * mask).sum() / count, count


def run_counted(strategy, workers, device):
    """Return the losses of a task that counts its items. So few are labeled that some batches have none."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(STEPS * BATCH, 3, generator=generator)
    mask = torch.zeros(STEPS * BATCH, 2)
    mask[:4] = 1
    mask[4:7, 0] = 1
    task = geartrain.Task(
        model=lambda: nn.Sequential(nn.Linear(3, 32), nn.Linear(32, 32), nn.Linear(32, 32), nn.Linear(32, 2)),
        train_data=TensorDataset(inputs, mask),
        eval_data=TensorDataset(inputs, torch.ones_like(mask)),
        loss=masked_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.02),
    )
    return train(task, strategy, workers, device)


def run_evaluated(strategy, workers, device):
    """Return the metrics of a model whose table and wide layer are evaluated in place, and whose head is gathered."""
    tokens = torch.arange(BATCH * 4).view(BATCH, 4) * 7 % 4096
    task = geartrain.Task(
        model=lambda: nn.Sequential(nn.Embedding(4096, 256), nn.Linear(256, 512), nn.Linear(512, 8)),
        train_data=TensorDataset(tokens),
        eval_data=TensorDataset(tokens[:4]),
        eval_batch_size=2,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.02),
    )
    return train(task, strategy, workers, device, steps=1)


def run_sampled(strategy, workers, device):
    """Return the losses of a task with more clients than workers."""
    task = geartrain.Task(
        model=lambda: nn.Linear(4, 8),
        train_data=TensorDataset(torch.arange(256.0).sin().view(64, 4)),
        clients=2 * workers,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5),
    )
    return train(task, strategy, workers, device)


def run_resumed(strategy, workers, device):
    """Train half of the steps, and resume from their checkpoint."""
    run_train(strategy, workers, device, steps=STEPS // 2, checkpoint_every=None)
    return run_train(strategy, workers, device, checkpoint_every=None, resume=True)


def run_attached(strategy, workers, device):
    """Return this rank's final weights."""
    init_process_group(device)
    ctx = geartrain.init()
    task = make_task(strategy)
    assert ctx.device.type == device
    model = task.build_model(0).to(device)
    batches = task.batches(ctx.rank, workers, BATCH, 0)

    def closure():
        optimizer.zero_grad()
        loss = task.batch_loss(model, batch)
        loss.backward()
        return loss

    optimizer = task.build_optimizer(model)
    with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx):
        for _ in range(STEPS):
            batch = batches.take().to(ctx.device)
            optimizer.step(closure)
    dist.destroy_process_group()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()
