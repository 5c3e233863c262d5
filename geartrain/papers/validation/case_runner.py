"""Simulate a training configuration, measure it with real processes, and compute the simulator's errors.

A finished case is saved as `DIR/cases/NAME.json`, so that validation can be resumed. The same object, plus
`trustworthy` and `why_not`, appears in `details.cases` of the "emulated" and "real" sections of `validation.json`. Next
to it are `bars` (grid, what, found, met, worst) and `order` (group, tau); see
`geartrain.papers.validation.thresholds`. Its keys are:

    grid, engine, task, strategy, cluster, workers, ranks, batch, steps
    simulated, measured     the mean step after warm-up (the first third), in seconds; null after a failure.
                            step_time is that of each step's slowest worker. compute, exposed_communication, wait
                            and hidden_communication are means over workers, since the slowest one varies among
                            workers that finish together. bytes_sent and messages are per worker.
    errors                  {step_time, compute, exposed_communication, wait}: simulated - measured, as a fraction of
                            the measured step time
    bandwidth_term          seconds per step that the busiest link needs at full bandwidth
    small_collective        seconds of an all-reduce of 4-byte messages on the same cluster and number of ranks
    host_busy               fraction of the host's cores in use during the measurement
    folders                 {simulated, measured}: folders of the runs below DIR, each with run.json, steps.jsonl and
                            trace.json.gz; null without --out
    failed                  error message, or null
    config                  the complete configuration
    trustworthy, why_not    whether the measurement is reliable, and if not why; null for real runs
"""

from __future__ import annotations

import functools
import os
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from geartrain.calibration.op_timing import measure_op_timing_table
from geartrain.common.errors import ConfigurationError, OutputError, RunError
from geartrain.common.output_files import make_folder, wrap_write_errors, write_files_atomically
from geartrain.common.usercode.trust_policy import treat_code_as_untrusted
from geartrain.engines.base import Engine
from geartrain.engines.real.engine import RealEngine
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.registry import check_saved_task_is_trusted, get_task
from geartrain.models.tracing.tracer import task_workload
from geartrain.papers.validation.case_config import ValidationCase
from geartrain.papers.validation.schemas import SavedValidationCaseSchema
from geartrain.perf.cluster import Cluster, Placement, ServicePlacement, load_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE, ComputeModel, MeasuredCompute
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.perf.trace.run_files import checksummed_json, read_checksummed_json, to_jsonable
from geartrain.perf.trace.step_times import mean_step_statistics
from geartrain.perf.trace.time_breakdown import compute_run_time_breakdown
from geartrain.perf.workload.spec import Workload
from geartrain.report.run_result import RunResult
from geartrain.run.engines import EngineFactory
from geartrain.run.execute import execute
from geartrain.run.options import RunOptions
from geartrain.run.run import Run
from geartrain.training.core.context import Context
from geartrain.training.task.definition import Task

if TYPE_CHECKING:
    from geartrain.engines.emulated.engine import EmulatedEngine

STEP_TIME_FIELDS = ("step_time", "compute", "exposed_communication", "wait")
CASE_RESULTS_DIR = "cases"
RUNS_DIR = "runs"
"""Subfolders of a validation's output: one for the result of each case, one for the runs' own files."""

