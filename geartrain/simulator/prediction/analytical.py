"""Predict a training step from the strategy's analytical cost model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.common.options import Option
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.cache import CostCache, EvaluatedStrategy
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction import metrics
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import ChoosesRun, ChosenRun, RunSpec, SearchesLayout
from geartrain.simulator.prediction.simulated_cost import simulate_step_cost
from geartrain.simulator.rank_memory import RankMemory
from geartrain.simulator.step_cost import Cost


def predict(spec: RunSpec, costs: CostCache | None = None) -> Prediction:
    """Predict a step with the analytical model. Raises `ConfigurationError` if the run is invalid.

    Args:
        spec: The run.
        costs: The costs of earlier runs that differ from `spec` only in strategy, workers and batch.
    """
    if isinstance(spec.strategy, ChoosesRun):
        return predict_choice(spec, spec.strategy.choose_run(spec), predict)
    placement = spec.placement()
    evaluated = _evaluate(spec, placement, costs)
    cost = _framework_cost(spec, evaluated)
    memory = evaluated.memory
    simulated = not CostModel.of(spec.strategy).is_analytical
    overhead, memory_pressure = step_overheads(spec, placement, cost, memory)
    compute = cost.compute + overhead + memory_pressure
    step_time = cost.step_time + overhead + memory_pressure
    if step_time <= 0:
        raise ConfigurationError(
            "a step of {} takes no time by {}; give another {}", str(spec), str(spec.compute_model), Option("compute")
        )
    joules = metrics.energy_per_step(placement, step_time, compute + cost.codec)
    workers = cost.sent[: placement.num_workers]
    samples = cost.samples or spec.batch
    return Prediction(
        spec=spec,
        estimator="simulated" if simulated else "analytical model",
        step_time=step_time,
        compute=compute,
        exposed_communication=cost.exposed_communication,
        wait=cost.wait,
        bubble=cost.bubble,
        codec=cost.codec,
        hidden_communication=cost.hidden_communication,
        launch=metrics.launch_seconds(spec, cost),
        bytes_per_rank=sum(traffic.nbytes for traffic in workers) / len(workers),
        messages_per_rank=sum(traffic.messages for traffic in workers) / len(workers),
        max_bytes_sent=max(traffic.nbytes for traffic in cost.sent),
        memory=memory,
        fits=evaluated.fits,
        throughput=samples / step_time,
        mfu=metrics.mfu(spec, placement, step_time * (spec.batch / samples)),
        memory_pressure=memory_pressure,
        energy=joules,
        notes=(*cost.notes, *metrics.batch_split_notes(spec, placement), *metrics.compute_estimate_caveats(spec)),
    )


def predict_choice(spec: RunSpec, choice: ChosenRun, estimate: Callable[[RunSpec], Prediction]) -> Prediction:
    """Return what `estimate` predicts for the run that a strategy such as `auto` has chosen for `spec`."""
    prediction = estimate(choice.spec)
    notes = (f"{spec.strategy.name} chose {choice.strategy}", *prediction.notes)
    return replace(prediction, spec=replace(spec, batch=choice.spec.batch), choice=choice, notes=notes)


def step_overheads(
    spec: RunSpec, placement: Placement, cost: Cost, memory: Sequence[RankMemory]
) -> tuple[float, float]:
    """Return the seconds that the training loop and overlap, and those that a nearly full device, add to a step."""
    overhead = 0.0
    if CostModel.of(spec.strategy).is_analytical:
        overhead = metrics.overlap_overhead(spec, cost.kernel_overlap)
    return overhead, metrics.memory_pressure_overhead(spec, memory, cost.step_time)


def estimate_step_cost(spec: RunSpec, placement: Placement) -> Cost:
    """Resolve the strategy's model- and cluster-dependent options and return its step cost.

    Strategies without an analytical model are simulated for a few steps.
    """
    return _framework_cost(spec, _evaluate(spec, placement, None))


def _evaluate(spec: RunSpec, placement: Placement, costs: CostCache | None) -> EvaluatedStrategy[Strategy]:
    is_elastic = spec.cluster.server_link is not None and len(set(placement.nodes)) > 1
    if is_elastic and not spec.strategy.supports_elastic:
        raise StrategyError(
            f"{spec.strategy} cannot run in an elastic job, which the `server` of {spec.cluster.name!r} describes.\n"
            "  use auto, ddp or local_sgd, or leave out `server` to predict a job under torchrun"
        )
    if costs is None:
        costs = CostCache(spec.workload, simulate_step_cost)
    compute_model = spec.framework_compute_model
    strategy = spec.strategy_for_framework(placement, compute_model)
    evaluated = costs.evaluate(strategy, placement, spec.batch, compute_model)
    if spec.samples_clients:
        from geartrain.simulator.costs.client_sampling import with_model_downloads  # imports PyTorch

        cost = with_model_downloads(evaluated.cost, evaluated.strategy, spec.workload, placement)
        evaluated = replace(evaluated, cost=cost)
    return evaluated


def _framework_cost(spec: RunSpec, evaluated: EvaluatedStrategy[Strategy]) -> Cost:
    """Return the cost at the speed of the run's framework, with a note on what a search chose."""
    cost = evaluated.cost
    if isinstance(spec.strategy, SearchesLayout):
        cost = replace(cost, notes=(f"{spec.strategy.name} chose {evaluated.strategy}", *cost.notes))
    return cost.scale_times(spec.framework_profile.time_scale)
