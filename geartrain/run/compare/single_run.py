"""Run one configuration of a strategy comparison, break down its step time, and save or load its results."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError, RunError, TaskError
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.models.tracing.meta_device import build_meta_model
from geartrain.perf.compute.contention import with_contention
from geartrain.perf.graph.framework_overhead import framework_comm_overheads
from geartrain.perf.step_cost import Cost
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.perf.trace.run_files import RUN_FILE, RunFolder, read_checksummed_json, to_jsonable
from geartrain.perf.trace.step_times import MeanStepStatistics, busiest_rank_bytes, mean_step_statistics
from geartrain.perf.trace.time_breakdown import RunBreakdown, compute_run_time_breakdown
from geartrain.report.loader import LossPoint, loss_curve, read_run
from geartrain.report.schemas import RunSchema
from geartrain.run.compare.fault_impact import (
    FAULT_IMPACT_FIELDS,
    FaultImpact,
    cluster_without_faults,
    measure_fault_impact,
)
from geartrain.run.compare.grid import (
    SINGLE_WORKER_BASELINE_STEPS,
    ComparisonCell,
    ComparisonGrid,
    without_step_limit,
)
from geartrain.training.checkpoint.final_model import (
    TARGET_WEIGHTS_DIR,
    WEIGHTS_DIR,
    atomic_output_folder,
    export_final_model,
)
from geartrain.training.checkpoint.manager import (
    CheckpointConfig,
    find_last_valid_checkpoint,
    merge_earlier_logs,
    read_checkpoint_metadata,
)
from geartrain.training.core.sparse_gradients import reject_sparse_gradients
from geartrain.training.core.strategy import Strategy
from geartrain.training.trainer import Trainer, WorkerResult, check_finished

RESULT_KEYS = (
    "strategy",
    "engine",
    "cluster",
    "ranks",
    "steps",
    "lost",
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "codec",
    "communication",
    "hidden_communication",
    "residual_memory",
    "bytes_sent_per_rank",
    "messages_per_rank",
    "final_loss",
    "metric",
    "time_to_target",
    "analytical_step_time",
    "out",
    *FAULT_IMPACT_FIELDS,
)
"""Keys of the JSON object that `geartrain compare --json` prints for each run, in order."""

CHECKPOINT_DIR = "checkpoints"
"""Name of the checkpoint subfolder of a run."""


@dataclass(frozen=True, kw_only=True)
class ComparisonRunResult:
    """The result of one run in a comparison. Values are in SI units, or None if unavailable.

    Attributes:
        steps: Steps that all workers finished.
        lost_workers: Exit reason by rank, for workers that training continued without.
        final_loss: Global-batch loss of the last finished step.
        metric: The task's main held-out metric; `metrics` has all of them by name. If the run reached a target
            metric, they are from the evaluation that met it, and otherwise from the end of training.
        time_to_target: Seconds from the start of training until the targets were reached.
        evaluations: (step, metrics) of each intermediate evaluation.
        loss_curve: The loss of the global batch at each step.
        faults: Cost of injected faults or real restarts; None if there were none.
        analytical_cost: The strategy's analytical step cost, with the grid's `analytical_compute_model`.
        analytical_step_time: Step time by that model. Uses this run's compute time if the run used another model.
        max_bytes_sent: Bytes sent per step by the busiest rank, including service ranks.
        error: Reason why the run failed or ended early.
        interrupted: Whether the user stopped the run.
        from_cache: Whether the result was read from the files of a completed run.
        notes: Warnings, for example about a skipped corrupt checkpoint.
    """

    cell: ComparisonCell
    engine: str
    steps: int = 0
    lost_workers: Mapping[int, str] = field(default_factory=dict)
    mean: MeanStepStatistics | None = None
    final_loss: float | None = None
    metrics: dict[str, float]
    time_to_target: float | None = None
    evaluations: Sequence[tuple[int, dict[str, float]]] = ()
    loss_curve: Sequence[LossPoint] = ()
    faults: FaultImpact | None = None
    analytical_cost: Cost | None = None
    analytical_step_time: float | None = None
    max_bytes_sent: float = 0.0
    out: str | None = None
    error: str | None = None
    interrupted: bool = False
    from_cache: bool = False
    notes: tuple[str, ...] = ()

    @property
    def metric(self) -> float | None:
        return next(iter(self.metrics.values()), None)

    @property
    def ran_full_sync_period(self) -> bool:
        """Whether enough steps were timed to include a full period of a strategy that synchronizes periodically."""
        return self.mean is not None and self.mean.steps >= self.cell.strategy.steps_per_period

    @property
    def residual_memory(self) -> int | None:
        """Bytes of error-feedback residuals per worker; None without an analytical model."""
        return self.analytical_cost.memory.get("residual", 0) if self.analytical_cost else None

    def as_json(self) -> dict[str, Any]:
        """Return the object that `--json` prints, with the keys in `RESULT_KEYS`."""
        mean = self.mean
        values: dict[str, Any] = dict.fromkeys(RESULT_KEYS)
        values.update(
            strategy=str(self.cell.strategy),
            engine=self.engine,
            cluster=self.cell.cluster.name,
            ranks=self.cell.ranks,
            steps=self.steps,
            lost={str(worker): reason for worker, reason in self.lost_workers.items()},
            residual_memory=self.residual_memory,
            final_loss=self.final_loss,
            metric=self.metric,
            time_to_target=self.time_to_target,
            analytical_step_time=self.analytical_step_time,
            out=self.out,
            **self.cell.seed_and_lr_scale,
            **(self.faults.as_json if self.faults else {}),
        )
        if mean:
            values.update(
                step_time=mean.step_time,
                compute=mean.compute,
                exposed_communication=mean.exposed_communication,
                wait=mean.wait,
                codec=mean.codec,
                communication=mean.wire,
                hidden_communication=mean.hidden_communication,
                bytes_sent_per_rank=mean.bytes_sent,
                messages_per_rank=mean.messages,
            )
        return values

    def to_saved_summary(self) -> dict[str, Any]:
        """Return this training run's results as a JSON object, from which `load_saved_result` can restore them."""
        mean = self.mean
        return {
            **self.as_json(),
            "metrics": self.metrics,
            "evaluations": self.evaluations,
            "error": self.error,
            "stopped_by_user": self.interrupted,
            "counted_steps": mean.steps if mean else 0,
            "busiest_rank_sends": self.max_bytes_sent,
            "notes": self.notes,
        }