_STARTUP_SECONDS = 4.0  # to start and stop an emulated run; measured with 4 to 12 nodes
_CLUSTER_FOR_EMULATION_CHECK = "ethernet-1g"  # can be emulated on any host that supports emulation
# small all-reduces
_WARMUP_ALL_REDUCES = 10
_TIMED_ALL_REDUCES = 40
_TOTAL_TO_WARMUP_STEPS_RATIO = (
    3  # a third of the steps, rounded up: with eight workers, steps 2 and 3 are sometimes slow
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeanStepBreakdown:
    """Mean per-step times in seconds, and traffic per worker, after warm-up."""

    step_time: float
    compute: float
    exposed_communication: float
    wait: float
    hidden_communication: float
    bytes_sent: float
    messages: float


@dataclass(frozen=True, kw_only=True)
class ValidationCaseResult:
    """The simulated and the measured step time breakdown of one training configuration.

    The module docstring describes the fields. A field is None if a run failed or it does not apply.
    """

    case: ValidationCase
    simulated: MeanStepBreakdown | None = None
    measured: MeanStepBreakdown | None = None
    bandwidth_term: float | None = None
    small_collective: float | None = None
    host_busy: float | None = None
    folders: dict[str, str] = field(default_factory=dict)
    failed: str | None = None
    interrupted: bool = False

    @property
    def relative_step_time_error(self) -> float | None:
        return self.relative_errors_by_phase.get("step_time")

    @property
    def relative_errors_by_phase(self) -> dict[str, float]:
        """The simulator's error in step, compute, communication and wait time, by name.

        Each is (simulated - measured) / measured step time. Empty if either run has no result.
        """
        if self.simulated is None or self.measured is None or self.measured.step_time <= 0:
            return {}
        pairs = {phase: (getattr(self.simulated, phase), getattr(self.measured, phase)) for phase in STEP_TIME_FIELDS}
        return {
            phase: (simulated - measured) / self.measured.step_time for phase, (simulated, measured) in pairs.items()
        }

    def as_json(self) -> dict[str, Any]:
        """Return the simulated and measured results as a JSON object, without a verdict on their reliability."""
        case = self.case
        return {
            "grid": case.grid,
            "engine": case.engine,
            "task": case.task,
            "strategy": str(case.strategy),
            "cluster": case.cluster.name,
            "workers": case.workers,
            "ranks": case.workers + len(_service_placements(case)),
            "batch": case.batch,
            "steps": case.steps,
            "simulated": to_jsonable(self.simulated),
            "measured": to_jsonable(self.measured),
            "errors": self.relative_errors_by_phase,
            "bandwidth_term": self.bandwidth_term,
            "small_collective": self.small_collective,
            "host_busy": self.host_busy,
            "folders": self.folders or None,
            "failed": self.failed,
            "config": case_config_as_json(case),
        }


def case_config_as_json(case: ValidationCase) -> dict[str, Any]:
    """Return the complete configuration of a simulator validation run as a JSON-compatible dict."""
    values = {**vars(case), "strategy": str(case.strategy), "cluster": case.cluster.model_dump(mode="json")}
    values |= {"compute": case.compute_model_name, "warm_up": f"1/{_TOTAL_TO_WARMUP_STEPS_RATIO}"}
    result: dict[str, Any] = to_jsonable(values)
    return result


class CaseRunner:
    """Simulates and measures training configurations one after another, to check the simulator's accuracy.

    Args:
        out: Output folder; None saves nothing.
        resume: Whether to reuse results in `out` that have the same configuration.
    """

    def __init__(self, out: Path | None, resume: bool = False) -> None:
        self._out = out
        self._resume = resume
        self._small_collective_times: dict[tuple[Cluster, int], float] = {}
        self._models: dict[tuple[str, int], ComputeModel] = {}

    def close(self) -> None:
        """Tear down the emulated networks."""
        if "_emulated_engine" in vars(self):
            self._emulated_engine.close()

    @cached_property
    def _emulated_engine(self) -> EmulatedEngine:
        from geartrain.engines.emulated.engine import EmulatedEngine  # Linux only

        return EmulatedEngine(DEFAULT_COMPUTE)

    def load_saved(self, case: ValidationCase) -> ValidationCaseResult | None:
        """Return the saved outcome of `case` when resuming, or None if it must be run."""
        if self._out is None or not self._resume:
            return None
        try:
            saved = read_checksummed_json(self._result_path(case), "validation case", SavedValidationCaseSchema)
            if (
                saved["config"] != case_config_as_json(case)
                or saved["failed"]
                or not (saved["simulated"] and saved["measured"])
            ):
                return None
            return ValidationCaseResult(
                case=case,
                simulated=MeanStepBreakdown(**saved["simulated"]),
                measured=MeanStepBreakdown(**saved["measured"]),
                bandwidth_term=saved["bandwidth_term"],
                small_collective=saved["small_collective"],
                host_busy=saved["host_busy"],
                folders=saved["folders"] or {},
            )
        except ConfigurationError:
            return None

    def run(self, case: ValidationCase) -> ValidationCaseResult:
        """Simulate and measure one training configuration, and save the outcome, which includes any failure."""
        outcome = self._run(case)
        if self._out is not None and not outcome.interrupted:
            file = self._result_path(case)
            try:
                with wrap_write_errors(file):
                    file.parent.mkdir(parents=True, exist_ok=True)
                write_files_atomically({file: checksummed_json(outcome.as_json())})
            except OutputError as error:  # still return the measurements
                return replace(outcome, failed="\n".join(filter(None, (outcome.failed, str(error)))))
        return outcome

    def _run(self, case: ValidationCase) -> ValidationCaseResult:
        model = self._compute_model(case)
        simulated, simulated_record = self._run_on_engine(case, "simulated", SimulatedEngine(model))
        if simulated.error or simulated_record is None:
            return ValidationCaseResult(case=case, failed=simulated.error, interrupted=simulated.interrupted)
        try:
            small = self._small_all_reduce_time(case) if case.engine == "emulated" else None
        except RunError as error:
            return ValidationCaseResult(case=case, failed=f"small all-reduces failed: {error}")
        engine = self._emulated_engine if case.engine == "emulated" else RealEngine("cpu")
        measured, record = self._run_on_engine(case, case.engine, engine)
        folders = {"simulated": simulated.out, "measured": measured.out}
        return ValidationCaseResult(
            case=case,
            simulated=mean_step_breakdown(simulated_record) if simulated.timed_steps else None,
            measured=mean_step_breakdown(record) if measured.timed_steps else None,
            bandwidth_term=busiest_link_seconds(case, simulated_record),
            small_collective=small,
            host_busy=record.emulation.get("host_busy") if record else None,
            folders={kind: os.path.relpath(path, self._out) for kind, path in folders.items() if path and self._out},
            failed=measured.error,
            interrupted=measured.interrupted,
        )

    def _run_on_engine(
        self, case: ValidationCase, engine_name: str, engine: Engine
    ) -> tuple[RunResult, RunRecord | None]:
        recording = _RecordingEngine(engine, case.compute_model_name)
        run = Run(
            task=_load_task(case.task),
            strategy=case.strategy,
            cluster=case.cluster,
            workers=case.workers,
            batch=case.batch,
            engine=engine_name,
        )
        out = None
        if self._out is not None:
            out = self._out / RUNS_DIR / case.name / engine_name
            make_folder(out)
        traced = cached_task_workload(case.task)
        options = RunOptions(steps=case.steps, seed=case.seed, out=out, in_comparison=True, traced=traced)
        return execute(run, options, recording), recording.record

    def _compute_model(self, case: ValidationCase) -> ComputeModel:
        if case.engine == "emulated":
            return DEFAULT_COMPUTE
        samples = case.batch // case.workers
        key = (case.task, samples)
        if key not in self._models:
            self._models[key] = MeasuredCompute(measure_op_timing_table(_load_task(case.task), [samples]))
        return self._models[key]

    def _small_all_reduce_time(self, case: ValidationCase) -> float:
        ranks = case.workers + len(_service_placements(case))
        key = (case.cluster, ranks)
        if key not in self._small_collective_times:
            record = self._emulated_engine.run(time_small_all_reduces, case.cluster, workers=ranks, seed=case.seed)
            if record.interrupted:
                raise KeyboardInterrupt
            # A collective ends with its slowest rank; the median removes outliers caused by host load.
            self._small_collective_times[key] = statistics.median(
                max(times) for times in zip(*record.results, strict=True)
            )
        return self._small_collective_times[key]

    def _result_path(self, case: ValidationCase) -> Path:
        assert self._out is not None, "result files require an output folder"
        return self._out / CASE_RESULTS_DIR / f"{case.name}.json"


class _RecordingEngine(EngineFactory, Engine):
    """Wraps an engine and keeps the record of its last run."""

    name = "recording"
    capabilities = frozenset({"real_time", "virtual_time"})

    def __init__(self, inner: Engine, compute: str) -> None:
        self._inner = inner
        self._compute = compute
        self.record: RunRecord | None = None

    def __call__(self, cluster: Cluster) -> Engine:
        return self

    def compute_model_name(self, cluster: Cluster) -> str:
        return self._compute

    def uses_default_compute(self, cluster: Cluster) -> bool:
        """Return True for every engine, so that a strategy chooses the same options in both runs of a case."""
        return True

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """Run `main` on the wrapped engine, and keep the run's record in `self.record`."""
        self.record = self._inner.run(main, cluster, workers=workers, services=services, seed=seed, meta=meta)
        return self.record


def mean_step_breakdown(record: RunRecord | None) -> MeanStepBreakdown | None:
    """Average a run's steps after warm-up. Return None if no step finished."""
    if record is None:
        return None
    breakdown = compute_run_time_breakdown(record)
    finished = list(breakdown.finished_steps().values())
    warm_up = min(-(-len(finished) // _TOTAL_TO_WARMUP_STEPS_RATIO), max(len(finished) - 1, 0))
    mean = mean_step_statistics(breakdown, warm_up)
    if mean is None:
        return None
    rank_steps = [rank_step for step in finished[warm_up:] for rank_step in step]

    def average(phase: str) -> float:
        return statistics.fmean(getattr(rank_step, phase) for rank_step in rank_steps)

    return MeanStepBreakdown(
        step_time=mean.step_time,
        compute=average("compute"),
        exposed_communication=average("exposed_communication"),
        wait=average("wait"),
        hidden_communication=average("hidden_communication"),
        bytes_sent=mean.bytes_sent,
        messages=mean.messages,
    )


@functools.cache
def cached_task_workload(task: str) -> Workload:
    """Trace one training step of the task named `task` and return its `Workload`, cached by name."""
    return task_workload(_load_task(task))


def time_small_all_reduces(ctx: Context) -> list[float]:
    """Callable for each rank that returns the seconds of repeated all-reduces with 4-byte messages.

    Gloo splits a tensor into two chunks per rank and skips empty ones, so the tensor has two elements per rank.
    """
    tensor = torch.zeros(2 * dist.get_world_size(ctx.workers))
    seconds = []
    for _ in range(_WARMUP_ALL_REDUCES + _TIMED_ALL_REDUCES):
        begin = ctx.clock.now()
        dist.all_reduce(tensor, group=ctx.workers)
        seconds.append(ctx.clock.now() - begin)
    return seconds[_WARMUP_ALL_REDUCES:]


def busiest_link_seconds(case: ValidationCase, record: RunRecord) -> float | None:
    """Return the seconds per step that the busiest link of a simulated run needs at full bandwidth."""
    placement = Placement(case.cluster, case.workers, _service_placements(case))
    capacities = {link.name: link.capacity for link in placement.links}
    busy = [nbytes / capacities[name] for name, nbytes in record.link_bytes.items()]
    return max(busy) / case.steps if busy else None


def estimate_duration(case: ValidationCase) -> float:
    """Estimate the wall-clock seconds needed to run a validation case, from its predicted step time."""
    placement = Placement(case.cluster, case.workers, _service_placements(case))
    step = case.strategy.cost(cached_task_workload(case.task), placement, case.batch).step_time
    return 2 * _STARTUP_SECONDS + case.steps * step


def engine_unavailable_reason(engine: str) -> str | None:
    """Return the reason why `engine` cannot run on this host, or None if it can."""
    if engine == "real":
        return None
    try:
        from geartrain.engines.emulated.engine import EmulatedEngine

        EmulatedEngine().run(time_small_all_reduces, load_cluster(_CLUSTER_FOR_EMULATION_CHECK), workers=2)
    except ConfigurationError as error:
        return str(error)
    return None


def _service_placements(case: ValidationCase) -> tuple[ServicePlacement, ...]:
    return tuple(case.strategy.roles(case.workers).services)


def _load_task(name: str) -> Task:
    """Load a training task by the name that a validation config file gives."""
    check_saved_task_is_trusted(name)
    with treat_code_as_untrusted():
        return get_task(name)
