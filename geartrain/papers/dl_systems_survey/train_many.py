"""`geartrain.train_many`, which trains several models on shared devices."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from geartrain.checkpoint.disks import shared_storage_error
from geartrain.checkpoint.final_model import WEIGHTS_DIR, atomic_output_folder
from geartrain.common.errors import ConfigurationError, PreemptedError
from geartrain.common.garbage_collection import collect_only_new_garbage
from geartrain.common.number_format import format_metrics
from geartrain.common.options import Option
from geartrain.common.resource_limits import check_int_range
from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_time
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.context import Context
from geartrain.core.results.run_result import RunResult
from geartrain.core.sync.requests import PREEMPTED
from geartrain.papers.dl_systems_survey.multi_model_trainer import (
    DivergedModel,
    MultiModelTrainer,
    TrainedModel,
    WorkRecord,
)
from geartrain.runtime.launch.launch import LaunchedJob, current_launch, join_launch
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.runs.backend import ClusterBackend, trace_if_needed
from geartrain.simulator.runs.engines import EngineFactory, create_engines
from geartrain.simulator.runs.run import Run
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.progress import open_progress_display
from geartrain.trainer.run.arguments import TaskLike, argument_type_error, require_int
from geartrain.trainer.run.callbacks import RunCallbacks
from geartrain.trainer.run.config import (
    OPTION_SPECS,
    DistributionOptions,
    TrainConfig,
    TrainingOptions,
    TrainManyConfig,
    option_values,
    takes_fields_of,
)
from geartrain.trainer.run.execute import (
    begin_output,
    initial_result,
    keep_model,
    save_result,
    shared_temporary_folder,
    with_models,
    with_worker_result,
)
from geartrain.trainer.run.options import RunOptions, as_folder
from geartrain.trainer.run.preparation import describe_run, prepare_training
from geartrain.trainer.run.rank_agreement import check_same
from geartrain.trainer.run.resume import describe_interruption
from geartrain.trainer.run.startup import Startup
from geartrain.trainer.train import default_num_workers, open_training

_SCHEDULE_KEYS = ("worker", "phase", "group", "start_time", "end_time")


@dataclass(frozen=True, kw_only=True, repr=False)
class TrainManyResult:
    """The models that `train_many` trained.

    Attributes:
        results: The result of each task that finished, by name. Its `step_time` is the median.
        errors: Why each other task was stopped, by name.
        schedule: A dict for each use of a device, with "name", "worker", "phase", "group", and "start_time" and
            "end_time" in seconds. The phase is "all", or with layer groups "load", "forward", "backward" or
            "update". Updates run on the CPU, and overlap with the other phases of other models.
    """

    results: dict[str, RunResult]
    errors: dict[str, str]
    schedule: list[dict[str, Any]]

    @property
    def total_time(self) -> float:
        """Seconds from when the first of the models starts training until the last one finishes."""
        return float(max(row["end_time"] for row in self.schedule) - min(row["start_time"] for row in self.schedule))

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain train --json` prints for several tasks."""
        results = {name: result.as_json() for name, result in self.results.items()}
        return {"total_time": self.total_time, "results": results, "errors": self.errors}

    def __repr__(self) -> str:
        total = len(self.results) + len(self.errors)
        lines = [f"Trained {len(self.results)} of {total} model(s) in {format_time(self.total_time)}."]
        for name, result in self.results.items():
            quality = format_metrics(result.quality.metrics) or f"training loss {result.final_loss:.3g}"
            lines.append(f"  {name}: {quality}")
            lines += [f"    warning: {warning}" for warning in result.warnings]
        for name, error in self.errors.items():
            lines.append(f"  {name}: stopped, because {error}")
        return wrap_text("\n".join(lines))


@takes_fields_of(TrainManyConfig)
def train_many(config: TrainManyConfig) -> TrainManyResult:
    """Train several models, such as the trials of a hyperparameter search, on shared devices.

    Each model uses one device at a time, and trains as in `train` with one worker. By default, a free device takes the
    next model and keeps it to its end. A model whose loss diverges does not stop the others.

    So `workers` is the number of devices, and `strategy` is how a model trains on its device, such as
    "fsdp:cpu_offload=true". `out` must be a folder, and gets a subfolder for each task. `callbacks`
    are only for `train`.

    Args:
        tasks: The tasks by name. Names may contain letters, digits and `_.=+-`.

    Raises:
        ConfigurationError: If an argument is invalid, or if `out` holds runs that would be lost.
        RunError: If a rank fails or hangs. The checkpoints in `out` are kept.
        PreemptedError: After SIGTERM or SIGUSR1. Call again with `resume=True`.
        KeyboardInterrupt: After Ctrl-C, once the checkpoints are saved.
    """
    _check_config(config)
    if config.join is not None:
        raise ConfigurationError("with {}, all nodes train one model together; give one task", Option("join"))
    options = RunOptions.for_training(config)
    with join_launch(config.timeout, config.engine) as launch:
        workers = config.workers or default_num_workers(config.engine, config.device)
        check_same(launch, {"tasks": list(config.tasks), "workers": workers, "layer_groups": str(config.layer_groups)})
        launch.check_size(workers, 0)
        if launch.size > 1:  # the first process does not see the steps of the others' models
            options = replace(options, progress=False)
            if options.log_to:
                raise ConfigurationError(
                    "under a launcher, {} follows only a single task; leave it out, or start without the launcher",
                    Option("log_to"),
                )
        with collect_only_new_garbage():  # there is a collection after each model
            return _train_on_shared_devices(config, options, workers, launch)


