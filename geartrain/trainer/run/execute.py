"""`execute`, the path from a run to its trained model, and the steps of it that `compare` takes too."""

from __future__ import annotations

import gc
import logging
import math
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from geartrain.checkpoint.disks import Disks
from geartrain.checkpoint.files import checkpoint_path, read_checkpoint_metadata
from geartrain.checkpoint.final_model import (
    BEST_MODEL_DIR,
    BEST_WEIGHTS_DIR,
    MODEL_DIR,
    TARGET_WEIGHTS_DIR,
    WEIGHTS_DIR,
    assign_mapped_weights,
    atomic_output_folder,
    export_model,
    has_partial_weights,
    load_final_weights,
    mark_weights_partial,
    read_final_weights,
)
from geartrain.checkpoint.frozen import omitted_checksums
from geartrain.checkpoint.serialization import report_invalid_state
from geartrain.common.errors import RunError
from geartrain.common.output_files import remove_outputs, write_files_atomically
from geartrain.common.storage import exists
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.recipe.description import describe_for_workers
from geartrain.core.results.run_result import RunResult, RunSetup
from geartrain.core.task.deferred_init import DeferredInitModel, find_shared_memory
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin, is_too_large_for_dry_run
from geartrain.core.task.fingerprint import CHANGED_DATA_NOTE
from geartrain.core.task.initial_model import stop_keeping_initial_model
from geartrain.core.task.large_model import should_load_lazily
from geartrain.core.task.lazy_storage import lazily_loaded_parameters
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.resident_memory import release_freed_memory
from geartrain.core.task.stream import uneven_epochs_notes
from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.trace.run_files import (
    REPORT_FILE,
    RUN_FILE,
    STEPS_FILE,
    TRACE_FILE,
    log_files,
    software_versions,
)
from geartrain.core.trace.step_times import mean_step_samples
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.core.trace.trace_limit import MAX_TRACE_ENTRIES, traced_part
from geartrain.runtime.launch.launch import LaunchedJob, current_launch
from geartrain.trainer.loop.trainer import Trainer, WorkerResult, check_finished
from geartrain.trainer.progress import open_progress_display
from geartrain.trainer.run.backend import Backend
from geartrain.trainer.run.callbacks import RunCallbacks, relay_from_first_worker
from geartrain.trainer.run.choice import format_choice
from geartrain.trainer.run.config_file import CONFIG_FILE
from geartrain.trainer.run.extensions import hint_notes
from geartrain.trainer.run.fixed_job import note_output_begun
from geartrain.trainer.run.learning import (
    loss_warnings,
    no_improvement_warnings,
    unchanged_weight_warnings,
    untied_weight_warnings,
)
from geartrain.trainer.run.measurements import (
    empty_step_warnings,
    with_evaluation_times,
    with_measurements,
    with_untraced_steps,
)
from geartrain.trainer.run.node_disks import collect_weights, copy_to_standby_disks, share_best_checkpoint
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.preparation import PreparedRun, describe_run, prepare_training
from geartrain.trainer.run.rank_agreement import check_same
from geartrain.trainer.run.resume import CHECKPOINT_DIR, describe_interruption, recover_history
from geartrain.trainer.run.run import BaseRun
from geartrain.trainer.run.startup import Startup
from geartrain.trainer.run.trained_model import ModelOnFirstNode, SavedModel
from geartrain.trainer.trackers.live import TENSORBOARD_DIR

logger = logging.getLogger(__name__)

_HINT_AFTER_SECONDS = 60.0
"""A run that has waited this long for gradients should not have to end before it hears of `auto`."""

_HISTORY_NAMES = (CHECKPOINT_DIR, BEST_MODEL_DIR, BEST_WEIGHTS_DIR, RUN_FILE, STEPS_FILE, TRACE_FILE)

OUTPUT_NAMES = (*_HISTORY_NAMES, MODEL_DIR, WEIGHTS_DIR)
"""What a run without a target writes into its folder."""

LEFT_EARLY_WARNING = "this node has stopped before the main node, so its model is not the job's final one"

_UNEVEN_SHARES = 1.5  # the ratio of two workers' batches from which a run reports them; chosen


