"""The data behind the controls of a plan's page, from which `explorer.js` computes times and costs in the browser."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.display import charts
from geartrain.planning import export, summary
from geartrain.planning.emit.registry import EMIT_TARGETS, framework_for_target
from geartrain.planning.limits import Limits
from geartrain.planning.rental_cost import SAME_COST_RATIO, JobEstimate
from geartrain.planning.types import TIGHT_FIT_PENALTY, PlanRequest
from geartrain.prediction.prediction import describe_memory


@dataclass(frozen=True, kw_only=True)
class ExplorerPoint:
    """The best plan for one type and number of devices.

    Attributes:
        series: The GPU type or the cluster.
        step_time: Seconds per step.
        startup_time: Seconds that are paid for before the first step.
        work_per_step: Tokens or examples per step.
        error: The multiples of the predicted time between which it likely is, or None if unknown.
        mean_error: The mean of that multiple.
        command: The `plan` command for these devices, without the options that the controls set.
    """

    hardware: str
    series: str
    workers: int
    step_time: float
    startup_time: float
    work_per_step: float
    error: tuple[float, float] | None
    mean_error: float
    is_memory_tight: bool
    layout: str
    batch: str
    memory: str
    command: str


@dataclass(frozen=True, kw_only=True)
class ExplorerTarget:
    """A framework for which config files can be written.

    Attributes:
        arguments: What selects it on the command line.
        was_predicted: Whether the page's times are for this framework's kernels.
    """

    name: str
    arguments: str
    was_predicted: bool


@dataclass(frozen=True, kw_only=True)
class ExplorerData:
    """The points of the chart, and the initial values of the controls.

    Attributes:
        chosen: The index of the plan's own choice among `points`.
        prices: USD per GPU-hour by series, or None if unknown.
        amount, unit: The "tokens" or "examples" of one epoch.
        max_time, budget: Seconds and USD, or None.
        targets: The default comes first.
        chart: A Vega-Lite specification.
    """

    points: Sequence[ExplorerPoint]
    chosen: int
    prices: dict[str, float | None]
    amount: float
    unit: str
    epochs: float
    max_time: float | None
    budget: float | None
    targets: Sequence[ExplorerTarget]
    chart: dict[str, Any]
    same_cost_ratio: float = SAME_COST_RATIO
    tight_fit_penalty: float = TIGHT_FIT_PENALTY


def explorer_data(
    chosen: JobEstimate,
    jobs: Sequence[JobEstimate],
    limits: Limits,
    names: export.ModelAndClusterNames,
    emit: str | None,
) -> ExplorerData:
    """Return what the page needs to repeat the choice among `jobs` for other prices, lengths and limits."""
    length = chosen.length
    epochs = length.epochs if length else 1.0
    if length and length.samples is not None:
        unit = "examples"
        amount = length.samples
    else:
        unit = "tokens" if chosen.seq_len else "examples"
        amount = chosen.total_tokens_or_samples / epochs

    points = [_point(job, unit, names) for job in jobs]
    prices = {}
    for job, point in zip(jobs, points, strict=True):
        price = job.hourly_gpu_price
        prices[point.series] = price.usd_per_hour if price else None
    return ExplorerData(
        points=points,
        chosen=next(index for index, job in enumerate(jobs) if job is chosen),
        prices=prices,
        amount=amount,
        unit=unit,
        epochs=epochs,
        max_time=limits.max_time,
        budget=limits.budget,
        targets=_targets(chosen.plan.request, emit),
        chart=charts.time_cost_chart(list(prices)),
    )


def _point(job: JobEstimate, unit: str, names: export.ModelAndClusterNames) -> ExplorerPoint:
    best = job.plan.best
    errors = job.error_range
    space = job.plan.request.layout_space
    settings = [f"--micro-batch={space.microbatch_size}"] if space.microbatch_size else []
    if len(space.checkpoints) == 1:
        settings.append("--gradient-checkpointing" if best.activation_checkpoint else "--no-gradient-checkpointing")
    return ExplorerPoint(
        hardware=job.hardware,
        series=job.plan.request.gpu or job.plan.request.cluster.name,
        workers=best.ranks,
        step_time=best.step_time,
        startup_time=job.startup_seconds,
        work_per_step=best.batch * job.seq_len if unit == "tokens" else best.batch,
        error=(errors.low, errors.high) if errors else None,
        mean_error=job.expected_seconds / job.seconds,
        is_memory_tight=job.is_memory_tight,
        layout=expand_plural_markers(summary.describe_layout(best)),
        batch=expand_plural_markers(summary.describe_batch(job)),
        memory=describe_memory(best.analytical),
        command=export.format_command("plan", job.plan, names, *settings),
    )


def _targets(request: PlanRequest, emit: str | None) -> list[ExplorerTarget]:
    """Return the frameworks that can train the workload, starting with the one that the plan is for."""
    targets = []
    for name, target in EMIT_TARGETS.items():
        try:
            target.check_workload(name, request.workload)
            target.layout_space(request.workload)
        except ConfigurationError:
            continue
        arguments = ["--emit", name]
        planned = request.framework or "eager"
        try:
            framework_for_target(name, planned)
            was_predicted = True
        except ConfigurationError:
            was_predicted = False
        if was_predicted and planned != target.framework:
            arguments += ["--framework", planned]
        targets.append(ExplorerTarget(name=name, arguments=shlex.join(arguments), was_predicted=was_predicted))
    return sorted(targets, key=lambda target: (target.name != emit, not target.was_predicted))
