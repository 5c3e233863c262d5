"""`geartrain.plan_many`, which schedules several trials on the same GPUs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from geartrain.auto.layout_search.predictor import ProgressFn
from geartrain.common.aliases import accepts_ranks
from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_duration
from geartrain.common.options import Option, join_options
from geartrain.common.resource_limits import check_int_range
from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.common.terminal_text import wrap_text
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.dl_systems_survey.job_schedule import (
    ScheduledTrial,
    longest_first_schedule,
    schedule_makespan,
    schedule_trials,
    trial_gpu_counts,
)
from geartrain.planning.job import JobConfig
from geartrain.planning.out_of_memory import no_plan_error
from geartrain.planning.plan import status_reporter
from geartrain.planning.plan_job import PlanJob
from geartrain.planning.predictor import Predictor
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.search import search
from geartrain.planning.types import Plan
from geartrain.simulator.progress_display import ProgressOption
from geartrain.simulator.runs import arguments
from geartrain.trainer.run.arguments import argument_type_error, require_int
from geartrain.trainer.run.config import option_values, takes_fields_of


@dataclass(frozen=True, repr=False, kw_only=True)
class PlanManyResult(Result):
    """The result of `geartrain.plan_many`. `records()` has each trial's GPUs, strategy, start and end.

    Attributes:
        names, jobs, schedule: Each trial's workload, its plan, and where and when it runs.
        completed_steps: The step from which each trial resumes.
        hardware: The shared GPUs, such as "8 x h100-sxm5".
        job_queue_time: Seconds that a job queue needs with the best common GPU count, running the longest trial first.
        is_optimal: Whether the solver finished its search within its time limit.
    """

    names: Sequence[str]
    jobs: Sequence[JobEstimate]
    schedule: Sequence[ScheduledTrial]
    completed_steps: Sequence[int]
    hardware: str
    job_queue_time: float
    is_optimal: bool

    @property
    def total_time(self) -> float:
        """Seconds until the last trial ends."""
        return schedule_makespan(self.schedule)

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        lengths = " or ".join(dict.fromkeys(job.job_size_text for job in self.jobs))
        extent = "left" if any(self.completed_steps) else "in all"
        duration = f"{format_duration(self.total_time)} {extent}, {lengths} each"
        yield Paragraph(wrap_text(f"{len(self.jobs)} trials on {self.hardware}: {duration}"), "bold")
        for row in sorted(self.records(), key=lambda row: (row["start_time"], row["gpus"])):
            gpus = f"GPUs {row['gpus'][0]}-{row['gpus'][-1]}" if row["gpus"][1:] else f"GPU {row['gpus'][0]}"
            start = format_duration(row["start_time"]) if row["start_time"] else "the start"
            tight = "; memory is tight" if row["memory"] == "tight" else ""
            yield Paragraph(f"\n{row['workload']}: {gpus}, from {start} to {format_duration(row['end_time'])}{tight}")
            options = [Option("batch", row["batch"]), Option("steps", row["steps"])]
            if row["completed_steps"]:
                options.append(Option("resume", True))
            options.append(Option("strategy", row["strategy"]))
            yield Paragraph(f"  {join_options(options)}", "code")
        saving = 1 - self.total_time / self.job_queue_time
        yield Paragraph(f"\nThis saves {saving:.0%} over a job queue with the best common GPU count.")
        if not self.is_optimal:
            yield Paragraph("The solver reached its time limit, so a shorter schedule may exist.", "yellow")

    def records(self) -> list[dict[str, Any]]:
        records = []
        for name, job, trial, completed in zip(self.names, self.jobs, self.schedule, self.completed_steps, strict=True):
            record = {
                "workload": name,
                "gpus": list(trial.gpus),
                "start_time": trial.start,
                "end_time": trial.end,
                "strategy": str(job.plan.best.strategy),
                "batch": job.plan.best.batch,
                "memory": job.plan.best.analytical.verdict,
                "steps": job.num_steps,
                "completed_steps": completed,
            }
            records.append(record)
        return records

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain plan --json` prints for several workloads."""
        keys = "hardware", "total_time", "job_queue_time", "is_optimal"
        return {**{key: getattr(self, key) for key in keys}, "trials": self.records()}

    def files(self) -> Mapping[str, bytes]:
        return {"plan.json": pretty_json(self.as_json()), "plan.html": self.to_html().encode()}

    def to_html(self) -> str:
        return render_result_page("Schedule of trials", self.display_items())


@dataclass(frozen=True, kw_only=True)
class _PlanManyArguments(JobConfig):
    workloads: Sequence[str] = field(kw_only=False)
    workload: str | None = None
    tokens: float | str | None = None
    completed_steps: Sequence[int] | None = None
    progress: ProgressOption = None