def run_comparison_cell(grid: ComparisonGrid, cell: ComparisonCell) -> ComparisonRunResult:
    """Run one (strategy, cluster, world size) combination of a comparison.

    Errors are reported in the result, along with any partial measurements. If `grid.resume` is set and the run has a
    checkpoint, it resumes from there.
    """
    grid = grid.with_run_seed_and_lr(cell)
    folder, rerun_notes, write_error = _prepare_run_folder(grid, cell)
    try:
        with report_user_errors():
            grid.task.check_model()
            strategy = _resolve_strategy(grid, cell)
            if strategy.needs_dense_gradients:
                reject_sparse_gradients(build_meta_model(grid.task), strategy.name)
            strategy.check_task(grid.task, cell.ranks)
            cost = analytical_cost(grid, cell)
    except GeartrainError as problem:
        return ComparisonRunResult(cell=cell, engine=grid.engine_name, metrics={}, error=str(problem))
    try:
        with report_user_errors():
            attempt = _attempt_run(grid, cell, folder)
    except GeartrainError as problem:
        attempt = _RawRunOutcome(None, str(problem))
    breakdown = compute_run_time_breakdown(attempt.record) if attempt.record else RunBreakdown(())
    result = _build_result(grid, cell, replace(attempt, notes=rerun_notes + attempt.notes), breakdown, cost)
    if cell.cluster.events and attempt.record is not None and not result.interrupted:
        result = _add_fault_free_baseline(grid, cell, attempt.record, result)
    elif attempt.record and attempt.record.restarts:
        result = replace(result, faults=measure_fault_impact(attempt.record, None, _first_worker_result))
    if folder and attempt.record:
        try:
            folder.write(
                attempt.record,
                breakdown,
                config=grid.config(cell),
                summary=replace(result, out=str(folder.path)).to_saved_summary(),
                cost=asdict(cost) if cost else None,
            )
            return replace(result, out=str(folder.path))
        except OutputError as problem:
            write_error = str(problem)
    # Return the result even if it could not be written.
    return replace(result, error="\n".join(filter(None, (result.error, write_error))) or None)