def execute(run: BaseRun, options: RunOptions, startup: Startup, backend_type: type[Backend]) -> RunResult:
    """Train `run`, save its files in `options.out`, and return its result with the model.

    Under a launcher, all processes call this. The first one evaluates the logs and writes the result.

    Raises:
        ConfigurationError: If the run cannot start. No earlier result has been changed.
        RunError: If a rank fails or hangs, or if the loss diverges.
    """
    launch = current_launch(run.engine)
    with ExitStack() as stack:
        backend = stack.enter_context(backend_type.open(run, options))
        folder = options.out
        if folder is None and options.keep_model:
            folder = _temporary_folder(launch, startup, stack)
        setup = describe_run(run, options, backend, "train")
        callbacks = stack.enter_context(closing(RunCallbacks(run, options, backend)))
        with launch.together(), report_user_errors():
            result, logs = _train(run, options, startup, setup, backend, folder, callbacks)
        result = result.replace(notes=(*result.notes, *backend.notes()))
        saved = launch.on_rank_zero(lambda: callbacks.finish(save_result(result, options, logs)))
        with launch.together():  # all must have read a temporary folder before it is deleted
            if launch.rank in startup.remote_ranks:
                return saved.with_model(ModelOnFirstNode()).with_best_model(ModelOnFirstNode())
            return with_models(saved, run.training_task(), options, folder)


def _temporary_folder(launch: LaunchedJob, startup: Startup, stack: ExitStack) -> Path:
    """Return a private folder that the processes of this disk share, until its leader's `stack` closes."""
    temporary = partial(tempfile.TemporaryDirectory, prefix=".geartrain-")
    name = _on_leader(launch, startup.disks, lambda: stack.enter_context(temporary()))
    folder = Path(name) if launch.rank in startup.remote_ranks else _checked_temporary_folder(name)
    if not startup.remote_ranks:
        return folder
    from geartrain.runtime.launch.remote_folder import share_folder  # slow to import

    return stack.enter_context(share_folder(launch, folder, startup.remote_ranks))


def _on_leader(launch: LaunchedJob, disks: Disks, function: Callable[[], str]) -> str:
    """Call `function` in the first process of each disk, and return the result of this process's disk."""
    if not disks.are_separate:
        return launch.on_rank_zero(function)
    return launch.all_gather(function() if disks.is_leader(launch.rank) else "")[disks.leader(launch.rank)]


def _checked_temporary_folder(name: str) -> Path:
    folder = Path(name).absolute()
    if folder.stat().st_uid != os.getuid():  # anyone can write to the store
        raise RunError(f"the temporary folder {name!r} belongs to another user")
    return folder


def shared_temporary_folder(launch: LaunchedJob, stack: ExitStack, parent: Path | None = None) -> Path:
    """Return a private folder that the first process creates, and deletes when its `stack` closes."""
    name = launch.on_rank_zero(
        lambda: stack.enter_context(tempfile.TemporaryDirectory(prefix=".geartrain-", dir=parent))
    )
    if launch.rank != 0 and parent is None:
        return _checked_temporary_folder(name)
    return Path(name).absolute()


def _train(
    run: BaseRun,
    options: RunOptions,
    startup: Startup,
    setup: RunSetup,
    backend: Backend,
    folder: Path | None,
    callbacks: RunCallbacks,
) -> tuple[RunResult, dict[str, bytes]]:
    """Return the run's result and the contents of its log files. `folder` receives the weights, if they are kept."""
    prepared = prepare_training(run, options, startup, backend)
    trainer = replace(prepared.trainer, max_trace_entries=MAX_TRACE_ENTRIES)
    if not _hands_over_model(run, trainer):
        stop_keeping_initial_model()
    if not prepared.choice:
        trainer = replace(trainer, hint_after=_HINT_AFTER_SECONDS)
    result = initial_result(setup, run, options, startup, prepared)
    result = result.replace(startup_notes=result.notes)
    with start_run(run, trainer, result, options, startup, callbacks) as trainer:
        try:
            record = run_ranks(run, trainer, backend, options, folder if options.keep_model else None)
        except RunError as error:
            if is_interruption(error) and not options.node_role.owns_run:
                raise KeyboardInterrupt("Interrupted. This node has left the job.") from None
            if is_interruption(error):
                raise KeyboardInterrupt(describe_interruption(options.out)) from None
            raise
    rank = current_launch(run.engine).rank
    is_partial = False
    if trainer.disks.are_separate and options.keep_model and folder is not None:
        is_partial = _collect_stages(current_launch(run.engine), trainer, folder)
    if rank != 0:
        if startup.disks.is_leader(rank) and options.keep_model and options.out is not None and not is_partial:
            convert_weights(trainer, options.out / WEIGHTS_DIR, options.out / MODEL_DIR)
        return result, {}

    notes = [
        *callbacks.notes,
        *record.notes,
        *data_notes(record),
        *_pace_notes(record, run),
    ]
    result, logs = evaluate_record(result.replace(notes=(*result.notes, *notes)), record, run, options)
    result = result.replace(notes=(*result.notes, *hint_notes(run, options, result)))
    if options.keep_model and folder is not None and not result.error and options.node_role.owns_run:
        result = keep_model(result, trainer, options, folder)
    return result, logs