def _check_config(config: TrainManyConfig) -> None:
    _check_task_names(config.tasks)
    for name in ("workers", "layer_groups"):
        if (value := getattr(config, name)) is not None:
            check_int_range(Option(name), require_int(name, value), OPTION_SPECS[name].minimum or 1)
    if config.layer_groups and config.strategy is not None:
        raise ConfigurationError(
            "{} decides how the models train; leave out {}", Option("layer_groups"), Option("strategy")
        )
    if config.callbacks:
        raise ConfigurationError(
            "callbacks apply to a single task; call `train` for each, or give {}", Option("log_to")
        )
    as_folder(config.out, allow_url=False)


def _check_task_names(tasks: Mapping[str, TaskLike]) -> None:
    if not isinstance(tasks, Mapping) or not tasks:
        raise argument_type_error("tasks", tasks, 'a dict of tasks by name, like {"small": task}')
    for name in tasks:
        if not (isinstance(name, str) and re.fullmatch(r"\w[\w.=+-]*", name)):
            raise ConfigurationError(f"the task name {name!r} cannot name a folder; use letters, digits and _.=+-")


@dataclass(frozen=True)
class _Model:
    """One model that is ready to train.

    Attributes:
        folder: Its locked output folder, or a temporary one.
        result: Its result before the first step.
    """

    options: RunOptions
    startup: Startup
    trainer: Trainer
    folder: Path
    result: RunResult
    callbacks: RunCallbacks


def _train_on_shared_devices(
    config: TrainManyConfig, options: RunOptions, workers: int, launch: LaunchedJob
) -> TrainManyResult:
    """Take the steps of `execute` for each model, except that one engine run trains them all."""
    distribution = option_values(config, DistributionOptions)
    distribution["workers"] = 1
    runs = {name: Run(task=task, **distribution) for name, task in config.tasks.items()}
    with ExitStack() as stack:
        opened = {}
        for name, run in runs.items():
            if run.strategy.roles(1).services:
                raise ConfigurationError(
                    f"{run.strategy} needs several ranks for one model; give single or fsdp:cpu_offload=true"
                )
            own_options = replace(options, name=name, out=options.out / name if options.out else None)
            # Each model's config file trains it alone.
            training = option_values(config, TrainingOptions)
            training["out"] = own_options.out
            own_config = TrainConfig(config.tasks[name], **distribution, **training)
            opened[name] = stack.enter_context(open_training(run, own_options, own_config))
            if opened[name][2].disks.are_separate:
                raise shared_storage_error("the models move between the workers")
        first_run, first_options, _ = next(iter(opened.values()))
        all_runs = [run for run, _, _ in opened.values()]
        engines = stack.enter_context(closing(create_engines(all_runs, first_options, workers=workers)))
        stack.enter_context(report_user_errors())

        models = []
        for name, (run, own_options, startup) in opened.items():
            models.append(_prepare_model(name, run, own_options, startup, engines, stack))
        records = _train_models(models, engines, first_run.cluster, workers, config.layer_groups, launch)

        names = list(runs)
        schedule = []
        errors = {}
        finished = {}
        for record in records:
            name = names[record.model]
            schedule.append({"name": name, **{key: getattr(record, key) for key in _SCHEDULE_KEYS}})
            if isinstance(record.result, DivergedModel):
                errors[name] = record.result.reason
            elif isinstance(record.result, TrainedModel):
                finished[name] = record.result
        results = {}
        for name, model in zip(names, models, strict=True):
            if name not in errors:
                with launch.together():  # all must have read a temporary folder before it is deleted
                    result = launch.on_rank_zero(partial(_finish_model, model, finished[name]))
                    results[name] = with_models(result, model.trainer.task, model.options, model.folder)
    return TrainManyResult(results=results, errors=errors, schedule=schedule)


def _prepare_model(
    name: str, run: Run, options: RunOptions, startup: Startup, engines: EngineFactory, stack: ExitStack
) -> _Model:
    """Build a model's trainer. Its temporary folders last until `stack` closes."""
    backend = ClusterBackend(run, options, engines, trace_if_needed(run))
    prepared = prepare_training(run, options, startup, backend)
    launch = current_launch(run.engine)
    folder = options.out or shared_temporary_folder(launch, stack)
    # The weights are staged, since it is only known after the run which of the models have finished.
    staging = shared_temporary_folder(launch, stack, folder)
    trainer = replace(prepared.trainer, weights_folder=staging)
    # The tasks may all have the same name. Their own subjects keep a report from ranking them like strategies.
    setup = describe_run(run, options, backend, "train").model_copy(update={"subject": name})
    callbacks = stack.enter_context(closing(RunCallbacks(run, options, backend)))
    return _Model(options, startup, trainer, folder, initial_result(setup, run, options, startup, prepared), callbacks)


