"""Turns a `Run` and its options into a validated `Trainer`, and describes them for the result."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, fields, is_dataclass, replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.metric_names import is_lower_better
from geartrain.common.options import Option
from geartrain.run.arguments import format_task
from geartrain.run.engines import EngineFactory
from geartrain.run.options import RunOptions
from geartrain.run.preflight import Preflight
from geartrain.run.resume import CHECKPOINT_DIR
from geartrain.run.run import Run
from geartrain.runtime.base import Engine
from geartrain.runtime.launch.launch import current_launch
from geartrain.runtime.launch.watchdog.deadline import parse_timeout
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel, Roofline
from geartrain.simulator.costs.resolution import needs_workload, resolve_with_costs
from geartrain.simulator.costs.terms import set_node_speeds
from geartrain.simulator.graph.framework_overhead import with_framework_timing
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.simulator.models.workload_cache import task_workload_if_traceable
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.pipeline import Pipeline
from geartrain.training.checkpoint.files import CheckpointMetadata
from geartrain.training.checkpoint.frozen import check_same_base, find_rebuilt_parameters, omitted_checksums
from geartrain.training.checkpoint.manager import CheckpointConfig
from geartrain.training.checkpoint.retention import Retention
from geartrain.training.checkpoint.serialization import read_state
from geartrain.training.core.framework import EAGER
from geartrain.training.core.sparse_gradients import reject_sparse_gradients
from geartrain.training.core.strategy import check_batch_size
from geartrain.training.results.run_result import RunCommand, RunSetup
from geartrain.training.task.definition import Task, data_sources, has_clients, plateau_mode
from geartrain.training.task.meta_model import build_meta_model
from geartrain.training.task_host import QuorumConfig
from geartrain.training.trace.run_files import to_jsonable
from geartrain.training.trace.step_times import WARMUP_STEPS
from geartrain.training.trainer import Trainer
from geartrain.tuning.auto.choice import Choice
from geartrain.tuning.auto.run_choice import Chooser
from geartrain.tuning.auto.strategy import Auto
from geartrain.tuning.layout_search.base import LayoutSearch


@dataclass(frozen=True)
class PreparedRun:
    """A run that is ready to start.

    Attributes:
        trainer: What every rank runs. Its strategy has all automatic options resolved.
        placement: Where the ranks run, and how the batch is split among them.
        notes: What the user should know about the choices made.
        choice: What `auto` has chosen and why, or None for any other strategy.
    """

    trainer: Trainer
    placement: Placement
    notes: tuple[str, ...]
    choice: Choice | None = None


def training_task(run: Run) -> Task:
    """Return the task that the ranks run. For a workload, it replays the shapes on meta tensors."""
    if run.task is not None:
        return run.task
    assert run.workload is not None, "a run has a workload or a task"
    return TimingOnlyTask(run.workload)


def place(run: Run) -> Placement:
    """Place the run's workers and servers on its cluster. Raises `PlacementError` if they do not fit."""
    return Placement(run.cluster, run.workers, tuple(run.strategy.roles(run.workers).services))


def prepare_training(run: Run, options: RunOptions, preflight: Preflight, engines: EngineFactory) -> PreparedRun:
    """`prepare` a run whose model is wanted. Its task is traced only if the strategy or the cluster needs that."""
    checkpoints = checkpoint_config(run, options, preflight)
    prepared = prepare(run, options, preflight, engines, _traced_step(run), checkpoints)
    # The training losses of diverging replicas say little about the model that merges them.
    replicas_diverge = prepared.trainer.strategy.effect in ("local", "gossip")
    return replace(prepared, trainer=replace(prepared.trainer, evaluate_training_set=replicas_diverge))