def _hands_over_model(run: BaseRun, trainer: Trainer) -> bool:
    """Return whether a worker in this process can train the model that the checks have loaded."""
    launch = current_launch(run.engine)
    if trainer.strategy.splits_model:
        return False
    if launch.size > 1:  # a user's model function may depend on the rank's process group or GPU
        return is_builtin(trainer.task) and launch.rank in (trainer.active_ranks or range(run.workers))
    return trainer.num_active_workers(run.workers) == 1 and not trainer.services(1)


def _collect_stages(launch: LaunchedJob, trainer: Trainer, folder: Path) -> bool:
    """If the nodes have saved different layers, bring the final and the best weights to rank 0, and return True."""
    weights = folder / WEIGHTS_DIR
    if not launch.on_rank_zero(lambda: has_partial_weights(weights)):
        return False
    is_leader = trainer.disks.is_leader(launch.rank)
    has_trained = is_leader and (weights / ".metadata").exists()  # unlike a standby node
    collect_weights(launch, weights if has_trained else None, weights)
    config = trainer.checkpoints
    if config is not None and config.retention.best_metric is not None:
        share_best_checkpoint(launch, trainer.disks, folder, config.retention)
        best = launch.on_rank_zero(lambda: config.retention.find_best(config.folder))
        if best is not None and best.is_partial:
            own = checkpoint_path(config.folder, best.step)
            collect_weights(launch, own if is_leader and own.exists() else None, folder / BEST_WEIGHTS_DIR)
    if is_leader and launch.rank != 0:  # it may have had rank 0 before a resume, and those models are out of date
        remove_outputs(folder, [MODEL_DIR, BEST_MODEL_DIR, BEST_WEIGHTS_DIR])
    return True


@contextmanager
def start_run(
    run: BaseRun,
    trainer: Trainer,
    result: RunResult,
    options: RunOptions,
    startup: Startup,
    callbacks: RunCallbacks,
) -> Iterator[Trainer]:
    """Begin the run's output, and yield `trainer` with its callbacks and progress display.

    `result` is the `initial_result`. Raises `ConfigurationError` if launched processes have prepared different runs.
    """
    launch = current_launch(run.engine)
    check_same(
        launch,
        {
            "strategy with its automatic options": str(trainer.strategy),
            "speeds": trainer.worker_speeds,
            "workers that train": trainer.active_ranks,
        },
    )
    if _workers_import_user_code(run, trainer):
        recipe = describe_for_workers(trainer.task, seed=trainer.seed, steps=trainer.steps)
        trainer = replace(trainer, worker_recipe=recipe)
    if startup.disks.is_leader(launch.rank):
        begin_output(options, startup)  # only now, so that an invalid request changes nothing
    preview = None if run.task is None else run.task.sample_preview
    notes = result.notes if preview is None else (preview, *result.notes)
    with (
        open_progress_display(options.progress if launch.rank == 0 else False, notes) as display,
        callbacks.attach(trainer, result, display) as observed,
    ):
        if display is not None and result.choice:
            display.console.print(f"{format_choice(result.choice)}\n", markup=False, soft_wrap=True)
        yield observed


def _workers_import_user_code(run: BaseRun, trainer: Trainer) -> bool:
    """Return whether new processes rebuild the task from the user's modules, and so might get another one."""
    if run.engine == "simulated" or current_launch(run.engine).is_launched or is_builtin(trainer.task):
        return False
    return trainer.num_active_workers(run.workers) + len(trainer.services(run.workers)) > 1