def _prepare_run_folder(
    grid: ComparisonGrid, cell: ComparisonCell
) -> tuple[RunFolder | None, tuple[str, ...], str | None]:
    """Prepare the run's output folder; return (folder, reasons for rerunning, write error or None)."""
    if grid.out is None:
        return None, (), None
    try:
        folder = RunFolder(grid.out / cell.folder_name)
        rerun_notes = _corrupt_result_warnings(folder) if grid.resume else ()
        folder.mark_incomplete()
    except (TaskError, OutputError) as problem:
        return None, (), str(problem)
    return folder, rerun_notes, None


def _add_fault_free_baseline(
    grid: ComparisonGrid, cell: ComparisonCell, record: RunRecord, result: ComparisonRunResult
) -> ComparisonRunResult:
    """Repeat the run without injected faults and add the comparison to `result`."""
    healthy_cluster = cluster_without_faults(cell.cluster)
    try:
        main = _build_trainer(grid, cell, None)
        engine = grid.build_engine(replace(cell, cluster=healthy_cluster))
        baseline = engine.run(
            main, healthy_cluster, workers=cell.ranks, services=cell.service_placements, seed=grid.seed, meta=grid.meta
        )
    except GeartrainError:
        return replace(result, faults=measure_fault_impact(record, None, _first_worker_result))
    if baseline.interrupted:
        return replace(result, error=baseline.interrupted, interrupted=True)
    return replace(result, faults=measure_fault_impact(record, baseline, _first_worker_result))


def single_worker_compute_time(grid: ComparisonGrid, cell: ComparisonCell) -> float | str:
    """Return the seconds one worker takes to compute the global batch, or the reason why that run failed."""
    assert grid.single is not None, "the grid has a baseline"
    main = Trainer(
        strategy=grid.single,
        task=grid.task,
        steps=min(grid.steps, SINGLE_WORKER_BASELINE_STEPS),
        batch=grid.global_batch_size(cell.ranks),
        seed=grid.seed,
        evaluate=False,
    )
    try:
        cluster = cluster_without_faults(cell.cluster)
        with report_user_errors():
            record = grid.engine(cluster).run(main, cluster, workers=1, seed=grid.seed, meta=grid.meta)
    except GeartrainError as error:
        return str(error) or type(error).__name__
    if record.interrupted:
        raise KeyboardInterrupt
    mean = mean_step_statistics(compute_run_time_breakdown(record))
    return mean.compute if mean else "no step was finished"


def _corrupt_result_warnings(folder: RunFolder) -> tuple[str, ...]:
    """Return a warning that a run will be repeated if its saved result file is corrupt or was edited."""
    if (folder.path / RUN_FILE).exists():
        try:
            read_checksummed_json(folder.path / RUN_FILE, "record of a run", RunSchema)
        except ConfigurationError as problem:
            return (f"{problem}; it runs again",)
    return ()


@dataclass(frozen=True)
class _RawRunOutcome:
    """The logs or the error of one training run of a comparison, before statistics are computed from them.

    Attributes:
        record: The run record, possibly partial.
        error: Reason why the run failed or was stopped.
        interrupted: Whether the user stopped it.
        notes: As in `ComparisonRunResult`.
    """

    record: RunRecord | None
    error: str | None = None
    interrupted: bool = False
    notes: tuple[str, ...] = ()


