"""A fake engine and strategy for testing comparisons without training."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import nn

from geartrain.engines.base import Engine
from geartrain.perf.cluster import ServicePlacement, load_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.trace.rank_log import BlockedInterval, StepLogEntry
from geartrain.perf.workload.spec import Layer, ParameterSpec, Workload
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.training.core.strategy import Paper, Roles, Strategy
from geartrain.training.task.definition import Task
from geartrain.training.trainer import WorkerResult
from tests.perf.trace.logs import op, rank, record


@dataclass(frozen=True, kw_only=True)
class FakeTimedStrategy(Strategy):
    """Takes `time` seconds a step, of which `comm` are communication of `nbytes`."""

    name: ClassVar[str] = "fake"
    paper: ClassVar[Paper] = Paper(title="T", authors="A", year=2000, venue="nowhere")

    time: float = 1.0
    comm: float = 0.25
    nbytes: int = 1000
    server: bool = False

    def __str__(self):
        return f"fake:time={self.time:g},nbytes={self.nbytes}"

    def roles(self, num_workers):
        return Roles((ServicePlacement("server"),) if self.server else ())

    def bind(self, ctx, task):
        raise AssertionError("nothing runs here")

    def cost(self, workload, placement, batch, compute_model=DEFAULT_COMPUTE):
        return Cost(compute=self.time, sent=(Traffic(nbytes=self.nbytes, messages=2),) * placement.num_ranks)


@dataclass(frozen=True)
class DummyTask(Task):
    """A task that is never trained."""

    name = "nothing"
    source = "made up"

    def build_model(self, seed):
        return nn.Linear(1, 1)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def batch_loss(self, model, batch):
        raise AssertionError

    def batches(self, rank, num_workers, batch, seed):
        raise AssertionError


class FakeEngine(Engine):
    """Returns logs built from the strategy's options. The `trouble` hook may raise or modify them."""

    name = "simulated"
    capabilities = frozenset({"virtual_time", "meta"})

    def __init__(self, trouble=None):
        self.trouble, self.calls = trouble, []

    def run(self, main, cluster, *, workers, services=(), seed=0, meta=False):
        self.calls.append((str(main.strategy), cluster.name, workers))
        run = fake_record(main, workers, services)
        return self.trouble(main, workers, run) or run if self.trouble else run


def fake_record(main, workers, services):
    s, peers = main.strategy, tuple(range(workers))
    logs = []
    for number in range(workers):
        ops, blocked, marks = [], [], []
        for step in range(main.steps):
            end = (step + 1) * s.time
            ops.append(op(("g", step), end - s.comm, end, nbytes=s.nbytes, peers=peers))
            blocked.append(BlockedInterval(end - s.comm, end, ("g", step), ""))
            marks.append(StepLogEntry(step, step * s.time, end, {"loss": 2.0 + number - step, "samples": 1}))
        log = rank(number, ops=ops, blocked=blocked, end=main.steps * s.time)
        log.steps.extend(marks)
        logs.append(log)
    logs += [rank(workers + i, role=service.name, end=1.0) for i, service in enumerate(services)]
    first = WorkerResult(metrics={"accuracy": 0.5} if main.evaluate else {})
    return record(*logs, results=[first, *[WorkerResult()] * (workers - 1), *[None] * len(services)])


WEIGHT = ParameterSpec("w", (10,), 0)
WORKLOAD = Workload(name="tiny", source="made up", layers=(Layer(name="l", parameters=(WEIGHT,)),))


def grid(*, engine=None, strategies=None, clusters=("ethernet-1g",), ranks=(2,), **values):
    engine = engine or FakeEngine()
    settings = {
        "task": DummyTask(),
        "subject": "nothing",
        "workload": WORKLOAD,
        "meta": False,
        "strategies": strategies or (FakeTimedStrategy(), FakeTimedStrategy(time=2.0, comm=1.25, nbytes=4000)),
        "clusters": tuple(load_cluster(name) if isinstance(name, str) else name for name in clusters),
        "ranks": ranks,
        "engine": lambda cluster: engine,
        "engine_name": "simulated",
        "steps": 4,
        "batch": 64,
        "single": FakeTimedStrategy(comm=0.0),
    }
    return ComparisonGrid(**{**settings, **values})


class RecordingProgress:
    def __init__(self):
        self.messages = []

    def start(self, what):
        self.messages.append(what)

    def done(self, what):
        self.messages.append("done")