@accepts_ranks
@takes_fields_of(_PlanManyArguments)
def plan_many(trials: _PlanManyArguments) -> PlanManyResult:
    """Choose each trial's parallel layout, GPUs and start so that all finish earliest, as Saturn does.

    Each trial is predicted as if it ran alone, with the same batch size on any number of GPUs.

    Args:
        workloads: The workload of each trial, like "llama3-8b:tuning=lora". Repeat one for several trials of it.
        gpu, workers: The type and number of the GPUs that the trials share.
        completed_steps: The step of each trial's last checkpoint, to plan the remaining work again after a trial
            was stopped or the number of GPUs changed. The time to restart is not counted.
        tokens, progress: See `geartrain.plan`. The fields of `geartrain.JobConfig` apply to each trial.

    Raises:
        ConfigurationError: If an argument is invalid, or a trial does not fit even on all GPUs.
    """
    workloads = trials.workloads
    if trials.workload or not (
        isinstance(workloads, list | tuple) and workloads and all(isinstance(name, str) for name in workloads)
    ):
        raise argument_type_error("workloads", workloads, 'a list of names, like ["gpt2", "llama3-8b"]')
    completed = _validate_completed_steps(trials.completed_steps, len(workloads), trials.batch)
    gpus = arguments.resolve_gpus(trials.gpu, trials.cluster, trials.workers) if trials.gpu else []
    gpu, workers = gpus[0] if len(gpus) == 1 else ("", None)
    if workers is None:
        raise ConfigurationError("several workloads share one set of GPUs; give it like {}", Option("gpu", "8xa100"))
    shared = PlanJob(**option_values(trials, JobConfig), tokens=trials.tokens)
    with status_reporter(trials.progress) as report_status:
        jobs_by_name = {}
        for name in dict.fromkeys(workloads):  # trials of the same workload share one search
            # The schedule's options are those of `geartrain train`.
            job = replace(shared, workload=name, framework=trials.framework or "eager")
            jobs_by_name[name] = _best_plan_by_gpu_count(job, gpu, workers, report_status)
        jobs = [jobs_by_name[name] for name in workloads]
        times = []
        for name, steps in zip(workloads, completed, strict=True):
            times.append(_remaining_seconds_by_gpu_count(name, jobs_by_name[name], steps))
        report_status("scheduling the trials")
        schedule, is_optimal = schedule_trials(times, workers)
    return PlanManyResult(
        names=workloads,
        jobs=[by_count[len(trial.gpus)] for by_count, trial in zip(jobs, schedule, strict=True)],
        schedule=schedule,
        completed_steps=completed,
        hardware=f"{workers} x {gpu}",
        job_queue_time=schedule_makespan(longest_first_schedule(times, workers)),
        is_optimal=is_optimal,
    )


def _validate_completed_steps(steps: Sequence[int] | None, num_trials: int, batch: int | None) -> Sequence[int]:
    if steps is None:
        return [0] * num_trials
    if not isinstance(steps, list | tuple) or len(steps) != num_trials:
        raise ConfigurationError(
            "{} is {}; give a number for each of the {} workloads", Option("completed_steps"), steps, num_trials
        )
    if batch is None:  # the default depends on the number of GPUs
        raise ConfigurationError(
            "{} needs the {} with which the trials have run", Option("completed_steps"), Option("batch")
        )
    for step in steps:
        check_int_range(Option("completed_steps"), require_int("completed_steps", step), minimum=0)
    return steps


def _remaining_seconds_by_gpu_count(name: str, jobs: Mapping[int, JobEstimate], completed: int) -> dict[int, float]:
    total = next(iter(jobs.values())).num_steps
    if completed >= total:
        raise ConfigurationError(f"{name} has completed {completed} of {total} steps; leave out finished trials")
    return {count: job.training_seconds * (1 - completed / total) for count, job in jobs.items()}


def _best_plan_by_gpu_count(job: PlanJob, gpu: str, workers: int, progress: ProgressFn) -> dict[int, JobEstimate]:
    """Return a trial's best layout and its duration on each number of GPUs on which it fits."""
    batch = job.batch or job.build_request(gpu, workers, uniform_only=True).batch
    jobs = {}
    if batch is None:
        raise ConfigurationError("{} has no customary batch size; give {}", job.workload, Option("batch"))
    unbatched = replace(job, batch=None)
    for count in trial_gpu_counts(workers):
        request = replace(unbatched.build_request(gpu, count, uniform_only=True), batch=batch)
        if candidates := search(Predictor(request, progress), count, batches=()):
            jobs[count] = JobEstimate(Plan(request=request, best=candidates[0]), job.length)
    if not jobs:
        raise no_plan_error(Predictor(request, progress))
    return jobs