def _attempt_run(grid: ComparisonGrid, cell: ComparisonCell, folder: RunFolder | None) -> _RawRunOutcome:
    checkpoints, notes = _checkpoint_config(grid, cell, folder)
    saved = read_checkpoint_metadata(checkpoints.resume) if checkpoints and checkpoints.resume else None
    main = _build_trainer(grid, cell, checkpoints)
    record: RunRecord | None
    try:
        record = (
            _run_and_save_weights(grid, cell, main, folder)
            if folder and grid.keep_models
            else _run_on_engine(grid, cell, main)
        )
        error = record.interrupted
        interrupted = record.interrupted is not None
    except RunError as problem:
        record = problem.record if isinstance(problem.record, RunRecord) else None
        error = str(problem)
        interrupted = record is not None and record.interrupted == str(problem)
    if record:
        record, missing = merge_earlier_logs(record, saved)
        notes += missing
        notes += () if cell.cluster.events else tuple(map(str, record.restarts))  # the report lists injected ones
    return _RawRunOutcome(record, error, interrupted, notes)


def _run_on_engine(grid: ComparisonGrid, cell: ComparisonCell, main: Trainer) -> RunRecord:
    engine = grid.build_engine(cell)
    return engine.run(
        main, cell.cluster, workers=cell.ranks, services=cell.service_placements, seed=main.seed, meta=grid.meta
    )


def _run_and_save_weights(grid: ComparisonGrid, cell: ComparisonCell, main: Trainer, folder: RunFolder) -> RunRecord:
    target_weights = folder.path.absolute() / TARGET_WEIGHTS_DIR
    with atomic_output_folder(folder.path / WEIGHTS_DIR) as weights_folder:
        main = replace(main, weights_folder=weights_folder, target_weights_folder=target_weights)
        record = _run_on_engine(grid, cell, main)
        check_finished(record)
    if not target_weights.exists() and main.checkpoints and main.checkpoints.resume:
        # The target was met before the number of workers changed, by the run that wrote the checkpoint.
        target_weights = main.checkpoints.resume.parents[1] / TARGET_WEIGHTS_DIR
    try:
        export_final_model(
            main.task, main.seed, folder.path, target_weights if _metrics_at_target(grid, record) else None
        )
    except RunError as error:
        error.record = record  # keep the measurements
        raise
    return record


def _metrics_at_target(grid: ComparisonGrid, record: RunRecord | None) -> dict[str, float] | None:
    """Return the last evaluation that met the target metric, or None unless the run stopped at such a target."""
    target = grid.targets.metric if grid.targets else None
    if target is None or _first_worker_result(record, "time_to_target") is None:
        return None
    for _, metrics in reversed(_first_worker_result(record, "evaluations") or ()):
        name, value = next(iter(metrics.items()))
        if grid.task.meets_target(name, value, target):
            return dict(metrics)
    return None


def _resolve_strategy(grid: ComparisonGrid, cell: ComparisonCell) -> Strategy:
    """Return the strategy as it will run, with options such as split points chosen for the model and the cluster."""
    placement = grid.placement(cell)
    batch = grid.global_batch_size(cell.ranks)
    is_simulated = grid.engine_name == "simulated"
    compute_model = grid.analytical_compute_model(cell) if is_simulated else grid.default_compute_model(cell)
    compute_model = with_contention(compute_model, placement)
    return cell.strategy.resolve_options(grid.workload, placement, batch, compute_model, grid.task)


def _build_trainer(grid: ComparisonGrid, cell: ComparisonCell, checkpoints: CheckpointConfig | None) -> Trainer:
    placement = grid.placement(cell)
    return Trainer(
        strategy=_resolve_strategy(grid, cell),
        task=grid.task,
        steps=grid.steps,
        batch=grid.global_batch_size(cell.ranks),
        seed=grid.seed,
        checkpoints=checkpoints,
        targets=grid.targets,
        worker_speeds=placement.speeds,
    )


