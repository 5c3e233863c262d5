"""Implements `geartrain.train`, which trains a task with one strategy and returns the model."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import torch

from geartrain.attach.pool_script import (
    begin_training,
    count_training,
    end_helper_script,
    has_open_job,
    is_started_by_join,
)
from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.final_model import MODEL_DIR, WEIGHTS_DIR
from geartrain.common.errors import ConfigurationError
from geartrain.common.garbage_collection import collect_only_new_garbage
from geartrain.common.options import Option
from geartrain.common.output_files import check_not_user_files, output_folder
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.compilation import check_can_compile
from geartrain.core.results.run_result import RunResult
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task, num_clients
from geartrain.core.task.dry_run import check_has_metric, is_builtin, validate_task
from geartrain.core.task.initial_model import initial_model, keep_initial_model, stop_keeping_initial_model
from geartrain.core.task.large_model import has_room_for_models
from geartrain.core.task.model_cache import cache_models
from geartrain.core.trace.run_files import RUN_FILE
from geartrain.elastic.join import JOIN_VARIABLE, is_main_by_default
from geartrain.pool.environment import replace_auto
from geartrain.runtime.launch.launch import LaunchedJob, current_launch, join_launch
from geartrain.runtime.launch.module_settings import remember_module_settings
from geartrain.trainer.callbacks import EarlyStopping
from geartrain.trainer.loop.rounds import free_download_warnings, short_round_warnings
from geartrain.trainer.run import helper_node
from geartrain.trainer.run.arguments import (
    StrategyLike,
    check_positive_number,
    resolve_strategy,
    resolve_strategy_or_default,
    resolve_task,
    resolve_worker_count,
)
from geartrain.trainer.run.backend import Backend, select_backend
from geartrain.trainer.run.callbacks import callbacks_of_rank_zero
from geartrain.trainer.run.config import TrainConfig, takes_fields_of
from geartrain.trainer.run.config_file import CONFIG_FILE, format_config, read_saved_config
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.epochs import steps_of_epochs
from geartrain.trainer.run.execute import LEFT_EARLY_WARNING, OUTPUT_NAMES, execute
from geartrain.trainer.run.extensions import preflight_check
from geartrain.trainer.run.fixed_job import use_pool_as_launcher
from geartrain.trainer.run.initial_weights import with_weights_of_first_node
from geartrain.trainer.run.node_disks import find_storage, share_best_checkpoint, share_newest_checkpoint
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.preparation import checkpoint_retention, sharing_of_run
from geartrain.trainer.run.rank_agreement import agree_on_runs
from geartrain.trainer.run.resume import CHECKPOINT_DIR, with_resume_point
from geartrain.trainer.run.run import BaseRun, RunT, unchecked_copy
from geartrain.trainer.run.startup import Startup


@takes_fields_of(TrainConfig)
def train(config: TrainConfig) -> RunResult:
    """Train a task with one strategy and return the trained model.

    Under torchrun, srun, mpirun or Ray Train, call this in every process. Each one trains as one rank, with servers
    last, and receives the result. They must give the same task and options, except that streams may be shards.

    Args:
        task: A `Task`, the name of a built-in task, or "FILE.py:NAME".

    Raises:
        ConfigurationError: If an argument is invalid, or if `out` holds a run that would be lost.
        RunError: If a rank fails or hangs, or if the loss diverges. The checkpoints are kept.
        PreemptedError: After SIGTERM or SIGUSR1. Call again with `resume=True`.
        KeyboardInterrupt: After Ctrl-C, once the checkpoint is saved. A second Ctrl-C does not wait for it.

    Example:
        >>> result = train("digits", workers=2, steps=5, engine="simulated", cluster="ethernet-10g")
        >>> result.model.head
        Linear(in_features=64, out_features=10, bias=True)
    """
    if config.join is None and config.engine == "real" and has_open_job():
        config = replace(config, join=os.environ[JOIN_VARIABLE], strategy=replace_auto(config.strategy))
    if config.join is not None and config.main is None:
        config = replace(config, main=is_main_by_default())
    if config.join is not None and not config.main and config.steps is None and config.epochs is None:
        config = replace(config, steps=1)  # until the main node tells the length
    options = RunOptions.for_training(config)
    use_pool_as_launcher()
    with join_launch(config.timeout, config.engine) as launch, ExitStack() as stack:
        if config.engine != "simulated" and not launch.is_launched:
            stack.enter_context(remember_module_settings())
        options = replace(options, callbacks=callbacks_of_rank_zero(launch, options.callbacks))
        begin_training(is_first_process=launch.rank == 0)
        if options.node_role.owns_run:
            result = _train(launch, config, options)
        else:
            result = _help_main_node(launch, config, options)
        is_first_process = launch.rank == 0
    if is_started_by_join() and config.join is not None:
        is_finished = LEFT_EARLY_WARNING not in result.warnings
        end_helper_script(None, is_finished=is_finished, is_first_process=is_first_process)
    if config.join is not None:
        count_training(is_first_process=is_first_process)
    return result


def _train(launch: LaunchedJob, config: TrainConfig, options: RunOptions) -> RunResult:
    run, backend_type = _create_run(config)
    keeping = keep_initial_model(options.seed) if _holds_whole_model(run, options) else nullcontext()
    with collect_only_new_garbage(), keeping, open_training(run, options, config) as (run, options, startup):
        num_idle = launch.size - run.workers - len(run.strategy.roles(run.workers).services)
        if num_idle > 0:
            startup = startup.with_notes(f"{num_idle} of the {launch.size} launched processes had no work")
        return execute(run, options, startup, backend_type)


def _holds_whole_model(run: BaseRun, options: RunOptions) -> bool:
    """Return whether each worker will load the whole model, so that this process has room for it too."""
    if run.engine != "real" or run.strategy.splits_model:
        return False
    if run.strategy.name != "auto" or run.workers == 1 or options.node_role.is_elastic:
        return True
    task = run.training_task()  # `auto` may split its model, unless that is quantized
    return task.quantized or (is_builtin(task) and has_room_for_models(task, 2 * run.workers))


def _help_main_node(launch: LaunchedJob, config: TrainConfig, options: RunOptions) -> RunResult:
    """Train as a node that follows the main node of an elastic job."""
    run, _ = _create_run(config)
    options.check_join(run)  # before this node waits
    launch.on_rank_zero(lambda: helper_node.check_can_save_model(options))
    task = run.training_task()
    with keep_initial_model(options.seed) if _holds_whole_model(run, options) else nullcontext():
        # The main node is loading its own model meanwhile. Unless the job has another seed, the worker takes this over.
        if run.workers == 1 and _holds_whole_model(run, options) and is_builtin(task) and has_room_for_models(task, 2):
            initial_model(task, options.seed)
        job = helper_node.wait_for_job(launch, options)
        config = helper_node.config_for_job(config, run, job)
        job_options = helper_node.options_for_job(options, config, job)
        if job_options.seed != options.seed:
            stop_keeping_initial_model()
        result = _train(launch, config, job_options)
    folder = options.out
    if folder is None or LEFT_EARLY_WARNING in result.warnings:
        return result
    if is_started_by_join():  # it may not have received the final model
        return result
    note = launch.on_rank_zero(lambda: helper_node.save_final_model(result, task, folder))
    return result.replace(notes=(*result.notes, note))


def _create_run(config: TrainConfig) -> tuple[BaseRun, type[Backend]]:
    """Return the run that `config` describes, and the backend that can train it."""
    workers = config.workers
    if workers is None:
        workers = default_num_workers(config.engine, config.device, config.strategy)
    workers = resolve_worker_count(workers)
    task = resolve_task(config.task)
    strategy = config.strategy
    if strategy is None and config.join is not None:  # even one worker has peers
        strategy = "ddp"
    strategy = resolve_strategy_or_default(strategy, task, workers)
    backend_type = select_backend(config, strategy)
    return backend_type.create_run(config, task, strategy, workers), backend_type


def default_num_workers(engine: str, device: str | None = None, strategy: StrategyLike | None = None) -> int:
    """Return the launched processes less the strategy's servers, else the number of GPUs in a real run, else 1."""
    launch = current_launch(engine)
    if launch.is_launched:
        workers = launch.size
        if strategy is not None:
            roles = resolve_strategy(strategy).roles
            while workers > 1 and workers + len(roles(workers).services) > launch.size:
                workers -= 1
        return workers
    return max(torch.cuda.device_count(), 1) if engine == "real" and device != "cpu" else 1


