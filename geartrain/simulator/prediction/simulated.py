"""Predict a step by running the strategy on meta tensors under a virtual clock."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING

from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.core.strategy import check_supports_meta
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction import metrics
from geartrain.simulator.prediction.analytical import estimate_step_cost, predict_choice
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import ChoosesRun, RunSpec
from geartrain.simulator.rank_memory import rank_memory
from geartrain.simulator.workload.spec import Workload

if TYPE_CHECKING:
    from geartrain.core.trace.rank_log import RunRecord
    from geartrain.simulator.timing_only.task import TimingOnlyTask


def simulate(spec: RunSpec, steps: int = 3) -> Prediction:
    """Predict a step by simulation on meta tensors.

    Memory comes from the analytical model, since there are no real tensors to measure.

    Args:
        spec: Run to predict.
        steps: Steps to simulate, including one for warm-up. Extended to cover full periods of the strategy.

    Raises:
        StrategyError: If the strategy's communication cannot be determined from shapes.
    """
    from geartrain.core.trace.step_times import (
        WARMUP_STEPS,
        busiest_rank_bytes,
        mean_step_samples,
        mean_step_statistics,
    )
    from geartrain.core.trace.time_breakdown import compute_run_time_breakdown

    if isinstance(spec.strategy, ChoosesRun):
        return predict_choice(spec, spec.strategy.choose_run(spec), lambda chosen: simulate(chosen, steps))
    check_supports_meta(spec.strategy)
    if spec.framework_profile.time_scale != 1:
        raise StrategyError("time_scale rescales analytical predictions only; leave out {}", Option("simulate", True))
    if spec.strategy.requirements.modules:
        raise StrategyError(
            "{} needs real modules, which a timing-only run lacks.\n"
            "  leave out {}, since its analytical model already follows the schedule; or compare it on a task",
            spec.strategy.name,
            Option("simulate", True),
        )
    placement = spec.placement()
    strategy = spec.resolve_strategy(placement, spec.framework_compute_model)
    warmup = WARMUP_STEPS + CostModel.of(strategy).warmup_steps
    # Only whole periods give the true mean of a strategy that communicates every few steps.
    period = CostModel.of(strategy).steps_per_wait
    num_periods = max(1, math.ceil((steps - WARMUP_STEPS) / period))
    record = run_on_meta_tensors(spec, warmup + num_periods * period)
    breakdown = compute_run_time_breakdown(record)
    mean = mean_step_statistics(breakdown, warmup, period)
    assert mean is not None, "a finished run has steps"
    cost = estimate_step_cost(spec, placement)
    memory = rank_memory(cost, placement, spec.workload)
    memory_pressure = metrics.memory_pressure_overhead(spec, memory, mean.step_time)
    compute = mean.compute + memory_pressure
    step_time = mean.step_time + memory_pressure
    joules = metrics.energy_per_step(placement, step_time, compute)
    samples: float = spec.batch
    if spec.strategy.requirements.dynamic_batch_size:
        samples = mean_step_samples(record, breakdown, warmup, period)
    bubble_notes = ("the simulation counts the pipeline bubble as wait",) if cost.bubble else ()
    return Prediction(
        spec=spec,
        estimator="simulated",
        step_time=step_time,
        compute=compute - mean.codec,
        exposed_communication=mean.exposed_communication,
        wait=mean.wait,
        bubble=0.0,
        codec=mean.codec,
        hidden_communication=mean.hidden_communication,
        launch=metrics.launch_seconds(spec, cost),
        bytes_per_rank=mean.bytes_sent,
        messages_per_rank=mean.messages,
        max_bytes_sent=busiest_rank_bytes(record, breakdown, warmup),
        memory=memory,
        fits=all(usage.fits for usage in memory),
        throughput=samples / step_time,
        mfu=metrics.mfu(spec, placement, step_time * (spec.batch / samples)),
        memory_pressure=memory_pressure,
        energy=joules,
        notes=(
            *cost.notes,
            *metrics.batch_split_notes(spec, placement),
            *metrics.compute_estimate_caveats(spec),
            *bubble_notes,
        ),
    )


def run_on_meta_tensors(spec: RunSpec, steps: int) -> RunRecord:
    """Simulate `steps` steps on meta tensors and return the run record."""
    from geartrain.simulator.simulated.engine import SimulatedEngine
    from geartrain.trainer.loop.trainer import Trainer

    placement = spec.placement()
    training = Trainer(
        strategy=spec.resolve_strategy(placement, spec.framework_compute_model),
        task=_meta_tensor_task(spec.workload),
        steps=steps,
        batch=spec.batch,
        evaluate=False,
        worker_speeds=placement.speeds,
        num_clients=spec.num_clients,
    )
    training.check(spec.ranks)
    engine = SimulatedEngine(spec.framework_compute_model)
    return engine.run(training, spec.cluster, workers=spec.ranks, services=spec.service_placements, meta=True)


@lru_cache(maxsize=8)
def _meta_tensor_task(workload: Workload) -> TimingOnlyTask:
    """Return a task that runs `workload` on meta tensors, cached so that its operators are traced only once."""
    from geartrain.simulator.timing_only.task import TimingOnlyTask

    return TimingOnlyTask(workload)