def _checkpoint_config(
    grid: ComparisonGrid, cell: ComparisonCell, folder: RunFolder | None
) -> tuple[CheckpointConfig | None, tuple[str, ...]]:
    """Return the run's checkpoint configuration, and notes about skipped invalid checkpoints."""
    if folder is None or not grid.checkpoint_every:
        return None, ()
    path = folder.path / CHECKPOINT_DIR
    resume, problems = _find_resume_checkpoint(grid, cell, path) if grid.resume else (None, ())
    fallback = f"it resumes from {resume.name}" if resume else "it restarts, as there is none before"
    notes = tuple(f"{problem}; {fallback}" for problem in problems)
    return CheckpointConfig(folder=path, every=grid.checkpoint_every, resume=resume), notes


def _find_resume_checkpoint(
    grid: ComparisonGrid, cell: ComparisonCell, checkpoint_dir: Path
) -> tuple[Path | None, tuple[str, ...]]:
    """Return the checkpoint to resume from, and the problems found in newer ones.

    If the run has no checkpoint yet, use the latest one saved with an earlier world size.
    """
    checkpoint, problems = find_last_valid_checkpoint(checkpoint_dir)
    if checkpoint or problems:
        return checkpoint, tuple(problems)
    assert grid.out is not None, "a grid that continues has a folder"
    folders = [grid.out / replace(cell, ranks=ranks).folder_name / CHECKPOINT_DIR for ranks in grid.resized_from]
    others = [find_last_valid_checkpoint(folder) for folder in folders]
    best = max((path for path, _ in others if path), key=lambda path: path.name, default=None)
    return best, tuple(problem for _, folder_problems in others for problem in folder_problems)


def _build_result(
    grid: ComparisonGrid, cell: ComparisonCell, attempt: _RawRunOutcome, breakdown: RunBreakdown, cost: Cost | None
) -> ComparisonRunResult:
    finished = list(breakdown.finished_steps())
    record = attempt.record
    warm_up = grid.warmup_steps(cell.strategy)
    mean = mean_step_statistics(breakdown, warm_up, cell.strategy.steps_per_period)
    return ComparisonRunResult(
        cell=cell,
        engine=grid.engine_name,
        steps=finished[-1] + 1 if finished else 0,  # the log of a resumed run may lack the earlier steps
        lost_workers=record.lost if record else {},
        mean=mean,
        final_loss=_global_loss(breakdown, finished[-1]) if finished else None,
        metrics=_metrics_at_target(grid, record) or _first_worker_result(record, "metrics") or {},
        time_to_target=_first_worker_result(record, "time_to_target"),
        evaluations=_first_worker_result(record, "evaluations") or (),
        loss_curve=_global_loss_curve(breakdown),
        analytical_cost=cost,
        analytical_step_time=_analytical_step_time(grid, cell, cost, mean),
        max_bytes_sent=busiest_rank_bytes(record, breakdown, warm_up, cell.strategy.steps_per_period)
        if record
        else 0.0,
        error=attempt.error,
        interrupted=attempt.interrupted,
        notes=(*attempt.notes, *(_first_worker_result(record, "notes") or ())),
    )


def analytical_cost(grid: ComparisonGrid, cell: ComparisonCell) -> Cost | None:
    """Return the strategy's analytical step cost, or None without a cost model or traced workload."""
    if grid.workload is None or not cell.strategy.has_analytical_model:
        return None
    placement = grid.placement(cell)
    cost_args = (
        grid.workload,
        placement,
        grid.global_batch_size(cell.ranks),
        with_contention(grid.analytical_compute_model(cell), placement),
    )
    return _resolve_strategy(grid, cell).cost(*cost_args)


def _analytical_step_time(
    grid: ComparisonGrid, cell: ComparisonCell, cost: Cost | None, mean: MeanStepStatistics | None
) -> float | None:
    """Return the seconds per step that the strategy's cost formula predicts, or None if unavailable.

    The formula assumes the default compute model. If the run used another, the run's own compute time
    replaces the formula's, so that the two step times are comparable.
    """
    if cost is None:
        return None
    if grid.uses_default_compute(cell.cluster):
        slowdown = framework_comm_overheads(grid.default_compute_model(cell)).overlap_slowdown
        return cost.step_time + slowdown * cost.hidden_communication
    return mean.compute + cost.step_time - cost.compute - cost.codec if mean else None


