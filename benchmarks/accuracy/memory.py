"""The predicted peak memory against the measured size of live tensors.

Each case trains for a few steps on real processes under PyTorch's profiler, and reports the worker with the highest
peak.
"""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import GPT2Small, ResNet18
from geartrain.common.units import format_size
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer
from tests.peak_memory import measure_peak_bytes

CLUSTER = load_cluster("local")


@dataclass(frozen=True)
class Case:
    """A task, strategy, global batch size and worker count."""

    task: Task
    label: str
    batch: int
    strategy: str = "single"
    workers: int = 1
    steps: int = 6


TWO_WORKER_STRATEGIES = (
    "ddp", "powersgd", "top_k", "parameter_server", "diloco", "dpsgd", "async_sgd", "fsdp", "tensor_parallel",
    "pipeline", "gear",
)  # fmt: skip
CASES = [
    Case(get_task("digits"), "digits, batch 64", 64),
    Case(get_task("characters"), "characters, batch 16", 16),
    Case(ResNet18(), "resnet18, batch 8", 8, steps=3),
    Case(GPT2Small(1024), "gpt2, batch 1 of 1,024 tokens", 1, steps=2),
    *(Case(get_task("characters"), "characters, batch 16", 16, name, 2) for name in TWO_WORKER_STRATEGIES),
]


@dataclass(frozen=True)
class MemoryProbe:
    """A rank's entry point that returns a worker's peak bytes of live tensors, without its dataset."""

    trainer: Trainer

    def __call__(self, ctx: Context) -> int:
        if ctx.role != "worker":
            self.trainer(ctx)
            return 0
        self.trainer.task.batches(0, ctx.num_workers, self.trainer.batch, 0).take()
        return measure_peak_bytes(lambda: self.trainer(ctx))


def peak_memory(quick: bool) -> Outputs:
    yield Header("model", "workers and strategy", "measured", "predicted", "error")
    for case in CASES[:1] if quick else CASES:
        strategy = parse(case.strategy)
        services = strategy.roles(case.workers).services
        setup = (task_workload(case.task), Placement(CLUSTER, case.workers, services), case.batch, DEFAULT_COMPUTE)
        strategy = resolve_with_costs(strategy, *setup)
        predicted = total_bytes(CostModel.of(strategy).step_cost(*setup).memory)
        probe = MemoryProbe(
            Trainer(strategy=strategy, task=case.task, steps=case.steps, batch=case.batch, evaluate=False)
        )
        measured = max(
            RealEngineAdapter(RealEngine("cpu", isolated=True, timeout=900))
            .run(probe, CLUSTER, workers=case.workers, services=services)
            .results
        )
        label = f"{case.workers} x `{case.strategy}`" if case.workers > 1 else f"`{case.strategy}`"
        yield case.label, label, format_size(measured), format_size(predicted), f"{predicted / measured - 1:+.1%}"
