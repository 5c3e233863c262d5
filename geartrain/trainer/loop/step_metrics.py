"""Measures a logged step on each worker, and combines the workers' measurements into `StepMetrics`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import torch

from geartrain.common.os_features import IS_POSIX
from geartrain.core.context import Context
from geartrain.core.protocols import HasOptimizerStep
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.callbacks import StepMetrics


class WorkerMetrics(NamedTuple):
    """One worker's part of `StepMetrics`. `steps`, `seconds`, `samples` and `items` count from its previous one."""

    loss: float | None
    loss_weight: float
    learning_rate: float | None
    grad_norm: float | None
    steps: int
    seconds: float
    samples: int
    items: float | None
    peak_memory: int | None
    strategy_metrics: dict[str, float]


class StepMeter:
    """Collects one worker's measurements. It reads values from the device only in `read`."""

    def __init__(self, ctx: Context, worker: Worker) -> None:
        self._ctx = ctx
        self._optimizer = worker.optimizer_step if isinstance(worker, HasOptimizerStep) else None
        self._learning_rate: float | None = None
        self._start_time: float | None = None
        self._results: list[StepResult] = []

    def begin_step(self, now: float, *, logs: bool) -> None:
        if self._start_time is None:
            self._start_time = now
        optimizer = self._optimizer
        if optimizer is None:
            return
        optimizer.measures_grad_norm = logs and not self._ctx.uses_meta_tensors
        optimizer.last_grad_norm = None
        if logs and optimizer.parameters:  # the step advances the schedule, so read the learning rate first
            self._learning_rate = float(optimizer.optimizer.param_groups[0]["lr"])

    def end_step(self, result: StepResult) -> None:
        self._results.append(result)

    def read(self, now: float) -> WorkerMetrics:
        """Return the measurements of the step that has just ended, and start the next interval."""
        assert self._start_time is not None, "a step has begun"
        last = self._results[-1]
        items = [float(result.items) for result in self._results if result.items is not None]
        strategy_metrics = {name: float(value) for name, value in last.values.items() if _is_number(value)}
        if last.staleness is not None:
            strategy_metrics["staleness"] = float(last.staleness)
        metrics = WorkerMetrics(
            loss=last.loss,
            loss_weight=float(last.loss_weight),
            learning_rate=self._learning_rate,
            grad_norm=self._grad_norm(),
            steps=len(self._results),
            seconds=now - self._start_time,
            samples=sum(result.samples for result in self._results),
            items=sum(items) if items else None,
            peak_memory=self._peak_memory(),
            strategy_metrics=strategy_metrics,
        )
        self._start_time = now
        self._results = []
        return metrics

    def _grad_norm(self) -> float | None:
        if self._optimizer is None or self._optimizer.last_grad_norm is None or self._ctx.uses_meta_tensors:
            return None
        return self._optimizer.last_grad_norm.item()

    def _peak_memory(self) -> int | None:
        if self._ctx.control_plane.has_virtual_clock:  # simulated ranks share one process
            return None
        if self._ctx.device.type == "cuda":
            return torch.cuda.max_memory_allocated(self._ctx.device)
        if not IS_POSIX:
            return None
        import resource

        unit = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def combine_metrics(
    step: int,
    workers: Sequence[WorkerMetrics],
    *,
    evaluation: Mapping[str, float] | None,
    samples_per_step: int | None,
    peak_samples_per_second: float | None,
) -> StepMetrics:
    """Return the metrics of the whole run after `step` steps.

    Args:
        samples_per_step: The number of distinct samples in a step, or None if that varies.
        peak_samples_per_second: The throughput at an MFU of 1, if it is known.
    """
    losses = [(worker.loss, worker.loss_weight) for worker in workers if worker.loss is not None]
    total_weight = sum(weight for _, weight in losses)
    loss = None
    if total_weight:
        loss = sum(value * weight for value, weight in losses) / total_weight

    samples_per_second = None
    tokens_per_second = None
    mfu = None
    trained = [worker for worker in workers if worker.samples > 0]  # a straggler passes its other steps in no time
    if any(worker.seconds > 0 for worker in workers) and all(worker.seconds > 0 for worker in trained):
        # Workers that share one replica of the model may all report the same samples.
        copies = 1.0
        if samples_per_step:
            copies = max(1.0, sum(worker.samples / worker.steps for worker in workers) / samples_per_step)
        samples_per_second = sum(worker.samples / worker.seconds for worker in trained) / copies
        item_rates = [worker.items / worker.seconds for worker in trained if worker.items is not None]
        if item_rates:
            tokens_per_second = sum(item_rates) / copies
        if peak_samples_per_second and samples_per_second <= peak_samples_per_second:
            mfu = samples_per_second / peak_samples_per_second

    strategy_values: dict[str, list[float]] = {}
    for worker in workers:
        for name, value in worker.strategy_metrics.items():
            strategy_values.setdefault(name, []).append(value)
    learning_rates = [worker.learning_rate for worker in workers if worker.learning_rate is not None]
    return StepMetrics(
        step=step,
        loss=loss,
        learning_rate=learning_rates[0] if learning_rates else None,
        grad_norm=_mean_of_known(worker.grad_norm for worker in workers),
        step_time=max(worker.seconds / worker.steps for worker in workers),
        samples_per_second=samples_per_second,
        tokens_per_second=tokens_per_second,
        mfu=mfu,
        peak_memory=max((worker.peak_memory for worker in workers if worker.peak_memory is not None), default=None),
        evaluation=evaluation,
        strategy_metrics={name: fmean(values) for name, values in strategy_values.items()},
    )


def _mean_of_known(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)