@contextmanager
def open_training(run: RunT, options: RunOptions, config: TrainConfig) -> Iterator[tuple[RunT, RunOptions, Startup]]:
    """Check a training and lock its folder. Yield the arguments of `execute`, completed from the last checkpoint."""
    launch = current_launch(run.engine)
    given_task = run.training_task()
    if given_task.is_timing_only:
        raise ConfigurationError(f"{given_task.name} is a workload, which has no weights or data; give a task")
    with cache_models():
        run = unchecked_copy(run, task=with_weights_of_first_node(launch, given_task, options.seed))
        (run,) = agree_on_runs([run], options)
    task = run.training_task()
    options.check(run)
    startup = Startup()
    if run.engine == "real":
        device = select_device(options.device, run.workers)  # fails before the folder is touched
        if options.compile:
            check_can_compile(device)

    disks = SHARED_DISK
    remote_ranks: tuple[int, ...] = ()
    if options.out is not None or options.keep_model:
        disks, remote_ranks = find_storage(launch, options.out, run.workers)

    with ExitStack() as stack:
        if remote_ranks and options.out is not None:
            from geartrain.runtime.launch.remote_folder import share_folder  # slow to import

            options = replace(options, out=stack.enter_context(share_folder(launch, options.out, remote_ranks)))
        if disks.is_leader(launch.rank):
            stack.enter_context(
                output_folder(options.out, OUTPUT_NAMES, resume=options.resume, overwrite=options.overwrite)
            )
        if disks.is_leader(launch.rank) and options.out is not None:
            # Not among the results: a run that failed before its first checkpoint can simply be started again.
            check_not_user_files(options.out, [CONFIG_FILE])
        if options.resume:
            startup = _resume_or_start(launch, disks, options)
        if startup.checkpoint and config.batch is None:
            run = replace(run, batch=startup.checkpoint.run.get("batch", run.batch))
        if startup.checkpoint and options.lr_scale is None:
            options = _with_saved_lr_scale(launch, disks, options)
            if options.lr_scale is not None:
                config = replace(config, lr_scale=options.lr_scale)
                startup = startup.with_notes(f"as before, the learning rates are scaled by {options.lr_scale:g}")
        if startup.checkpoint and options.keep_best is None:
            options = _with_saved_keep_best(launch, disks, options)
            if options.keep_best is not None:
                config = replace(config, keep_best=options.keep_best, evaluate_every=options.evaluate_every)
                startup = startup.with_notes(
                    f"as before, the model with the best {options.keep_best} is kept, "
                    f"evaluating every {options.evaluate_every} step(s)"
                )
        if startup.checkpoint and options.out is not None and options.keep_best is not None and disks.are_separate:
            share_best_checkpoint(launch, disks, options.out, checkpoint_retention(run, options))
        with report_user_errors():
            warnings = validate_task(
                task,
                _batch_to_validate(run, options),
                options.seed,
                splits_batch=run.workers > 1 or options.join is not None,
                has_microbatches=run.strategy.may_use_microbatches(run.workers) or options.micro_batch is not None,
            )
            strategy_notes = run.strategy.warnings_for_task(task)
            if options.keep_best is not None:
                check_has_metric(task, Option("keep_best", options.keep_best), options.keep_best, options.seed)
            for callback in options.callbacks:
                if isinstance(callback, EarlyStopping) and callback.metric != "loss":
                    check_has_metric(task, f"EarlyStopping({callback.metric!r})", callback.metric, options.seed)
            if options.epochs is not None:
                steps, epoch_notes = steps_of_epochs(options, run)
                options = replace(options, steps=steps)
                startup = startup.with_notes(*epoch_notes)
            warnings = (*warnings, *task.warnings_for_steps(options.steps))
            warnings = (*warnings, *short_round_warnings(run.strategy, options.steps))
            warnings = (*warnings, *free_download_warnings(run.strategy, num_clients(task), run.workers))
        startup = replace(startup, warnings=warnings, config_file=format_config(config, run))
        if _needs_preflight_check(task, run.strategy):
            sharing_of_run(run, options, run.strategy)  # or the check's process would test the loss too
            checked = launch.on_rank_zero(lambda: _with_preflight_findings(given_task, run, options, startup))
            startup = replace(checked, checkpoint=startup.checkpoint)  # each node has its own checkpoint
        yield run, options, replace(startup, disks=disks, remote_ranks=remote_ranks).with_notes(*strategy_notes)


