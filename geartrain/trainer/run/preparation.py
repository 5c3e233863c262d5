"""Turns a run and its options into a validated `Trainer`, and describes them for the result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, is_dataclass, replace

from geartrain.checkpoint.files import CheckpointMetadata
from geartrain.checkpoint.frozen import check_same_base, find_rebuilt_parameters, omitted_checksums
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.checkpoint.retention import Retention
from geartrain.checkpoint.serialization import read_state
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError, NeedsFixedJobError
from geartrain.common.metric_names import is_lower_better
from geartrain.common.options import Option
from geartrain.common.sharing import Sharing
from geartrain.core.gradients.sparse_gradients import reject_sparse_gradients
from geartrain.core.node_role import NodeRole
from geartrain.core.recipe.description import describe_task
from geartrain.core.results.forecast import Forecast
from geartrain.core.results.run_result import RunCommand, RunSetup
from geartrain.core.strategy import Strategy, check_batch_size
from geartrain.core.task.definition import Task, data_sources, has_clients, plateau_mode
from geartrain.core.task.large_model import initial_state_dict, should_load_lazily
from geartrain.core.task.model_cache import cache_models, cached_meta_model
from geartrain.core.task.sharing import BY_SAMPLES
from geartrain.core.trace.run_files import to_jsonable
from geartrain.core.trace.step_times import WARMUP_STEPS
from geartrain.pool.environment import is_started_by_pool
from geartrain.runtime.launch.launch import current_launch
from geartrain.runtime.launch.watchdog.deadline import parse_timeout
from geartrain.strategies.model_parallel.pipeline import Pipeline
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.fixed_sharing import find_sharing
from geartrain.trainer.loop.node_share import first_finding
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run.arguments import format_task
from geartrain.trainer.run.backend import Backend
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.memory_check import check_host_memory, check_replica_fits_gpu
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.resume import CHECKPOINT_DIR
from geartrain.trainer.run.run import BaseRun, unchecked_copy
from geartrain.trainer.run.startup import Startup


@dataclass(frozen=True)
class PreparedRun:
    """A run that is ready to start.

    Attributes:
        trainer: What every rank runs. Its strategy has all automatic options resolved.
        notes: What the user should know about the choices made.
        choice, forecast: See `Resolution`.
    """

    trainer: Trainer
    notes: tuple[str, ...]
    choice: dict[str, str]
    forecast: Forecast | None


def prepare_training(run: BaseRun, options: RunOptions, startup: Startup, backend: Backend) -> PreparedRun:
    """`prepare` a run whose model is wanted."""
    checkpoints = checkpoint_config(run, options, startup)
    with cache_models():
        prepared = prepare(run, options, startup, backend, checkpoints)
    # The training losses of diverging replicas say little about the model that merges them.
    replicas_diverge = prepared.trainer.strategy.effect in ("local", "gossip")
    return replace(prepared, trainer=replace(prepared.trainer, evaluate_training_set=replicas_diverge))


def prepare(
    run: BaseRun,
    options: RunOptions,
    startup: Startup,
    backend: Backend,
    checkpoints: CheckpointConfig | None,
) -> PreparedRun:
    """Resolve the strategy and build the trainer. Raises `ConfigurationError` if they do not fit the task.

    Args:
        checkpoints: Where and when to save checkpoints, or None to save none.
    """
    if not (run.strategy.name == "auto" and current_launch(run.engine).is_on_pool):  # a pipeline does not divide it
        check_batch_size(run.strategy, run.workers, run.batch)
    if startup.checkpoint and startup.checkpoint.step > options.steps:
        raise ConfigurationError(
            "{} is before the last checkpoint, which is of step {}; give the total number of steps",
            Option("steps", options.steps) if options.epochs is None else Option("epochs", options.epochs),
            startup.checkpoint.step,
        )
    sharing_of_run(run, options, run.strategy)  # `auto` reads the result
    task = run.training_task()
    if options.lr_scale is not None:
        task = task.with_lr_scale(options.lr_scale)

    may_split_model = run.strategy.name == "auto" and run.workers > 1  # then `auto` checks the memory itself
    if not may_split_model:
        with _or_fixed_job(run, options, ConfigurationError):
            _check_memory(run, options, task)
    elastic = _elastic_config(run.training_task(), options)  # without `lr_scale`, which nodes get with the state
    with _or_fixed_job(run, options, InsufficientMemoryError):
        resolution = backend.resolve(task, startup.checkpoint, elastic, startup.disks)
    strategy = resolution.strategy
    if may_split_model and elastic is not None:  # there, it has only chosen the layout
        with _or_fixed_job(run, options, ConfigurationError):
            _check_memory(unchecked_copy(run, strategy=strategy), options, task)
    if elastic is not None:
        device = select_device(options.device, run.workers)
        finding = first_finding(current_launch(), elastic, task, strategy, run.workers, run.batch, device)
        elastic = replace(elastic, finding=finding)
    if checkpoints is not None:
        checkpoints = replace(checkpoints, active_ranks=resolution.active_ranks, forecast=resolution.forecast)
    if startup.checkpoint and startup.resumes_own_state and startup.checkpoint.active_ranks != resolution.active_ranks:
        raise ConfigurationError(
            "the checkpoint is on the disks of only those nodes that auto has chosen\n  resume it with {}",
            Option("strategy", "auto"),
        )
    if checkpoints is not None and resolution.saves_speeds:
        checkpoints = replace(checkpoints, worker_speeds=resolution.speeds)
    if strategy.needs_dense_gradients:
        reject_sparse_gradients(cached_meta_model(task), str(strategy))

    mode = plateau_mode(task)
    if mode is not None and not options.evaluate_every:
        num_samples = task.num_train_samples()
        if num_samples is None:
            raise ConfigurationError(
                "ReduceLROnPlateau needs {}, since a stream has no epochs", Option("evaluate_every")
            )
        if elastic is not None and task.local_data:
            raise ConfigurationError(
                "ReduceLROnPlateau needs {}, since a job with local data has no epochs", Option("evaluate_every")
            )
        options = replace(options, evaluate_every=max(1, num_samples // run.batch))

    trainer = Trainer(
        strategy=strategy,
        task=task,
        task_label=_checkpoint_label(run),
        steps=options.steps,
        batch=run.batch,
        sharing=sharing_of_run(run, options, strategy, resolution.active_ranks),
        seed=options.seed,
        evaluate=options.evaluate,
        compile=options.compile,
        checkpoints=checkpoints,
        disks=startup.disks,
        targets=options.targets,
        plateau_mode=mode,
        active_ranks=resolution.active_ranks,
        stream_shards=None if resolution.active_ranks is None else run.workers,
        worker_speeds=resolution.speeds,
        measures_speeds=resolution.measures_speeds,
        create_adapter=resolution.create_adapter,
        num_clients=0 if startup.checkpoint is None else _saved_clients(startup.checkpoint, task),
        elastic=elastic,
    )
    trainer.check(trainer.num_active_workers(run.workers), options.seed)
    if trainer.checkpoints is not None:
        # It builds whole models, for which a machine may have no room in each of its processes.
        rebuilt = current_launch(run.engine).on_rank_zero(lambda: _rebuilt_parameters(task, strategy, options, startup))
        trainer = replace(trainer, checkpoints=replace(trainer.checkpoints, rebuilt=rebuilt))

    notes = list(task.notes)
    if options.node_role.is_elastic:
        notes.append("workers, waiting time and traffic cover this node only")
    notes += resolution.notes
    if isinstance(strategy, Pipeline) and strategy.pp == 1 and run.workers > 1:
        notes.append("the pipeline has one stage, so every worker holds the whole model; see Task(split_points=...)")
    return PreparedRun(trainer, tuple(notes), resolution.choice, resolution.forecast)


def sharing_of_run(
    run: BaseRun, options: RunOptions, strategy: Strategy, active_ranks: tuple[int, ...] | None = None
) -> Sharing:
    """Return how the workers may divide a batch under `strategy`. The first call for a task may run the split test."""
    if run.task is None or options.join is not None:  # see `first_finding`
        return BY_SAMPLES
    device = select_device(options.device, run.workers) if run.engine == "real" else None
    workers = run.workers if active_ranks is None else len(active_ranks)
    return find_sharing(current_launch(run.engine), run.training_task(), strategy, workers, run.batch, device)


def _saved_clients(start: CheckpointMetadata, task: Task) -> int:
    """Return the number of clients in a checkpoint, if the task has one for each worker. Otherwise return 0."""
    source = data_sources(task).get("train_data")
    if source is None or not source.has_clients or source.num_clients is not None:
        return 0
    return int(read_state(start.state_folder(0))["batches"].get("clients", 0))


@contextmanager
def _or_fixed_job(run: BaseRun, options: RunOptions, kind: type[ConfigurationError]) -> Iterator[None]:
    """Turn a lack of memory on a pool into the request for a fixed job, in which `auto` splits the model."""
    try:
        yield
    except kind as error:
        if run.strategy.name == "auto" and options.node_role is NodeRole.MAIN and is_started_by_pool():
            raise NeedsFixedJobError(*error.args) from None
        raise


def _check_memory(run: BaseRun, options: RunOptions, task: Task) -> None:
    """Raise `ConfigurationError` if this machine cannot hold the replicas of its workers."""
    strategy = run.strategy
    workers = run.workers
    if run.engine != "real" or strategy.splits_model or task.kind is not None:
        return
    device = select_device(options.device, run.workers)
    launch = current_launch(run.engine)
    own_workers = workers
    if launch.topology is not None:
        machines = launch.topology.machine_by_rank
        own_workers = machines[:workers].count(machines[launch.rank])
    if options.node_role.is_elastic and device == "cuda":
        check_replica_fits_gpu(task)
    is_alone = workers == 1 and not options.node_role.is_elastic
    saves_model = options.keep_model and launch.rank == 0 and options.node_role.owns_run
    check_host_memory(task, strategy, device, workers=own_workers, is_alone=is_alone, saves_model=saves_model)


def _elastic_config(task: Task, options: RunOptions) -> ElasticConfig | None:
    """Return how to join the elastic job, if there is one."""
    if options.join is None:
        return None
    # It builds the whole model, for which a machine may have no room in each of its processes.
    recipe = current_launch().on_rank_zero(lambda: describe_task(task, seed=options.seed, steps=options.steps))
    return ElasticConfig(
        invite=str(options.join),
        timeout=parse_timeout(options.timeout),
        is_main=bool(options.main),
        micro_batch=options.micro_batch,
        recipe=recipe,
    )


def _checkpoint_label(run: BaseRun) -> str:
    """Return what must not change on resume. The optimizer's own state shows a new learning rate, which may."""
    if run.task is None:
        return run.subject
    return format_task(run.task, hyperparameters=False)


