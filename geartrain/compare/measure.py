"""Measures one run of a comparison. A failure becomes its result, so that the other runs continue."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path

from geartrain.checkpoint.files import merge_earlier_logs
from geartrain.checkpoint.final_model import MODEL_DIR, TARGET_WEIGHTS_DIR, WEIGHTS_DIR
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import GeartrainError, NonFiniteLossError, OutputError, RunError
from geartrain.common.units import format_memory
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.compare.conformance.claims import Claims
from geartrain.core.results.run_result import ONE_WORKER, TUNED_SUFFIX, RunResult, RunSetup
from geartrain.core.task.dry_run import has_batch_norm
from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.trace.run_files import to_jsonable
from geartrain.runtime.launch.launch import current_launch
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import collect_missing_dtypes
from geartrain.simulator.costs.client_sampling import with_model_downloads
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.rank_memory import rank_memory
from geartrain.simulator.runs.backend import ClusterBackend, formula_compute_model
from geartrain.simulator.runs.engines import EngineFactory
from geartrain.simulator.runs.run import Run
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import Workload
from geartrain.trainer.loop.trainer import Trainer, WorkerResult
from geartrain.trainer.run.callbacks import RunCallbacks
from geartrain.trainer.run.execute import (
    convert_weights,
    data_notes,
    evaluate_record,
    initial_result,
    is_interruption,
    run_ranks,
    save_result,
    start_run,
)
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.preparation import checkpoint_config, describe_run, prepare
from geartrain.trainer.run.resume import describe_interruption
from geartrain.trainer.run.run import unchecked_copy
from geartrain.trainer.run.startup import Startup


def describe_compared_run(run: Run, options: RunOptions, engines: EngineFactory) -> RunSetup:
    """Return the `RunSetup` of a run that is ranked against others."""
    setup = describe_run(run, options, ClusterBackend(run, options, engines), "compare")
    warmup_steps = setup.warmup_steps
    # Where step times are ranked, they must be those of the steady state. A time to target includes all steps.
    if not options.has_target:
        warmup_steps += CostModel.of(run.strategy).warmup_steps
    strategy = setup.strategy
    if options.is_trial:
        strategy = ONE_WORKER if run.workers == 1 else strategy + TUNED_SUFFIX
    values = {
        "strategy": strategy,
        "warmup_steps": warmup_steps,
        "batch_varies": options.batch_varies,
        "is_tuned": options.is_tuned,
        "given_steps": options.given_steps or 0,
        "schedule_steps": options.schedule_steps,
    }
    return setup.model_copy(update=values)


def measure_run(
    run: Run,
    options: RunOptions,
    startup: Startup,
    engines: EngineFactory,
    traced: Workload | None,
    amend: Callable[[RunResult], RunResult] | None = None,
) -> RunResult:
    """Train or simulate `run`, save its files in `options.out`, and return its result, without the model.

    The result also has the analytical model's prediction and, if the cluster injects faults, the times without them.
    Under a launcher, all processes call this. An error is raised only if they can no longer continue together.

    Args:
        engines: Those that the runs of the comparison share.
        traced: See `Grid`.
        amend: Completes the result before it is saved.
    """
    launch = current_launch(run.engine)
    setup = describe_compared_run(run, options, engines)
    backend = ClusterBackend(run, options, engines, run.workload or traced)
    with closing(RunCallbacks(run, options, backend)) as callbacks:
        try:
            with launch.together(), report_user_errors(), collect_missing_dtypes() as dtype_notes:
                result, logs = _measure(run, options, startup, setup, backend, callbacks)
            result = result.replace(notes=(*result.notes, *dtype_notes))
        except GeartrainError as error:
            if launch.is_broken:
                raise
            result = RunResult(setup=setup, error=str(error), notes=startup.notes)
            logs = {}
        if amend is not None:
            result = amend(result)
        return launch.on_rank_zero(lambda: callbacks.finish(try_to_save(result, options, logs)))


def _measure(
    run: Run,
    options: RunOptions,
    startup: Startup,
    setup: RunSetup,
    backend: ClusterBackend,
    callbacks: RunCallbacks,
) -> tuple[RunResult, dict[str, bytes]]:
    """Return the run's result and the contents of its log files."""
    launch = current_launch(run.engine)
    engines = backend.engines
    workload = backend.workload
    prepared = prepare(run, options, startup, backend, _periodic_checkpoints(run, options, startup))
    trainer = prepared.trainer
    placement = backend.placement_of(trainer)
    cost = None
    if workload is not None and CostModel.of(run.strategy).is_analytical:
        cost = CostModel.of(trainer.strategy).step_cost(
            workload, placement, run.batch, formula_compute_model(run, engines)
        )
        if trainer.client_plan(placement.num_workers).residents is None:
            cost = with_model_downloads(cost, trainer.strategy, workload, placement)
    result = initial_result(setup, run, options, startup, prepared)
    if result.chosen is not None:
        result = result.replace(notes=(*result.notes, f"{run.strategy} chose {result.chosen}"))
    if run.task is not None:  # lost overlap, for example, changes a ranking but no model
        result = result.with_warnings(run.strategy.warnings_for_task(run.task))
    if _is_exact_special_case(trainer, run.workers):
        result = result.replace(exact_as=str(trainer.strategy))

    model_folder = options.out if options.keep_model else None
    record: RunRecord | None
    with start_run(run, trainer, result, options, startup, callbacks) as trainer:
        try:
            record = run_ranks(run, trainer, backend, options, model_folder)
        except RunError as error:
            if launch.is_broken:
                if is_interruption(error):
                    raise KeyboardInterrupt(describe_interruption(options.out)) from None
                raise
            record = error.record if isinstance(error.record, RunRecord) else None
            result = result.replace(
                error=str(error), interrupted=is_interruption(error), diverged=isinstance(error, NonFiniteLossError)
            )
    if record is None or launch.rank != 0:
        return _with_analytical_model(result, run, cost, placement, engines), {}

    notes = [*callbacks.notes, *record.notes, *data_notes(record)]
    # A comparison resumes only with the same cluster and engine, so the earlier steps count for its times.
    record, log_problems = merge_earlier_logs(record, startup.checkpoint)
    notes += log_problems
    result, logs = evaluate_record(result.replace(notes=(*result.notes, *notes)), record, run, options)
    result = _with_analytical_model(result, run, cost, placement, engines)

    if model_folder is not None and not result.error:
        try:
            convert_weights(trainer, _weights_to_keep(trainer, record, model_folder), model_folder / MODEL_DIR)
        except RunError as error:
            result = result.replace(error=str(error))  # keep the measurements
    if run.cluster.events and not result.interrupted:
        result = _with_fault_free_times(result, run, options, startup, backend)
    return result, logs