def is_interruption(error: RunError) -> bool:
    """Return whether `run_ranks` has raised `error` because the run was told to end, as by Ctrl-C."""
    return isinstance(error.record, RunRecord) and error.record.interrupted == str(error)


def evaluate_record(
    result: RunResult, record: RunRecord, run: BaseRun, options: RunOptions
) -> tuple[RunResult, dict[str, bytes]]:
    """Return `result` with what the ranks have measured, and the contents of the run's log files."""
    traced = traced_part(record)
    breakdown = compute_run_time_breakdown(traced)
    result = with_measurements(result, traced, breakdown)
    if run.strategy.requirements.dynamic_batch_size:
        samples = mean_step_samples(traced, breakdown, result.setup.warmup_steps, result.setup.steps_per_period)
        result = result.with_timing(measured_samples=samples)
    if traced is not record:
        result = with_untraced_steps(result, record)
    for worker_result in record.results:
        if isinstance(worker_result, WorkerResult):  # the first surviving worker evaluates
            result = with_worker_result(result, worker_result)
            break
    replica_metrics = {}
    client_metrics = {}
    own_model_metrics = {}
    for worker_result in record.results:
        if isinstance(worker_result, WorkerResult):
            replica_metrics.update(worker_result.replica_metrics)
            client_metrics.update(worker_result.client_metrics)
            own_model_metrics.update(worker_result.own_model_metrics)
    result = result.with_quality(
        replica_metrics=dict(sorted(replica_metrics.items())),
        client_metrics=client_metrics,
        client_replica_metrics=dict(sorted(own_model_metrics.items())),
    )
    result = result.with_warnings(_training_warnings(record))
    result = _with_budget_note(result, record)
    result = with_evaluation_times(result, record)
    return result, log_files(traced, breakdown) if options.out else {}


def initial_result(
    setup: RunSetup, run: BaseRun, options: RunOptions, startup: Startup, prepared: PreparedRun
) -> RunResult:
    """Return the result as it stands before the first step, with the history up to the checkpoint of a resumed run."""
    result = RunResult(setup=setup, notes=(*startup.notes, *prepared.notes), versions=software_versions())
    if prepared.choice:
        strategy = prepared.trainer.strategy
        result = result.replace(chosen=str(strategy), choice=prepared.choice, forecast=prepared.forecast)
        result = result.with_setup(effect=strategy.effect, steps_per_period=strategy.steps_per_period)
    result = result.with_warnings(startup.warnings)
    if (
        startup.checkpoint is None
        or options.out is None
        or not startup.disks.is_leader(current_launch(run.engine).rank)
    ):
        return result
    history, history_notes = recover_history(options.out, startup.checkpoint)
    if options.node_role.is_elastic:  # the logs have this node's losses, and the job's are in the checkpoint
        history_notes = []
    result = result.replace(
        steps=startup.checkpoint.step, resumed_from=startup.checkpoint.step, notes=(*result.notes, *history_notes)
    )
    return result.with_quality(
        losses=history.losses, evaluations=history.evaluations, strategy_metrics=history.strategy_metrics
    )


def begin_output(options: RunOptions, startup: Startup) -> None:
    """Save the run's config file, and with `overwrite` delete the earlier checkpoints and result.

    An earlier model stays until the new one is complete.
    """
    if options.out is not None and options.overwrite:
        remove_outputs(options.out, [*_HISTORY_NAMES, TENSORBOARD_DIR])
    if options.out is not None and startup.config_file is not None:
        write_files_atomically({options.out / CONFIG_FILE: startup.config_file.encode(errors="replace")})
    note_output_begun()