def _batch_to_validate(run: BaseRun, options: RunOptions) -> int:
    """Return the global batch size, or the size of a node's local dataset if that is smaller."""
    task = run.training_task()
    if options.join is not None and task.local_data:
        return min(run.batch, task.num_train_samples() or run.batch)
    return run.batch


def _needs_preflight_check(task: Task, strategy: Strategy) -> bool:
    """Return whether the strategy splits the user's model or optimizer, which their code may not expect."""
    if is_builtin(task):
        return False
    return strategy.splits_model or strategy.optimizer_split_granularity is not None


def _with_preflight_findings(task: Task, run: BaseRun, options: RunOptions, startup: Startup) -> Startup:
    """Run the preflight check on `task` as the user gave it, before any stream was declared a shard."""
    findings = preflight_check(unchecked_copy(run, task=task), options, is_resumed=startup.checkpoint is not None)
    for finding in findings:
        if finding.is_warning:
            startup = replace(startup, warnings=(*startup.warnings, finding.message))
        else:
            startup = startup.with_notes(finding.message)
    return startup


def _with_saved_lr_scale(launch: LaunchedJob, disks: Disks, options: RunOptions) -> RunOptions:
    """Return the options with the `lr_scale` of the resumed run, if it had one."""
    assert options.out is not None, "resuming needs a folder"
    own = read_saved_config(options.out) if disks.is_leader(launch.rank) else {}
    for saved in launch.all_gather(own.get("lr_scale")):
        if saved is not None:
            check_positive_number("lr_scale", saved)
            return replace(options, lr_scale=float(saved))
    return options