def _periodic_checkpoints(run: Run, options: RunOptions, startup: Startup) -> CheckpointConfig | None:
    """Return only the checkpoints that the user has asked for.

    A resumed comparison reads a finished run's result, so it needs no checkpoint of the end. Saving in the background
    would slow the timed steps.
    """
    config = checkpoint_config(run, options, startup)
    if config is None or not options.checkpoint_every:
        return None
    return replace(config, on_preemption=False, last_step=None, background=False)


def _weights_to_keep(trainer: Trainer, record: RunRecord, folder: Path) -> Path:
    """Return the weights of the evaluation that met the targets, or else the final ones."""
    workers = [result for result in record.results if isinstance(result, WorkerResult)]
    reached = workers[0].reached if workers else None  # the first surviving worker evaluates
    if reached is None or reached.by_final_model:
        return folder / WEIGHTS_DIR
    weights = folder.absolute() / TARGET_WEIGHTS_DIR
    if not weights.exists() and trainer.checkpoints and trainer.checkpoints.resume:
        # The target was met before the number of workers changed, by the run that wrote the checkpoint.
        return trainer.checkpoints.resume.absolute().parents[1] / TARGET_WEIGHTS_DIR
    return weights


def _is_exact_special_case(trainer: Trainer, workers: int) -> bool:
    """Return whether a strategy that changes learning trains this task exactly with the options that it has."""
    strategy = trainer.strategy
    task = trainer.task
    if strategy.effect == "exact" or isinstance(task, TimingOnlyTask):
        return False
    for claim in Claims.of(strategy).equivalences():
        if claim.special_case != strategy or claim.reference.effect != "exact":
            continue
        if claim.num_workers in (None, workers) and claim.unmet_condition(task) is None:
            # Batch statistics depend on which samples a strategy puts through a layer together.
            return workers == 1 or not has_batch_norm(task.build_model(0))
    return False


def _with_analytical_model(
    result: RunResult, run: Run, cost: Cost | None, placement: Placement, engines: EngineFactory
) -> RunResult:
    """Add the step time and the memory that the strategy's analytical model predicts."""
    if cost is None:
        return result
    result = result.with_timing(analytical=to_jsonable(asdict(cost)))
    result = result.with_memory(residual=cost.memory.get("residual", 0))
    if engines.uses_default_compute(run.cluster):
        slowdown = framework_comm_overheads(formula_compute_model(run, engines)).overlap_slowdown
        result = result.with_timing(analytical_step_time=cost.step_time + slowdown * cost.kernel_overlap)
    elif result.timing.step_time is not None:
        # The run's own compute time replaces the formula's, so that the two step times are comparable.
        result = result.with_timing(
            analytical_step_time=result.timing.max_compute + cost.step_time - cost.compute - cost.codec
        )

    if run.engine == "simulated":  # which does not enforce the devices' memory
        for rank in rank_memory(cost, placement):
            shortage = rank.shortage
            if shortage:
                message = (
                    f"a rank needs {format_memory(shortage.required)}, "
                    f"{shortage.location} has {format_memory(shortage.capacity)}"
                )
                return result.with_memory(shortage=message)
    return result


def _with_fault_free_times(
    result: RunResult, run: Run, options: RunOptions, startup: Startup, backend: ClusterBackend
) -> RunResult:
    """Repeat the run without the cluster's injected faults, and add its times to `result`."""
    healthy = measure_run(
        unchecked_copy(run, cluster=run.cluster.without_faults()),
        replace(options, out=None, keep_model=False, checkpoint_every=0, resume=False, log_to=()),
        replace(startup, checkpoint=None),
        backend.engines,
        backend.workload,
    )
    if healthy.interrupted:
        return result.replace(error=healthy.error, interrupted=True)
    if healthy.error:
        return result
    return result.with_timing(
        training_time_without_events=healthy.timing.training_time,
        time_to_target_without_events=healthy.timing.time_to_target,
    )


def try_to_save(result: RunResult, options: RunOptions, logs: Mapping[str, bytes]) -> RunResult:
    """Write the result into the run's folder, if it has one. A write error joins the result."""
    try:
        return save_result(result, options, logs)
    except OutputError as error:
        return with_error(result, str(error))


def with_error(result: RunResult, error: str) -> RunResult:
    """Return `result` with one more error."""
    if result.error:
        error = f"{result.error}\n{error}"
    return result.replace(error=error)