def run_ranks(
    run: BaseRun, trainer: Trainer, backend: Backend, options: RunOptions, weights_parent: Path | None
) -> RunRecord:
    """Run `trainer` on all ranks. Raises `RunError`, with the record so far, unless it ran to its end."""
    launch = current_launch(run.engine)
    with launch.together(), ExitStack() as stack:
        if weights_parent is not None:
            staging = atomic_output_folder(weights_parent / WEIGHTS_DIR, shared=True)
            name = _on_leader(launch, trainer.disks, lambda: stack.enter_context(staging).name)
            trainer = replace(
                trainer,
                weights_folder=(weights_parent / WEIGHTS_DIR).absolute().with_name(name),
                target_weights_folder=weights_parent.absolute() / TARGET_WEIGHTS_DIR,
            )
        try:
            # Inside the block, so that unfinished weights never replace earlier ones.
            record = _run_to_end(launch, trainer, backend)
            _copy_models_to_standby_nodes(launch, trainer, options)
        except BaseException:
            weights = trainer.weights_folder
            is_complete = weights and (weights / ".metadata").exists() and not has_partial_weights(weights)
            if trainer.disks.is_leader(launch.rank) and options.out and is_complete:
                # The workers have written all weights, so only the final evaluation has failed.
                stack.close()
                convert_weights(trainer, options.out / WEIGHTS_DIR, options.out / MODEL_DIR)
                logger.warning("Training had finished, and the model is saved in %s", options.out / MODEL_DIR)
            raise
    return record


def _run_to_end(launch: LaunchedJob, trainer: Trainer, backend: Backend) -> RunRecord:
    with relay_from_first_worker(launch, trainer) as connected:
        record = backend.run_ranks(replace(connected, disks=trainer.disks.select(trainer.active_ranks)))
    with launch.together():
        if launch.rank == 0 or record.interrupted:
            check_finished(record, trainer.node_role)
    return record


def _copy_models_to_standby_nodes(launch: LaunchedJob, trainer: Trainer, options: RunOptions) -> None:
    if trainer.active_ranks is None or not trainer.disks.are_separate or trainer.weights_folder is None:
        return
    if any(launch.all_gather(has_partial_weights(trainer.weights_folder))):  # see `_collect_stages`
        if trainer.disks.is_leader(launch.rank):
            mark_weights_partial(trainer.weights_folder)
        return
    copy_to_standby_disks(launch, trainer.disks, trainer.active_ranks, trainer.weights_folder)
    if trainer.checkpoints is not None and options.out is not None and options.keep_best is not None:
        share_best_checkpoint(launch, trainer.disks, options.out, trainer.checkpoints.retention)


def _training_warnings(record: RunRecord) -> list[str]:
    """Return the warnings of all workers, which may hold different parts of the model."""
    warnings = empty_step_warnings(record.logs)
    for worker in record.results:
        if isinstance(worker, WorkerResult):
            warnings += worker.warnings
            warnings += [note for note in worker.data_notes if note == CHANGED_DATA_NOTE]
    return warnings


def data_notes(record: RunRecord) -> list[str]:
    """Return the warnings of all workers about their data, each one once."""
    notes: list[str] = []
    epochs: list[int] = []
    for worker in record.results:
        if isinstance(worker, WorkerResult):
            notes += worker.data_notes
            epochs += worker.stream_epochs
    notes = [note for note in notes if note != CHANGED_DATA_NOTE]  # it is one of the `_training_warnings`
    return [*dict.fromkeys(notes), *uneven_epochs_notes(epochs)]


def _with_budget_note(result: RunResult, record: RunRecord) -> RunResult:
    """Say so if the workers of an asynchronous strategy have taken very different shares of the batches."""
    workers = [worker for worker in record.results if isinstance(worker, WorkerResult)]
    counts = [worker.budget_batches for worker in workers if worker.budget_batches is not None]
    if not counts or max(counts) <= _UNEVEN_SHARES * (min(counts) + 1):
        return result
    note = f"the fastest worker trained on {max(counts)} batches, and the slowest on {min(counts)}"
    if any(worker.has_own_data for worker in workers) and result.quality.losses:
        return result.with_warnings([f"{note}; each has its own data, so the data of faster workers counts more"])
    return result.replace(notes=(*result.notes, note))


def _pace_notes(record: RunRecord, run: BaseRun) -> list[str]:
    """Return a note on the steps that the workers had time for, if periods end by time."""
    if not (run.strategy.can_skip_steps and run.strategy.requirements.dynamic_batch_size):
        return []
    losses = [worker.losses for worker in record.results if isinstance(worker, WorkerResult)]
    taken = [len(each) - each.count(None) for each in losses]
    steps = max(map(len, losses))
    if min(taken) == steps:
        return ["no worker here has skipped a step; with a longer period, fast ones would take more in period_seconds"]
    counts = f"{min(taken)} to {max(taken)}" if min(taken) < max(taken) else str(taken[0])
    return [f"in period_seconds, each worker here has taken {counts} of the {steps} steps"]


