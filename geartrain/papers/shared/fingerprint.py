"""Fingerprints: a few numbers that show whether a strategy still behaves as it did when a result was recorded.

A fingerprint maps names to numbers. A value that is no number, such as an option, is part of a name that maps to 1.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import TensorDataset

from geartrain.common.errors import RunError, StrategyError
from geartrain.compare.compare import compare
from geartrain.core.options.formatting import format_options
from geartrain.core.results.run_result import RunResult
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.core.task.definition import Task
from geartrain.core.trace.step_times import WARMUP_STEPS
from geartrain.papers.shared.setups import changed_cluster, with_state_on_device
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.analytical import estimate_step_cost
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.runs.arguments import resolve_workload
from geartrain.strategies import parse

TOLERANCE = 1e-4
"""The relative difference that other processors and versions of PyTorch may cause."""

SETTING = "setting "
"""Begins the name of an option or a constant. A further one changes nothing by itself, unlike another value."""

_WORKERS = 4
_BATCH = 32
_MIN_STEPS = 6
_MAX_STEPS = 32
_LONGEST_INTERVALS = {"delay": 3, "period": 4, "warmup": 2, "cooldown": 7, "ttl": 4}
_PREDICTED_MODEL = "alexnet"
_TIMED_MODELS = (_PREDICTED_MODEL, "gpt2")


def strategy_fingerprint(strategy: str, task: Task | None = None) -> dict[str, float]:
    """Return what a strategy learns, sends and takes in a tiny training on four simulated workers.

    The fingerprint also has all options, and predicted times for full-size models, since tiny ones do not depend on the
    kernel efficiencies. It needs no dataset.

    Args:
        task: A tiny task, for a strategy that trains only specialized ones.

    Raises:
        RunError: If the training fails.
    """
    parsed = parse(strategy)
    options = option_values(parsed)
    if format_options(parsed).get("split_points", "none") != "none":  # they name the modules of another model
        parsed = replace_options(parsed, split_points=None)
    local_batch = _BATCH // _WORKERS
    if not parsed.requirements.sequential_model and (parsed.num_microbatches or 1) > local_batch:
        parsed = replace_options(parsed, num_microbatches=local_batch)
    shortened, steps = shorten(parsed)
    comparison = compare(
        task=task or _curve_task(),
        strategies=[shortened],
        cluster=_cluster(parsed.requirements.one_machine),
        workers=_WORKERS,
        batch=_BATCH,
        steps=steps,
        jobs=1,
        progress=False,
    )
    if comparison.interrupted:
        raise KeyboardInterrupt
    (run,) = comparison.results
    if run.error:
        raise RunError(f"{strategy} has no fingerprint, because its training failed: {run.error}")
    return options | run_values(run) | _predicted_times(with_state_on_device(parsed))


def changed_values(recorded: Mapping[str, float], current: Mapping[str, float]) -> list[str]:
    """Return a line for each difference between two fingerprints, or none if the behavior is the same.

    Example:
        >>> changed_values({"loss": 0.5, "bytes": 64}, {"loss": 0.500001, "bytes": 32})
        ['bytes: was 64, is 32']
    """
    changes = []
    for name, value in recorded.items():
        if name not in current:
            if not _is_removed_option(name, current):
                changes.append(f"{name}: is gone")
        elif not math.isclose(value, current[name], rel_tol=TOLERANCE):
            changes.append(f"{name}: was {value:.7g}, is {current[name]:.7g}")
    added = [name for name in current if name not in recorded]
    if changes or not all(name.startswith(SETTING) for name in added):
        changes += [f"{name}: is new" for name in added]
    return changes


def _is_removed_option(name: str, current: Mapping[str, float]) -> bool:
    """Return whether `name` is an option that has no value any more. Like a new one, that changes nothing by itself."""
    option = re.match(rf"{SETTING}\w+=(?!\()", name)  # a value in parentheses describes a model or a cluster
    return option is not None and not any(other.startswith(option[0]) for other in current)


def shorten(strategy: Strategy) -> tuple[Strategy, int]:
    """Return the strategy with its long intervals cut, and the steps of its warm-up and two periods, up to a limit."""
    options = format_options(strategy)
    for option, longest in _LONGEST_INTERVALS.items():
        text = options.get(option, "none")
        if text.isdigit() and int(text) > longest:
            with suppress(StrategyError):  # another option needs the longer one
                strategy = replace_options(strategy, **{option: longest})
    period = strategy.steps_per_period
    num_periods = max(2, math.ceil(_MIN_STEPS / period))
    return strategy, min(_MAX_STEPS, WARMUP_STEPS + CostModel.of(strategy).warmup_steps + num_periods * period)


def option_values(strategy: Strategy) -> dict[str, float]:
    """Return all options, also those at their defaults. Most bucket sizes, for example, act alike on a tiny model."""
    return {f"{SETTING}{option}={text}": 1.0 for option, text in format_options(strategy).items()}


def run_values(run: RunResult) -> dict[str, float]:
    """Return the losses, the traffic and the times of a run. An accuracy is left out, since rounding makes it jump."""
    values = {
        "mean training loss": fmean(run.quality.losses.values()) if run.quality.losses else None,
        "last training loss": run.final_loss,
        "held-out loss": run.quality.evaluation_loss,
        # These leave out the first step, in which PyTorch's pipelines send what differs between its versions.
        "bytes that a worker sends in a step": run.traffic.bytes_sent_per_rank,
        "bytes that the busiest rank sends in a step": run.traffic.max_bytes_sent,
        "simulated seconds of a step": run.timing.step_time,
        "predicted seconds of a step": run.timing.analytical_step_time,
    }
    return {name: float(value) for name, value in values.items() if value is not None and math.isfinite(value)}


def task_values(task: Task, steps: int) -> dict[str, float]:
    """Return what a task's first steps hardly show: its model, optimizer options and learning rates over `steps`."""
    model = task.build_model(0)
    values = {
        "parameters": float(sum(parameter.numel() for parameter in model.parameters())),
        "norm of the initial weights": _norm(model.parameters()),
        "training samples": float(task.num_train_samples() or 0),
    }
    if task.kind is None:  # Any untrained classifier has about the same loss, but not the same gradient.
        task.compute_loss(model.eval(), task.example_batch(4)).mean.backward()
        values["norm of the initial gradient"] = _norm(p.grad for p in model.parameters() if p.grad is not None)
        model.zero_grad()
    optimizer = task.build_optimizer(model)
    for option, value in optimizer.defaults.items():
        if value and isinstance(value, float | tuple):  # the switches differ between versions of PyTorch
            values[f"optimizer with {option}={value}"] = 1.0
    scheduler = task.build_scheduler(optimizer)
    if scheduler is None or isinstance(scheduler, ReduceLROnPlateau):
        return values
    optimizer.step()  # It has no gradients, but the scheduler warns if it steps first.
    learning_rates = []
    for _ in range(steps):
        learning_rates.append(sum(float(lr) for lr in scheduler.get_last_lr()))
        scheduler.step()
    values["mean learning rate"] = fmean(learning_rates)
    values["mean learning rate in the first half"] = fmean(learning_rates[: math.ceil(steps / 2)])
    return values