def checkpoint_config(run: BaseRun, options: RunOptions, startup: Startup) -> CheckpointConfig | None:
    """Return the checkpoints that `options` ask for, and one of the last step. None if the run has no folder."""
    if options.out is None:
        return None
    return CheckpointConfig(
        folder=options.out / CHECKPOINT_DIR,
        every=options.checkpoint_steps,
        every_seconds=options.checkpoint_seconds,
        on_preemption=bool(options.checkpoint_every),
        on_request=any(callback.steers for callback in options.callbacks),
        last_step=options.steps,
        resume=startup.checkpoint.path if startup.checkpoint else None,
        resumes_own_state=startup.resumes_own_state,
        retention=checkpoint_retention(run, options),
        background=options.background_checkpoints,
    )


def checkpoint_retention(run: BaseRun, options: RunOptions) -> Retention:
    """Return which checkpoints `options` keep."""
    return Retention(
        last=options.keep_checkpoints,
        best_metric=options.keep_best,
        lower_is_better=is_lower_better(options.keep_best or "", run.training_task().lower_is_better),
    )


def _rebuilt_parameters(task: Task, strategy: Strategy, options: RunOptions, startup: Startup) -> dict[str, str]:
    """Return checksums of the frozen parameters not to save. Raises `ConfigurationError` on resuming with others."""
    rebuilt = {}
    meta_model = cached_meta_model(task)
    lazy = strategy.splits_model and should_load_lazily(task, meta_model)
    # A partial checkpoint lists only this node's parameters. Each stage compares its own when it loads them.
    if startup.checkpoint and not startup.checkpoint.is_partial:
        from geartrain.checkpoint.dcp import read_state_dict_structure  # slow to import

        rebuilt = omitted_checksums(read_state_dict_structure(startup.checkpoint.path)["model"])
        if rebuilt:
            check_same_base(initial_state_dict(task, options.seed, lazy=lazy), rebuilt, startup.checkpoint.path)
    if not rebuilt and not all(parameter.requires_grad for parameter in meta_model.parameters()):
        rebuilt = find_rebuilt_parameters(task, options.seed, lazy=lazy)
    return rebuilt


