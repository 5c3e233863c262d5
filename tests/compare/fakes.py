"""A fake engine and strategy for testing comparisons without training."""

from dataclasses import dataclass, fields, replace
from typing import ClassVar

import torch
from torch import nn

from geartrain.compare.grid import Grid
from geartrain.core.strategy import Paper, Roles, Strategy
from geartrain.core.task.definition import Task
from geartrain.core.trace.rank_log import BlockedInterval, StepLogEntry
from geartrain.simulator.cluster import ServicePlacement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.engine import Engine
from geartrain.simulator.runs.engines import EngineFactory
from geartrain.simulator.runs.run import expand_run_grid
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.trainer.loop.early_stopping import ReachedTarget
from geartrain.trainer.loop.trainer import WorkerResult
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.startup import Startup
from tests.core.trace.logs import op, rank, record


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


@describes(FakeTimedStrategy)
class FakeTimedCostModel(CostModel):
    def step_cost(self, workload, placement, batch, compute_model=DEFAULT_COMPUTE):
        return Cost(
            compute=self.strategy.time, sent=(Traffic(nbytes=self.strategy.nbytes, messages=2),) * placement.num_ranks
        )


@dataclass(frozen=True, kw_only=True)
class FakeLossyStrategy(FakeTimedStrategy):
    """Changes learning, and synchronizes every `period` steps."""

    effect = "lossy"

    period: int = 1

    @property
    def steps_per_period(self):
        return self.period


@dataclass(frozen=True)
class DummyTask(Task):
    """A task that is never trained."""

    name = "nothing"
    source = "made up"
    coupled_loss = False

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


def reach_target(run, seconds):
    """Make the record `run` meet its target after `seconds`, at its second evaluation. None leaves it."""
    if seconds is None:
        return
    reached = ReachedTarget(time=seconds, steps=1.5, evaluated_step=1, by_final_model=False)
    evaluations = [(0, {"accuracy": 0.1, "loss": 2.0}), (1, {"accuracy": 0.9, "loss": 1.0})]
    run.results[0] = replace(run.results[0], reached=reached, evaluations=evaluations)


WEIGHT = ParameterSpec("w", (10,), 0)
WORKLOAD = Workload(name="tiny", source="made up", layers=(Layer(name="l", parameters=(WEIGHT,)),))


class FakeEngines(EngineFactory):
    def __init__(self, engine, default_compute=True):
        self.engine = engine
        self.default_compute = default_compute

    def __call__(self, cluster):
        return self.engine

    def compute_model_name(self, cluster):
        return "fitted" if self.default_compute else "roofline"

    def uses_default_compute(self, cluster):
        return self.default_compute


STRATEGIES = (FakeTimedStrategy(), FakeTimedStrategy(time=2.0, comm=1.25, nbytes=4000))


def grid(
    *,
    engine=None,
    strategies=STRATEGIES,
    clusters=("ethernet-1g",),
    workers=(2,),
    batch=64,
    default_compute=True,
    **values,
):
    """Return a checked grid on a fake engine. `values` are fields of `Grid` or of `RunOptions`."""
    runs = expand_run_grid(task=DummyTask(), strategies=strategies, cluster=clusters, workers=workers, batch=batch)
    grid_values = {field.name: values.pop(field.name) for field in fields(Grid) if field.name in values}
    options = RunOptions(**{"steps": 4, "progress": False, **values})
    engines = FakeEngines(engine or FakeEngine(), default_compute)
    result = Grid(
        runs=runs,
        options=options,
        startup=Startup(),
        traced=WORKLOAD,
        engines=engines,
        **{"baseline": FakeTimedStrategy(comm=0.0), **grid_values},
    )
    result.check()
    return result


class RecordingProgress:
    def __init__(self):
        self.messages = []

    def start(self, what):
        self.messages.append(what)

    def done(self, what):
        self.messages.append("done")

    def extend(self, count):
        pass