def with_worker_result(result: RunResult, worker: WorkerResult) -> RunResult:
    """Add the evaluations and the time to target that the evaluating worker returned."""
    evaluations = result.quality.evaluations | {step + 1: metrics for step, metrics in worker.evaluations}
    result = result.with_quality(metrics=worker.metrics, evaluations=evaluations)
    result = result.replace(notes=(*result.notes, *worker.notes))
    result = result.with_warnings(worker.warnings)
    result = result.replace(changes=tuple(worker.changes))
    for change in worker.changes:
        result = result.replace(chosen=change.strategy)
        if change.effect != "exact":
            result = result.with_setup(effect=change.effect)
    if worker.job_losses:
        first = min(worker.job_losses)  # the job may continue a run that was not elastic
        earlier = {step: loss for step, loss in result.quality.losses.items() if step < first}
        result = result.with_quality(losses=earlier | worker.job_losses)
    if worker.job_events:
        events = [{"step": event.step, "kind": event.kind, "name": event.name} for event in worker.job_events]
        result = result.with_nodes(job_events=events).replace(steps=worker.job_steps)
    if worker.has_left_early:
        result = result.with_warnings([LEFT_EARLY_WARNING])
    reached = worker.reached
    if reached is None:
        return result
    # The workers stop at least one step after the target, so the final model may miss it again.
    result = result.with_quality(metrics=evaluations[reached.evaluated_step + 1], steps_to_target=reached.steps)
    return result.with_timing(time_to_target=reached.time)


def keep_model(result: RunResult, trainer: Trainer, options: RunOptions, folder: Path) -> RunResult:
    """Convert the final and the best weights in `folder` to plain models, and warn if they have not learned."""
    target = None if options.out is None else folder / MODEL_DIR
    warnings = convert_weights(trainer, folder / WEIGHTS_DIR, target, result)
    return _keep_best_model(result.with_warnings(warnings), trainer, options, folder)


def with_models(result: RunResult, task: Task, options: RunOptions, folder: Path | None) -> RunResult:
    """Attach the final and the best model in `folder`."""
    if folder is None or not options.keep_model:
        return result
    if has_partial_weights(folder / WEIGHTS_DIR):
        return result.with_model(ModelOnFirstNode()).with_best_model(ModelOnFirstNode())
    if result.quality.best_step is not None:
        best = checkpoint_path(folder / CHECKPOINT_DIR, result.quality.best_step)
        if exists(folder / BEST_WEIGHTS_DIR) and read_checkpoint_metadata(best).is_partial:
            best = folder / BEST_WEIGHTS_DIR
        result = result.with_best_model(SavedModel(task, options.seed, best, in_memory=False))
    return result.with_model(SavedModel(task, options.seed, folder / WEIGHTS_DIR, in_memory=options.out is None))


def convert_weights(trainer: Trainer, source: Path, target: Path | None, result: RunResult | None = None) -> list[str]:
    """Save the sharded weights in `source` as a plain model in `target`, if any.

    Given the `result` of the run that ended with them, return warnings about what it has learned.
    """
    task = trainer.task
    if trainer.strategy.splits_model and should_load_lazily(task):
        return _convert_weights_lazily(trainer, source, target, result)
    with report_invalid_state(source):
        weights = read_final_weights(source)
        rebuilt = omitted_checksums(weights)
        if rebuilt and (adapters := _adapters_without_base(task, weights)) is not None:
            if target is not None:
                export_model(task, adapters, target, rebuilt=rebuilt)
            return _learning_warnings(trainer, build_meta_model(task), [], weights, result)
        model = task.build_model(trainer.seed)
        warnings = _learning_warnings(trainer, model, find_shared_memory(model), weights, result)
        if target is None:
            return warnings
        load_final_weights(model, weights)
    del weights  # saving may need as much memory again
    export_model(task, model, target, rebuilt=rebuilt)
    return warnings


