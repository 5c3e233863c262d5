"""Implements `geartrain.sweep`, which predicts strategies over a range of one or two parameters."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from geartrain.common.aliases import accepts_ranks
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.core.framework import FrameworkSpec
from geartrain.core.options.fields import changed_options, option_types
from geartrain.planning.predict.predict import PredictOptions, build_prediction_specs
from geartrain.planning.predict.prediction_list import REGISTERED_ALTERNATIVES
from geartrain.planning.sweep.axis import STRATEGY_OPTION_PREFIX, AxisValue, SweepAxis, check_axis, parse_sweep_axis
from geartrain.planning.sweep.grid import job_at
from geartrain.planning.sweep.result import Sweep
from geartrain.planning.sweep.runner import run_sweep
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.assumptions import describe_assumptions
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate as predict_by_simulation
from geartrain.simulator.progress_display import make_progress
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.arguments import WorkloadLike
from geartrain.trainer.run.arguments import argument_type_error, resolve_task
from geartrain.trainer.run.config import takes_fields_of

DEFAULT_WORKERS = 8
DEFAULT_STRATEGIES = ",".join(["ddp", "parameter_server", *REGISTERED_ALTERNATIVES])
"""The strategies that `sweep` predicts by default."""

MAX_POINTS = 20_000
"""Maximum points in a sweep, chosen as about what a plot can show and half an hour can compute."""


@dataclass(frozen=True, kw_only=True)
class _SweepOptions(PredictOptions):
    vary: str | list[str] | Mapping[str, str | Iterable[AxisValue]] = field(kw_only=False)
    workload: WorkloadLike | None = None


@accepts_ranks
@takes_fields_of(_SweepOptions)
def sweep(options: _SweepOptions) -> Sweep:
    """Predict a job while varying one or two parameters, such as the sequence length or the bandwidth.

    It takes the arguments of `geartrain.predict`, for one set of hardware. Without `gpu`, that is by default 8 workers
    on ethernet-10g, where three strategies are compared unless the job is for another framework.

    Args:
        vary: Maps one or two parameters to their values, e.g. `{"links.bandwidth": "1Gbit/s..100Gbit/s", "workers": [2,
            8, 32]}`. A range has 25 values, or N with the suffix ":N"; integer ranges double at each step. Keys are
            the fields of `geartrain.JobConfig`, "batch_per_worker", "strategy.OPTION", "links.bandwidth",
            or any other key of a cluster file. One or two strings like "workers=2..64" work too.

    Example:
        >>> vary = {"links.bandwidth": ["1Gbit/s", "100Gbit/s"]}
        >>> found = sweep(vary, workload="alexnet", strategies="ddp,dear")
        >>> len(found.grid.points)
        2
    """
    axes = [parse_sweep_axis(text) for text in _format_sweep_axes(options.vary)]
    _check_axes(axes, options)
    with options.explaining_errors():
        jobs = _job_for_each_strategy(options, axes)
    with make_progress(options.progress, _num_points(axes)) as bar:
        predict_fn = predict_by_simulation if options.simulate else predict
        grid = run_sweep(jobs, axes, predict_fn=predict_fn, on_point_done=lambda: bar.done(""))
    last = {axis.key: axis.values[-1] for axis in axes}
    specs = [build_prediction_specs(job_at(job, last))[0] for job in jobs]
    task_warnings = []
    if options.task is not None:
        task = resolve_task(options.task)
        for spec in specs:
            task_warnings += [f"for {spec.strategy}, {line}." for line in spec.strategy.warnings_for_task(task)]
    return Sweep(
        replace(grid, task_warnings=tuple(task_warnings)),
        title=f"{specs[0].workload.name} on {specs[0].cluster.name}",
        setup=_describe_setup(specs[0], options.batch),
    )


def _job_for_each_strategy(job: PredictOptions, axes: Sequence[SweepAxis]) -> list[PredictOptions]:
    """Return the jobs to vary. Their defaults are those of the last point, so that only the axes change."""
    last = {axis.key: axis.values[-1] for axis in axes}
    if job.gpu is None and "gpu" not in last:
        job = replace(job, cluster=job.cluster or "ethernet-10g", workers=job.workers or DEFAULT_WORKERS)
        if job.strategies is None and build_prediction_specs(job_at(job, last))[0].framework is None:
            job = replace(job, strategies=DEFAULT_STRATEGIES)
    strategies = arguments.resolve_strategies("ddp" if job.strategies is None else job.strategies)
    specs = build_prediction_specs(job_at(replace(job, strategies=strategies), last))
    if len({spec.cluster.name for spec in specs}) > 1:
        raise ConfigurationError("a sweep takes one {}; vary its values with {}", Option("cluster"), Option("vary"))
    first = specs[0]
    for axis in axes:
        check_axis(axis, first.cluster)
        _check_swept_option(axis, specs)

    if not any(getattr(job_at(job, last), name) for name in ("batch", "batch_per_worker", "micro_batch")):
        job = replace(job, batch_per_worker=first.batch // first.ranks)
    if last.keys().isdisjoint({"workload", "task", "gpu", "cluster"}):  # load, trace and measure only once
        job = replace(job, compute=first.compute_model, cluster=None if job.gpu else first.cluster)
        if not isinstance(job.workload, str) and not any(strategy.task_kind for strategy in strategies):
            job = replace(job, task=None, workload=first.workload)
    jobs = []
    for strategy, spec in zip(strategies, specs, strict=False):
        framework = spec.assumed_framework
        if "fused_loss" in last:
            framework = job.parsed_framework or FrameworkSpec(spec.framework_profile.name)
        jobs.append(replace(job, strategies=strategy, framework=framework))
    return jobs


def _describe_setup(spec: RunSpec, batch: int | None) -> str:
    samples = f"{spec.batch // spec.ranks} sample(s) each" if batch is None else f"a global batch of {batch}"
    hardware = f"{spec.ranks} worker(s) on {spec.cluster.name} with {samples}"
    return expand_plural_markers(f"Unless varied: {hardware}; {describe_assumptions(spec)}.")


def _format_sweep_axes(vary: str | list[str] | Mapping[str, str | Iterable[AxisValue]]) -> list[str]:
    """Convert `vary` to the `KEY=VALUES` strings that `parse_sweep_axis` accepts."""
    if isinstance(vary, str):
        return [vary]
    if isinstance(vary, list) and all(isinstance(item, str) for item in vary):
        return vary
    if not isinstance(vary, Mapping):
        raise argument_type_error(
            "vary", vary, 'what varies and its values, like {"links.bandwidth": "1Gbit/s..100Gbit/s"}'
        )
    return [
        f"{key}={values if isinstance(values, str) else ','.join(map(str, values))}" for key, values in vary.items()
    ]


def _num_points(axes: Sequence[SweepAxis]) -> int:
    return math.prod(len(axis.values) for axis in axes)


def _check_axes(axes: Sequence[SweepAxis], job: PredictOptions) -> None:
    """Raise `ConfigurationError` if a sweep has too many parameters or points, or conflicting ones.

    Swept parameters may conflict with each other or with a fixed batch size.
    """
    keys = [axis.key for axis in axes]
    if not 1 <= len(axes) <= 2 or len(set(keys)) < len(keys):
        raise ConfigurationError(
            "give {} once or twice, each with another key, not {}", Option("vary"), ", ".join(keys)
        )
    if _num_points(axes) > MAX_POINTS:
        values = " and ".join(f"{len(axis.values):,} values of {axis.key}" for axis in axes)
        raise ConfigurationError(
            f"{values} are {_num_points(axes):,} points, and a sweep has at most {MAX_POINTS:,}\n"
            f"  give fewer values, like {keys[0]}=...:20 for 20 of them"
        )
    if job.measured_step_time is not None:
        raise ConfigurationError(
            "a sweep can be rescaled only by the framework's time_scale; leave out {}", Option("measured_step_time")
        )
    if job.workers is not None and "ranks" in keys:
        raise ConfigurationError("the number of workers is varied: leave out {}", Option("workers"))
    if job.workers is not None and len(arguments.resolve_worker_counts(job.workers)) > 1:
        raise ConfigurationError(
            "a sweep takes one number of workers; for several, give {}", Option("vary", "workers=2,4")
        )
    if (job.batch is not None or job.batch_per_worker is not None) and any(key.startswith("batch") for key in keys):
        raise ConfigurationError(
            "the batch is varied: leave out {} and {}", Option("batch"), Option("batch_per_worker")
        )
    if {"batch", "batch_per_worker"} <= set(keys):
        raise ConfigurationError("batch and batch_per_worker depend on each other: vary one of them")


def _check_swept_option(axis: SweepAxis, base_specs: Sequence[RunSpec]) -> None:
    """Raise `ConfigurationError` if the axis varies an option that no strategy has, or that a strategy also sets."""
    if not axis.key.startswith(STRATEGY_OPTION_PREFIX):
        return
    name = axis.key.removeprefix(STRATEGY_OPTION_PREFIX)
    known: set[str] = set()
    for spec in base_specs:
        known.update(option_types(type(spec.strategy)))
        if name in changed_options(spec.strategy):
            raise ConfigurationError(
                "{}: {} also sets {}; leave it out there", Option("vary", axis.key), str(spec.strategy), name
            )
    if name not in known:
        raise ConfigurationError(
            "{}: none of {} has an option {!r}\n  they have {}",
            Option("vary", axis.key),
            ", ".join(str(spec.strategy) for spec in base_specs),
            name,
            ", ".join(sorted(known)) or "none",
        )