# --- the parts of the result that need no training ---


def describe_run(run: BaseRun, options: RunOptions, backend: Backend, command: RunCommand) -> RunSetup:
    """Return everything that determines the run's result, in the form in which it is saved."""
    task = run.training_task()
    strategy = run.strategy
    strategy_fields: dict[str, object] = {}
    if is_dataclass(strategy):
        strategy_fields = {field.name: getattr(strategy, field.name) for field in fields(strategy)}
    if strategy.framework is not None:
        strategy_fields["framework"] = str(strategy.framework)
    location = backend.describe()
    config = {
        "strategy_fields": strategy_fields,
        **location.config,
        "services": [service.name for service in strategy.roles(run.workers).services],
        "evaluate_every": options.evaluate_every,
        "count_evaluation": options.count_evaluation,
        "checkpoint_every": options.checkpoint_every,
        "keep_model": options.keep_model,
    }
    if run.simulates_on_gpu(options.device):
        config["device"] = options.device
    return RunSetup(
        command=command,
        strategy=str(strategy),
        engine=run.engine,
        cluster=location.cluster,
        workers=run.workers,
        batch=run.batch,
        task=task.name,
        subject=run.subject,
        samples_per_step=strategy.samples_per_step(task, run.batch),
        max_steps=options.steps,
        seed=options.seed,
        seed_varies=options.seed_varies,
        lr_scale=options.lr_scale,
        effect=strategy.effect,
        steps_per_period=strategy.steps_per_period,
        warmup_steps=WARMUP_STEPS,
        target_loss=options.target_loss,
        target_metric=options.target_metric,
        lower_is_better=tuple(sorted(task.lower_is_better)),
        injects_faults=location.injects_faults,
        is_own_baseline=task.kind is not None and task.kind.exclusive,
        has_clients=has_clients(task),
        config=to_jsonable(config),
    )