def _single_machine_cluster(cluster: Cluster, workers: int) -> Cluster:
    """Return `cluster` with all workers on one node, or raise `ConfigurationError` if they are on several machines."""
    if cluster.name == LOCAL_CLUSTER_NAME:  # it has a node for each rank
        node = cluster.nodes[0].model_copy(update={"devices_per_node": workers})
        cluster = cluster.model_copy(update={"nodes": (node,)})
    if len(set(Placement(cluster, workers).nodes)) > 1 or current_launch().num_machines > 1:
        raise ConfigurationError(
            "{} shares the memory of one machine, but the {} devices are on several.\n  give fewer {}, or leave it out",
            Option("layer_groups"),
            workers,
            Option("workers"),
        )
    return cluster


def _train_models(
    models: Sequence[_Model],
    engines: EngineFactory,
    cluster: Cluster,
    workers: int,
    layer_groups: int | None,
    launch: LaunchedJob,
) -> list[WorkRecord]:
    """Train all models, and return a record of each period that a model ran on a device, in start order."""
    options = models[0].options
    engine = engines(cluster)
    if layer_groups:
        # Slow to import, as is the trainer below.
        from geartrain.papers.dl_systems_survey.multi_model_offload.offloaded_model import check_layer_groups

        cluster = _single_machine_cluster(cluster, workers)
        for model in models:
            check_layer_groups(model.trainer.task, layer_groups)
    if launch.rank == 0:
        for model in models:
            begin_output(model.options, model.startup)

    with ExitStack() as stack:
        display = stack.enter_context(open_progress_display(options.progress, ()))
        trainers = []
        for model in models:
            attached = model.callbacks.attach(model.trainer, model.result, display, model.options.name)
            trainers.append(stack.enter_context(attached))
        main: Callable[[Context], Any] = MultiModelTrainer(trainers)
        if layer_groups:
            from geartrain.papers.dl_systems_survey.multi_model_offload.trainer import MultiModelOffloadTrainer

            if any(trainer.plateau_mode or trainer.task.ema_decay for trainer in trainers):
                raise ConfigurationError(
                    "{} supports neither ReduceLROnPlateau nor ema_decay; leave it out", Option("layer_groups")
                )
            steps = [model.options.steps - model.result.steps for model in models]
            main = MultiModelOffloadTrainer(
                trainers=trainers,
                remaining_steps=steps,
                num_groups=layer_groups,
                folder=shared_temporary_folder(launch, stack),
            )
        record = engine.run(main, cluster, workers=workers, seed=options.seed)
    if record.interrupted == PREEMPTED:
        raise PreemptedError(
            "the job was pre-empted, and a worker did not finish its step in time for a checkpoint\n  continue with {}",
            Option("resume", True),
        )
    if record.interrupted:
        if options.out is None:
            raise KeyboardInterrupt(describe_interruption(None))
        lines = [f"{model.options.name}: {describe_interruption(model.folder)}" for model in models]
        raise KeyboardInterrupt("\n".join(lines))
    records: list[WorkRecord] = []
    for rank_records in launch.on_rank_zero(lambda: record.results):
        records += rank_records
    _check_not_preempted(records, len(models))
    return sorted(records, key=lambda work: work.start_time)


def _check_not_preempted(records: Sequence[WorkRecord], num_models: int) -> None:
    num_ended = 0
    for work in records:
        is_preempted = isinstance(work.result, TrainedModel) and work.result.worker_result.preempted_step is not None
        if work.result is not None and not is_preempted:
            num_ended += 1
    if num_ended < num_models:
        raise PreemptedError(
            "the job was pre-empted after {} of {} models, and saved a checkpoint of each one in training\n"
            "  continue with {}",
            num_ended,
            num_models,
            Option("resume", True),
        )


def _finish_model(model: _Model, trained: TrainedModel) -> RunResult:
    """Move a trained model's weights to their final path, and build its result."""
    if model.trainer.weights_folder is not None:
        with atomic_output_folder(model.folder / WEIGHTS_DIR) as folder:
            model.trainer.weights_folder.replace(folder)
    worker = trained.worker_result
    steps = model.options.steps
    first_logged_step = steps + 1 - len(worker.losses)
    result = model.result.replace(steps=steps)
    result = result.with_quality(losses=model.result.quality.losses | dict(enumerate(worker.losses, first_logged_step)))
    result = result.with_timing(step_time=trained.step_time, timed_steps=steps - model.result.steps)
    result = result.replace(notes=(*result.notes, *worker.data_notes))
    result = with_worker_result(result, worker)
    result = keep_model(result, model.trainer, model.options, model.folder)
    return model.callbacks.finish(save_result(result, model.options, {}))