def _global_loss(breakdown: RunBreakdown, step: int) -> float | None:
    """Return a step's loss over the global batch: the workers' losses weighted by their item or sample counts."""
    total = 0.0
    samples = 0
    for rank in breakdown.ranks:
        for rank_step in rank.steps:
            if rank_step.step == step and rank_step.values.get("loss") is not None:
                count = rank_step.values.get("items", rank_step.values.get("samples", 1))
                total += rank_step.values["loss"] * count
                samples += count
    return total / samples if samples and math.isfinite(total) else None


def _global_loss_curve(breakdown: RunBreakdown) -> list[LossPoint]:
    steps = [step for rank in breakdown.ranks if rank.role == "worker" for step in rank.steps]
    return loss_curve((), [{**s.values, "step": s.step, "begin": s.times.begin, "end": s.times.end} for s in steps])


def _first_worker_result(record: RunRecord | None, key: str) -> Any:
    """Return `key` from the result of the first surviving worker, which runs the evaluation."""
    first = next((result for result in record.results if isinstance(result, WorkerResult)), None) if record else None
    return getattr(first, key) if first is not None else None


def load_saved_result(grid: ComparisonGrid, cell: ComparisonCell) -> ComparisonRunResult | None:
    """Load a run's saved result, or return None unless a run with the same configuration completed."""
    if grid.out is None:
        return None
    folder = grid.out / cell.folder_name
    try:
        run = read_checksummed_json(folder / RUN_FILE, "record of a run", RunSchema)
        saved = run["config"]
        current = to_jsonable(grid.config(cell))
        if run["summary"]["time_to_target"] is not None:  # with more steps, it would stop at its target again
            saved = without_step_limit(saved)
            current = without_step_limit(current)
        if saved != current or run["summary"]["error"] is not None:
            return None
        return _result_from_saved_summary(grid, cell, run["summary"], folder)
    except (KeyError, TypeError, ValueError, GeartrainError):
        return None


def _result_from_saved_summary(
    grid: ComparisonGrid, cell: ComparisonCell, summary: dict[str, Any], folder: Path
) -> ComparisonRunResult:
    mean = None
    if summary["step_time"] is not None:
        mean = MeanStepStatistics(
            steps=summary["counted_steps"],
            step_time=summary["step_time"],
            compute=summary["compute"],
            exposed_communication=summary["exposed_communication"],
            wait=summary["wait"],
            hidden_communication=summary["hidden_communication"],
            bytes_sent=summary["bytes_sent_per_rank"],
            messages=summary["messages_per_rank"],
            codec=summary.get("codec") or 0.0,
            wire=summary.get("communication") or 0.0,
        )
        if None in asdict(mean).values():
            raise ValueError("the step time has no complete breakdown")
    return ComparisonRunResult(
        cell=cell,
        engine=grid.engine_name,
        steps=summary["steps"],
        lost_workers={int(worker): reason for worker, reason in summary.get("lost", {}).items()},
        mean=mean,
        final_loss=summary["final_loss"],
        metrics=summary["metrics"],
        time_to_target=summary["time_to_target"],
        evaluations=[(step, metrics) for step, metrics in summary["evaluations"]],
        faults=FaultImpact(**{key: summary[key] for key in FAULT_IMPACT_FIELDS})
        if summary["restarts"] is not None
        else None,
        analytical_cost=analytical_cost(grid, cell),
        analytical_step_time=summary["analytical_step_time"],
        max_bytes_sent=summary["busiest_rank_sends"],
        out=str(folder),
        loss_curve=read_run(folder).curve,
        from_cache=True,
        notes=tuple(summary["notes"]),
    )