def _adapters_without_base(task: Task, weights: Mapping[str, Any]) -> nn.Module | None:
    """Return a large built-in PEFT model with only the saved `weights`, so that its base is not loaded again."""
    if not is_builtin(task):
        return None
    model = build_meta_model(task)
    if not hasattr(model, "peft_config") or not is_too_large_for_dry_run(model):
        return None
    saved = {name: value for name, value in weights.items() if isinstance(value, torch.Tensor)}
    if saved.keys() != {name for name, parameter in model.named_parameters() if parameter.requires_grad}:
        return None
    model.load_state_dict(saved, strict=False, assign=True)
    return model


def _convert_weights_lazily(trainer: Trainer, source: Path, target: Path | None, result: RunResult | None) -> list[str]:
    """`convert_weights` of a model that may not fit in this node's memory."""
    gc.collect()  # under a launcher, reference cycles may still hold this process's part of the model
    release_freed_memory()
    weights = read_final_weights(source, mapped=True)
    deferred = DeferredInitModel(lambda: trainer.task.build_model(trainer.seed))
    with lazily_loaded_parameters(deferred.model, deferred.loaders, torch.device("cpu")):
        warnings = _learning_warnings(trainer, deferred.model, deferred.shared_memory, weights, result)
    if target is not None:
        model = assign_mapped_weights(deferred, weights, source)
        export_model(trainer.task, model, target, rebuilt=omitted_checksums(weights), lazy=True)
    return warnings


def _learning_warnings(
    trainer: Trainer,
    untrained: nn.Module,
    shared_memory: list[tuple[str, str]],
    weights: Mapping[str, Any],
    result: RunResult | None,
) -> list[str]:
    if result is None:
        return []
    warnings = loss_warnings(result.quality.losses, result.quality.evaluation_loss)
    try:
        if not trainer.strategy.freezes_weights:
            warnings += unchanged_weight_warnings(trainer.task, untrained, weights)
        if not warnings:
            warnings += no_improvement_warnings(trainer.task, untrained, weights, result.quality.losses)
        warnings += untied_weight_warnings(shared_memory, weights)
    except Exception as error:  # the model has yet to be saved
        warnings.append(f"whether the model has learned was not checked: {type(error).__name__}: {error}")
    return warnings


def _keep_best_model(result: RunResult, trainer: Trainer, options: RunOptions, folder: Path) -> RunResult:
    """Convert the best checkpoint to a plain model, and name it in the result."""
    config = trainer.checkpoints
    if config is None or options.keep_best is None:
        return result
    best = config.retention.find_best(config.folder)
    if best is None:
        return result.replace(
            notes=(*result.notes, f"no evaluation gave a finite {options.keep_best}, so none is best")
        )
    convert_weights(trainer, folder / BEST_WEIGHTS_DIR if best.is_partial else best.path, folder / BEST_MODEL_DIR)
    result = result.with_quality(
        best_step=best.step,
        best_metric=options.keep_best,
        evaluations=result.quality.evaluations | {best.step: result.quality.evaluations.get(best.step, best.metrics)},
    )
    return result.replace(notes=(*result.notes, *_better_model_notes(result, trainer, options.keep_best, best.metrics)))


def _better_model_notes(result: RunResult, trainer: Trainer, metric: str, best: dict[str, float]) -> list[str]:
    """Return a note if an evaluation beat the best checkpoint, such as one from before `keep_best` chose `metric`."""
    models = {
        f"that of step {step}, which was not kept,": values for step, values in result.quality.evaluations.items()
    }
    models["the final model"] = result.quality.metrics  # diverging replicas are averaged after the last checkpoint
    best_value = best[metric]
    notes = []
    for model, values in models.items():
        value = values.get(metric)
        if value is None or not math.isfinite(value) or math.isclose(value, best_value, rel_tol=1e-4):
            continue
        if trainer.task.meets_target(metric, value, best_value):
            best_value = value
            notes = [f"{BEST_MODEL_DIR} is only the best of the checkpoints: {model} has {metric} {value:.4g}"]
    return notes


def save_result(result: RunResult, options: RunOptions, logs: Mapping[str, bytes]) -> RunResult:
    """Write the result into the run's folder, if it has one. Raises `OutputError` if that fails."""
    if options.out is None:
        return result
    remove_outputs(options.out, [REPORT_FILE])  # it shows the earlier result
    return result.write(options.out, logs)