def _with_saved_keep_best(launch: LaunchedJob, disks: Disks, options: RunOptions) -> RunOptions:
    """Return the options with the `keep_best` of the resumed run, whose best model would otherwise be deleted."""
    assert options.out is not None, "resuming needs a folder"
    own = read_saved_config(options.out) if disks.is_leader(launch.rank) else {}
    settings = {name: own[name] for name in ("keep_best", "evaluate_every") if name in own}
    saved = next((each for each in launch.all_gather(settings) if "keep_best" in each), {})
    if "keep_best" not in saved or not options.checkpoint_every:
        return options
    evaluate_every = options.evaluate_every or saved.get("evaluate_every", 0)
    return replace(options, keep_best=saved["keep_best"], evaluate_every=evaluate_every)


def _resume_or_start(launch: LaunchedJob, disks: Disks, options: RunOptions) -> Startup:
    """Find the checkpoint to resume from, if there is one.

    Raises:
        ConfigurationError: If there is none, and starting from the first step would replace earlier work.
    """
    folder = options.out
    assert folder is not None, "resuming needs a folder"
    if disks.are_separate:
        own = with_resume_point(Startup(), folder) if disks.is_leader(launch.rank) else Startup()
        startup = share_newest_checkpoint(launch, disks, folder, own)
    else:
        startup = launch.on_rank_zero(lambda: with_resume_point(Startup(), folder))
    if startup.checkpoint:
        return startup
    with launch.together():
        if disks.is_leader(launch.rank):
            _check_nothing_is_lost(folder, startup)
    return Startup(notes=(f"{str(folder)!r} has no checkpoint to resume; starting at step 1",))


def _check_nothing_is_lost(folder: Path, startup: Startup) -> None:
    has_results = any((folder / name).exists() for name in (MODEL_DIR, WEIGHTS_DIR, RUN_FILE))
    if has_results or list_checkpoints(folder / CHECKPOINT_DIR):
        reason = startup.notes[0] if startup.notes else f"{str(folder)!r} has results, but no checkpoint"
        raise ConfigurationError(
            "cannot resume: {}\n  start again with {}, or in another folder", reason, Option("overwrite", True)
        )