def _norm(tensors: Iterable[Tensor]) -> float:
    return math.hypot(*(float(tensor.detach().to_dense().double().norm()) for tensor in tensors))


def _predicted_times(strategy: Strategy) -> dict[str, float]:
    cluster = _cluster(strategy.requirements.one_machine)
    times = {}
    for model in _TIMED_MODELS:
        workload = resolve_workload(model, cluster)
        times[f"compute seconds of {model}"] = step_times(workload, cluster.nodes[0].device, _BATCH).total
    if CostModel.of(strategy).is_analytical and strategy.task_kind is None:
        workload = resolve_workload(_PREDICTED_MODEL, cluster)
        workers = 1 if strategy.name == "single" else _WORKERS
        spec = RunSpec(workload=workload, cluster=cluster, strategy=strategy, ranks=workers, batch=_BATCH)
        times[f"predicted seconds of {_PREDICTED_MODEL}"] = estimate_step_cost(spec, spec.placement()).step_time
    return times


@cache
def _cluster(one_machine: bool) -> Cluster:
    """Return machines with two devices each, or one with all. One device is slower, so that staleness is uneven."""
    return changed_cluster(
        "ethernet-100m",
        nodes=[{"devices_per_node": _WORKERS if one_machine else 2}],
        topology={"intra_node": {"bandwidth": "1 Gbit/s", "latency": "10 us"}},
        overrides={"nodes": [{"node": 0, "device": 1, "speed": 0.37}]},
    )


@cache
def _curve_task() -> Task:
    """Return a regression in float64 with smooth activations, in which rounding does not flip a quantizer or top-k."""
    generator = torch.Generator().manual_seed(0)
    inputs = 4 * torch.rand(160, 8, generator=generator, dtype=torch.float64) - 2
    targets = (inputs[:, :4] + inputs[:, 4:] / 2).sin()
    return Task(
        name="curve",
        model=_curve_model,
        train_data=TensorDataset(inputs[:128], targets[:128]),
        eval_data=TensorDataset(inputs[128:], targets[128:]),
        loss=_curve_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5),
    )


def _curve_model() -> nn.Module:
    return nn.Sequential(
        nn.Linear(8, 16, dtype=torch.float64),
        nn.Tanh(),
        nn.Linear(16, 16, dtype=torch.float64),
        nn.Tanh(),
        nn.Linear(16, 4, dtype=torch.float64),
    )


def _curve_loss(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    inputs, targets = batch
    return nn.functional.mse_loss(model(inputs), targets)
