"""Runs a strategy on an engine and collects the values that the checks compare."""

import copy
from dataclasses import dataclass, replace
from typing import Any

import torch

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.auto.strategy import Auto
from geartrain.core.context import Context
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.trace.rank_log import CommOp, RunRecord
from geartrain.core.worker import Service
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.engine import Engine
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.simulated_cost import traffic_per_step
from geartrain.simulator.step_cost import Traffic

CLUSTER = load_cluster("ethernet-10g")
MULTI_NIC_CLUSTER = load_cluster("dgx-a100")


@dataclass(frozen=True)
class StepRunner:
    """A rank's entry point that trains, optionally from a saved state, and returns losses, weights and state."""

    strategy: Strategy
    task: Task
    steps: int
    batch: int
    states: tuple[Any, ...] | None = None

    def __call__(self, ctx: Context) -> dict[str, Any]:
        part = ctx.bind(self.strategy, self.task)
        state = None if self.states is None else self.states[ctx.rank]
        if isinstance(part, Service):
            if state is not None:
                part.load_state_dict(state)
            part.run()
            return {"state": copy.deepcopy(part.state_dict())}
        batches = self.task.batches(*self.strategy.data_shard(ctx.rank, ctx.num_workers), self.batch, seed=3)
        if state is not None:
            part.load_state_dict(state[0])
            batches.load_state_dict(state[1])
        losses = []
        for step in range(self.steps):
            ctx.mark_step(step, "begin")
            result = part.step(batches)
            ctx.mark_step(step, "end", loss=result.loss, samples=result.samples)
            losses.append(result.loss)
        state = copy.deepcopy((part.state_dict(), batches.state_dict()))  # with whatever is in flight
        part.finish()
        part.gather_full_model()
        part.close()
        parameters = list(part.model.parameters())
        return {
            "losses": losses,
            "weights": [] if ctx.uses_meta_tensors else [p.detach().clone() for p in parameters],
            "state": state,
            "hooks": sum(len(p._post_accumulate_grad_hooks or ()) for p in parameters),
            "gradients": sum(p.grad is not None for p in parameters),
        }


def with_resolved_strategy(main: Any, cluster: Cluster, workers: int) -> Any:
    """Return `main` with its strategy's model- and cluster-dependent options resolved."""
    if not (main.strategy.requirements.sequential_model or isinstance(main.strategy, LayoutSearch | Auto)):
        return main
    place = Placement(cluster, workers, main.strategy.roles(workers).services)
    return replace(main, strategy=resolve_with_costs(main.strategy, task_workload(main.task), place, main.batch))


def run(
    engine: Engine, main: Any, workers: int, *, seed: int = 0, meta: bool = False, cluster: Cluster = CLUSTER
) -> RunRecord:
    services = main.strategy.roles(workers).services
    main = with_resolved_strategy(main, cluster, workers)
    return engine.run(main, cluster, workers=workers, services=services, seed=seed, meta=meta)


def train(engine: Engine, strategy: Strategy, task: Task, workers: int, *, steps: int = 4, batch: int = 8) -> list[Any]:
    """Train for a few steps and return each rank's result."""
    return run(engine, StepRunner(strategy, task, steps, batch), workers).results


def resume(engine: Engine, strategy: Strategy, task: Task, workers: int, *, steps: int, saved: list[Any]) -> list[Any]:
    """Continue training from the states in an earlier result of `train`."""
    main = StepRunner(strategy, task, steps, 8, tuple(result["state"] for result in saved))
    return run(engine, main, workers).results


def assert_resumes_from_any_step(
    engine: Engine, strategy: Strategy, task: Task, workers: int, *, steps: int, cluster: Cluster = CLUSTER
) -> None:
    """Assert that a run ends with the same weights, wherever it is interrupted once. This takes `steps` runs."""
    whole = run(engine, StepRunner(strategy, task, steps, 8), workers, cluster=cluster).results
    for before in range(1, steps):
        saved = run(engine, StepRunner(strategy, task, before, 8), workers, cluster=cluster).results
        main = StepRunner(strategy, task, steps - before, 8, tuple(result["state"] for result in saved))
        for result, full in zip(run(engine, main, workers, cluster=cluster).results, whole, strict=True):
            assert all(map(torch.equal, result["weights"], full["weights"])), before


def assert_resumes_after_every_step(
    engine: Engine, strategy: Strategy, task: Task, workers: int, *, steps: int, cluster: Cluster = CLUSTER
) -> None:
    """Assert that new workers for every step, each with the last one's state, train like an uninterrupted run."""
    whole = run(engine, StepRunner(strategy, task, steps, 8), workers, cluster=cluster).results
    states = None
    for step in range(steps):
        results = run(engine, StepRunner(strategy, task, 1, 8, states), workers, cluster=cluster).results
        assert [result["losses"] for result in results] == [[full["losses"][step]] for full in whole], step
        states = tuple(result["state"] for result in results)
    for result, full in zip(results, whole, strict=True):
        assert all(map(torch.equal, result["weights"], full["weights"]))


def plain_loop(task: Task, *, steps: int, batch: int) -> list[Any]:
    """Return the weights after training in a plain PyTorch loop."""
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    batches = task.batches(0, 1, batch, seed=3)
    for _ in range(steps):
        optimizer.zero_grad()
        task.batch_loss(model, batches.take()).backward()
        optimizer.step()
    return [p.detach() for p in model.parameters()]


def sent_per_step(record: RunRecord, steps: int, skip: int = 0) -> list[Traffic]:
    """Return each rank's mean traffic per step, from the start of step `skip` to the end of the last.

    The one-element shutdown message to a service is excluded. For a service that marks no steps, everything sent while
    any worker was in these steps counts.
    """
    return list(traffic_per_step(record, skip, steps - skip))


def op_without_id(op: CommOp) -> tuple[Any, ...]:
    """Return an op's fields without its identifier, which depends on the order in which messages were matched."""
    return op.posted, op.done, op.kind, op.task_name, op.nbytes, op.messages, op.peers


def predicted_traffic(
    strategy: Strategy, task: Task, workers: int, batch: int = 8, cluster: Cluster = CLUSTER
) -> tuple[Traffic, ...]:
    place = Placement(cluster, workers, strategy.roles(workers).services)
    return CostModel.of(strategy).step_cost(task_workload(task), place, batch).sent