def prepare(
    run: Run,
    options: RunOptions,
    preflight: Preflight,
    engines: EngineFactory,
    workload: Workload | None,
    checkpoints: CheckpointConfig | None,
) -> PreparedRun:
    """Resolve the strategy and build the trainer. Raises `ConfigurationError` if they do not fit the task.

    Args:
        workload: The description of a training step, or None if there is none.
        checkpoints: Where and when to save checkpoints, or None to save none.
    """
    check_batch_size(run.strategy, run.workers, run.batch)
    if preflight.start and preflight.start.step > options.steps:
        raise ConfigurationError(
            "{} is before the last checkpoint, which is of step {}; give the total number of steps",
            Option("steps", options.steps) if options.epochs is None else Option("epochs", options.epochs),
            preflight.start.step,
        )
    task = training_task(run)
    if options.lr_scale is not None:
        task = task.with_lr_scale(options.lr_scale)

    placement = place(run)
    formula_compute = formula_compute_model(run, engines)
    set_node_speeds(placement, workload, run.batch, formula_compute)
    if run.engine == "simulated":
        choice_compute = formula_compute
    else:
        choice_compute = _default_compute_model(run)
    quorum = _quorum_config(options, preflight)
    strategy = run.strategy
    choice = None
    if isinstance(strategy, Auto):
        chooser = Chooser(
            auto=strategy,
            run=run,
            options=options,
            task=task,
            workload=workload,
            placement=placement,
            compute_model=choice_compute,
            engine=engine_for(run, engines),
            quorum=quorum,
        )
        choice = chooser.choose(preflight.start)
        strategy = choice.strategy
        placement.speeds = choice.speeds or placement.speeds
        if checkpoints is not None:
            checkpoints = replace(checkpoints, worker_speeds=choice.speeds)
    strategy = resolve_with_costs(strategy, workload, placement, run.batch, choice_compute, task)
    if strategy.needs_dense_gradients:
        reject_sparse_gradients(build_meta_model(task), str(strategy))

    mode = plateau_mode(task)
    if mode is not None and not options.evaluate_every:
        num_samples = task.num_train_samples()
        if num_samples is None:
            raise ConfigurationError(
                "ReduceLROnPlateau needs {}, since a stream has no epochs", Option("evaluate_every")
            )
        options = replace(options, evaluate_every=max(1, num_samples // run.batch))

    trainer = Trainer(
        strategy=strategy,
        task=task,
        task_label=_checkpoint_label(run),
        steps=options.steps,
        batch=run.batch,
        seed=options.seed,
        evaluate=options.evaluate,
        compile=options.compile,
        checkpoints=checkpoints,
        disks=preflight.disks,
        targets=options.targets,
        plateau_mode=mode,
        worker_speeds=placement.speeds,
        measures_speeds=_measures_speeds(run) and not (choice and choice.speeds),
        num_clients=0 if preflight.start is None else _saved_clients(preflight.start, task),
        quorum=quorum,
    )
    trainer.check(run.workers, options.seed)
    if trainer.checkpoints is not None:
        # It builds whole models, for which a machine may have no room in each of its processes.
        rebuilt = current_launch(run.engine).on_rank_zero(lambda: _rebuilt_parameters(task, options, preflight))
        trainer = replace(trainer, checkpoints=replace(trainer.checkpoints, rebuilt=rebuilt))

    notes = list(task.notes)
    if options.lighthouse is not None:
        notes.append(f"the workers, batch, losses and times are those of this host in the job of {options.lighthouse}")
    if isinstance(run.strategy, LayoutSearch):
        target = run.cluster.name
        if target == LOCAL_CLUSTER_NAME:
            target = f"this machine's CPU cores; describe GPUs with {Option('cluster')}"
        notes.append(f"{run.strategy.name} chose {strategy} for {target}")
    if isinstance(strategy, Pipeline) and strategy.pp == 1 and run.workers > 1:
        notes.append("the pipeline has one stage, so every worker holds the whole model; see Task(split_points=...)")
    return PreparedRun(trainer, placement, tuple(notes), choice)


def _measures_speeds(run: Run) -> bool:
    """Return whether the batch is split by speeds that no description of the cluster gives."""
    return run.cluster.batch_split == "speed" and run.engine == "real" and run.cluster.name == LOCAL_CLUSTER_NAME


def _saved_clients(start: CheckpointMetadata, task: Task) -> int:
    """Return the number of clients in a checkpoint, if the task has one for each worker. Otherwise return 0."""
    source = data_sources(task).get("train_data")
    if source is None or not source.has_clients or source.num_clients is not None:
        return 0
    return int(read_state(start.state_folder(0))["batches"].get("clients", 0))


def _quorum_config(options: RunOptions, preflight: Preflight) -> QuorumConfig | None:
    """Return how to join the lighthouse, if there is one. A host draws its data order once, and keeps it on resume."""
    if options.lighthouse is None:
        return None
    if preflight.start is None:
        seed = current_launch().on_rank_zero(lambda: secrets.randbits(31))
    else:
        seed = preflight.start.run["data order"]
    return QuorumConfig(lighthouse=options.lighthouse, timeout=parse_timeout(options.timeout), seed=seed)


def _checkpoint_label(run: Run) -> str:
    """Return what must not change on resume. The optimizer's own state shows a new learning rate, which may."""
    if run.task is None:
        return run.subject
    return format_task(run.task, hyperparameters=False)


def _traced_step(run: Run) -> Workload | None:
    """Return the description of a training step, or None if the task cannot be traced or nothing needs it."""
    if run.task is None:
        return run.workload
    has_automatic_options = needs_workload(run.strategy)
    if has_automatic_options or (run.cluster.batch_split == "speed" and not _measures_speeds(run)):
        return task_workload_if_traceable(run.task)
    return None  # tracing is slow


def checkpoint_config(run: Run, options: RunOptions, preflight: Preflight) -> CheckpointConfig | None:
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
        resume=preflight.start.path if preflight.start else None,
        resumes_own_state=preflight.resumes_own_state,
        retention=checkpoint_retention(run, options),
        background=options.background_checkpoints,
    )


def checkpoint_retention(run: Run, options: RunOptions) -> Retention:
    """Return which checkpoints `options` keep."""
    return Retention(
        last=options.keep_checkpoints,
        best_metric=options.keep_best,
        lower_is_better=is_lower_better(options.keep_best or "", training_task(run).lower_is_better),
    )


def _rebuilt_parameters(task: Task, options: RunOptions, preflight: Preflight) -> dict[str, str]:
    """Return checksums of the frozen parameters not to save. Raises `ConfigurationError` on resuming with others."""
    rebuilt = {}
    if preflight.start:
        from geartrain.training.checkpoint.dcp import read_state_dict_structure  # slow to import

        rebuilt = omitted_checksums(read_state_dict_structure(preflight.start.path)["model"])
        if rebuilt:
            check_same_base(task.build_model(options.seed), rebuilt, preflight.start.path)
    if not rebuilt and not all(parameter.requires_grad for parameter in build_meta_model(task).parameters()):
        rebuilt = find_rebuilt_parameters(task, options.seed)
    return rebuilt


# --- compute models ---


def _framework(run: Run) -> FrameworkProfile:
    """Return the run's training framework. Only a timing-only simulation can model one other than geartrain."""
    if run.workload is None:
        return load_framework("eager")
    return load_framework(run.strategy.framework or EAGER)


def _default_compute_model(run: Run) -> ComputeModel:
    """Return the estimator of operator times that `predict` uses unless it is given another."""
    return with_framework_timing(DEFAULT_COMPUTE, _framework(run), run.cluster.nodes[0].device)


def formula_compute_model(run: Run, engines: EngineFactory) -> ComputeModel:
    """Return the estimator of operator times for the analytical model: the default if the run uses it too."""
    if engines.uses_default_compute(run.cluster):
        return _default_compute_model(run)
    return Roofline()


def engine_for(run: Run, engines: EngineFactory) -> Engine:
    """Return the engine that executes `run`, with the timing of its training framework."""
    engine = engines(run.cluster)
    if (
        isinstance(engine, SimulatedEngine)
        and engines.uses_default_compute(run.cluster)
        and not _framework(run).is_eager
    ):
        return engine.with_compute(_default_compute_model(run))
    return engine


# --- the parts of the result that need no training ---


def describe_run(run: Run, options: RunOptions, engines: EngineFactory, command: RunCommand) -> RunSetup:
    """Return everything that determines the run's result, in the form in which it is saved."""
    task = training_task(run)
    strategy = run.strategy
    strategy_fields: dict[str, object] = {}
    if is_dataclass(strategy):
        strategy_fields = {field.name: getattr(strategy, field.name) for field in fields(strategy)}
    if strategy.framework is not None:
        strategy_fields["framework"] = str(strategy.framework)
    config = {
        "strategy_fields": strategy_fields,
        "cluster": run.cluster.model_dump(mode="json"),
        "services": [service.name for service in strategy.roles(run.workers).services],
        "compute": engines.compute_model_name(run.cluster),
        "evaluate_every": options.evaluate_every,
        "charge_evaluation": options.charge_evaluation,
        "checkpoint_every": options.checkpoint_every,
        "keep_model": options.keep_model,
    }
    if options.simulates_on_gpu(run):
        config["device"] = options.device
    return RunSetup(
        command=command,
        strategy=str(strategy),
        engine=run.engine,
        cluster=run.cluster.name,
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
        injects_faults=bool(run.cluster.events),
        is_own_baseline=task.kind is not None and task.kind.exclusive,
        has_clients=has_clients(task),
        config=to_jsonable(config),
    )
