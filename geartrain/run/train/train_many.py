"""`geartrain.train_many`, which trains several models on shared devices."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.common.aliases import accepts_ranks
from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import remove_outputs, write_files_atomically
from geartrain.common.resource_limits import check_int_range
from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_time
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.engines.launch.multinode.command import current_coordinator, run_multinode_command
from geartrain.perf.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.run_files import pretty_json
from geartrain.report.progress import ProgressOption
from geartrain.run.arguments import ClusterLike, StrategyLike, TaskLike, argument_type_error, require_int, resolve_task
from geartrain.run.compare.single_run import CHECKPOINT_DIR
from geartrain.run.config import RunConfig
from geartrain.run.train.output_folder import RESULT_FILE, find_resume_point, lock_train_output_folder
from geartrain.run.train.progress import show_training_progress
from geartrain.run.train.result import FinalWeightsHandle, TrainResult, format_metrics
from geartrain.run.train.train import (
    DEFAULT_CHECKPOINT_EVERY,
    TrainOptions,
    build_trainer,
    default_num_workers,
    open_training_engine,
)
from geartrain.training.checkpoint.final_model import WEIGHTS_DIR, atomic_output_folder, export_final_model
from geartrain.training.core.context import Context
from geartrain.training.multi_model_trainer import MultiModelTrainer
from geartrain.training.task.dry_run import validate_task
from geartrain.training.trainer import Trainer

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

    results: dict[str, TrainResult]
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
            lines.append(f"  {name}: {format_metrics(result.metrics) or f'training loss {result.final_loss:.3g}'}")
        return wrap_text(
            "\n".join(lines + [f"  {name}: stopped, because {error}" for name, error in self.errors.items()])
        )


@use_argument_names_in_errors()
@accepts_ranks
def train_many(
    tasks: Mapping[str, TaskLike],
    *,
    steps: int,
    workers: int | None = None,
    strategy: StrategyLike | None = None,
    layer_groups: int | None = None,
    batch: int | None = None,
    seed: int = 0,
    evaluate: bool = True,
    evaluate_every: int = 0,
    out: str | Path | None = None,
    checkpoint_every: int | None = None,
    resume: bool = False,
    overwrite: bool = False,
    engine: str = "real",
    cluster: ClusterLike = LOCAL_CLUSTER_NAME,
    timeout: str | None = None,
    progress: ProgressOption = None,
) -> TrainManyResult:
    """Train several models, such as the trials of a hyperparameter search, on shared devices.

    Each model uses one device at a time, and trains as in `train` with one worker. By default, a free device takes the
    next model and keeps it to its end. A model whose loss diverges does not stop the others.

    Args:
        tasks: The tasks by name. Names may contain letters, digits and `_.=+-`.
        steps: Optimizer steps of each model.
        workers: Number of devices. Default: as in `train`.
        strategy: How a model trains on its device, such as "fsdp:cpu_offload=true". Default: "single".
        layer_groups: Use SHARP instead of a strategy: keep all models in the host memory of one machine, each split
            into this many groups of layers. A free device runs the next group of the model with the longest remaining
            time, and prefetches another. The CPU steps the optimizers and evaluates.
        out: Folder with a subfolder for each task, as `train` writes it. Default: a temporary folder.
        batch, seed, evaluate, evaluate_every, checkpoint_every, resume, overwrite: See `train`.
        engine, cluster, timeout, progress: See `train`.

    Raises:
        ConfigurationError: If an argument is invalid, or if `out` holds runs that would be lost.
        RunError: If a rank fails or hangs. The checkpoints in `out` are kept.
    """
    _check_task_names(tasks)
    if not isinstance(out, str | Path | None):
        raise argument_type_error("out", out, "the path of a folder")
    for flag, value, minimum in (("--workers", workers, 1), ("--layer-groups", layer_groups, 2)):
        if value is not None:
            check_int_range(flag, require_int(flag, value), minimum=minimum)
    if layer_groups and strategy is not None:
        raise ConfigurationError("--layer-groups decides how the models train; leave out --strategy")
    if checkpoint_every is None:
        checkpoint_every = 0 if out is None else DEFAULT_CHECKPOINT_EVERY
    options = TrainOptions(
        steps=require_int("steps", steps),
        seed=require_int("seed", seed),
        out=None if out is None else Path(out),
        evaluate=evaluate,
        evaluate_every=require_int("evaluate_every", evaluate_every),
        checkpoint_every=require_int("checkpoint_every", checkpoint_every),
        resume=resume,
        overwrite=overwrite,
        timeout=timeout,
        progress=progress,
    )

    def execute() -> TrainManyResult:
        runs = {}
        for name, task in tasks.items():
            resolved = resolve_task(task)
            options.check(resolved, engine)
            start = find_resume_point(options.out / name)[0] if resume and options.out and batch is None else None
            task_batch = start.run.get("batch") if start else batch
            runs[name] = RunConfig(
                task=resolved, strategy=strategy, workers=1, batch=task_batch, engine=engine, cluster=cluster
            )
        return _train_on_shared_devices(runs, options, workers or default_num_workers(engine), layer_groups)

    return run_multinode_command(execute)


def _check_task_names(tasks: Mapping[str, TaskLike]) -> None:
    if not isinstance(tasks, Mapping) or not tasks:
        raise argument_type_error("tasks", tasks, 'a dict of tasks by name, like {"small": task}')
    for name in tasks:
        if not (isinstance(name, str) and re.fullmatch(r"\w[\w.=+-]*", name)):
            raise ConfigurationError(f"the task name {name!r} cannot name a folder; use letters, digits and _.=+-")


@dataclass(frozen=True)
class _TrainingJob:
    """One model's validated trainer, its locked output folder, and the step from which it continues."""

    run: RunConfig
    trainer: Trainer
    folder: Path
    first_step: int
    notes: tuple[str, ...]


def _train_on_shared_devices(
    runs: Mapping[str, RunConfig], options: TrainOptions, workers: int, layer_groups: int | None
) -> TrainManyResult:
    with ExitStack() as stack, report_user_errors():
        models = {}
        for name, run in runs.items():
            out = options.out and options.out / name
            folder = stack.enter_context(
                lock_train_output_folder(out, resume=options.resume, overwrite=options.overwrite)
            )
            staging = stack.enter_context(tempfile.TemporaryDirectory(prefix=".weights-", dir=folder))
            models[name] = _prepare_training_job(run, options, folder, Path(staging).absolute())
        records = _run_training_jobs(list(models.values()), options, workers, layer_groups)
        names = list(models)
        schedule = [{"name": names[row["model"]], **{key: row[key] for key in _SCHEDULE_KEYS}} for row in records]
        errors = {names[row["model"]]: row["error"] for row in records if "error" in row}
        results = {
            name: _save_trained_model(models[name], [row for row in records if row["model"] == index], options)
            for index, name in enumerate(names)
            if name not in errors
        }
    return TrainManyResult(results=results, errors=errors, schedule=schedule)


def _prepare_training_job(run: RunConfig, options: TrainOptions, folder: Path, weights_folder: Path) -> _TrainingJob:
    assert run.task is not None, "train_many requires tasks"
    if run.strategy.roles(1).services:
        raise ConfigurationError(
            f"{run.strategy} needs several ranks for one model; give single or fsdp:cpu_offload=true"
        )
    start, notes = find_resume_point(folder) if options.resume else (None, ())
    notes += tuple(validate_task(run.task, run.batch, options.seed))
    trainer = build_trainer(folder, run, options, start)
    return _TrainingJob(run, replace(trainer, weights_folder=weights_folder), folder, start.step if start else 0, notes)


def _single_machine_cluster(cluster: Cluster, workers: int) -> Cluster:
    """Return `cluster` with all workers on one node, or raise `ConfigurationError` if they are on several machines."""
    if cluster.name == LOCAL_CLUSTER_NAME:  # it has a node for each rank
        node = cluster.nodes[0].model_copy(update={"devices_per_node": workers})
        cluster = cluster.model_copy(update={"nodes": (node,)})
    leader = current_coordinator()
    if len(set(Placement(cluster, workers).nodes)) > 1 or (leader and leader.topology.num_machines > 1):
        raise ConfigurationError(
            f"--layer-groups shares the memory of one machine, but the {workers} devices are on several.\n"
            "  give fewer --workers, or leave out --layer-groups"
        )
    return cluster


def _run_training_jobs(
    models: Sequence[_TrainingJob], options: TrainOptions, workers: int, layer_groups: int | None
) -> list[dict[str, Any]]:
    """Train all models, and return a record of each period that a model ran on a device, in start order."""
    cluster = models[0].run.cluster
    first_steps = [model.first_step for model in models]
    if layer_groups:
        from geartrain.distributed.parallel.multi_model_offload.offloaded_model import (
            check_layer_groups,  # slow to import
        )

        cluster = _single_machine_cluster(cluster, workers)
        for model in models:
            check_layer_groups(model.trainer.task, layer_groups)
    with (
        show_training_progress(
            options.progress, sum(first_steps), options.steps * len(models), (), count_calls=True
        ) as on_step,
        open_training_engine([model.run for model in models], workers, options) as engine,
        tempfile.TemporaryDirectory(prefix="geartrain-") as scratch,
    ):
        for model in models if options.overwrite else ():
            remove_outputs(model.folder, [CHECKPOINT_DIR, RESULT_FILE])
        trainers = [replace(model.trainer, on_step=on_step) for model in models]
        main: Callable[[Context], Any] = MultiModelTrainer(trainers)
        if layer_groups:
            from geartrain.distributed.parallel.multi_model_offload.trainer import (
                MultiModelOffloadTrainer,  # slow to import
            )

            steps = [options.steps - first for first in first_steps]
            main = MultiModelOffloadTrainer(
                trainers=trainers, remaining_steps=steps, num_groups=layer_groups, folder=Path(scratch)
            )
        record = engine.run(main, cluster, workers=workers, seed=options.seed)
    if record.interrupted:
        raise KeyboardInterrupt(record.interrupted)
    return sorted((row for rows in record.results for row in rows), key=lambda row: row["start_time"])


def _save_trained_model(model: _TrainingJob, records: Sequence[dict[str, Any]], options: TrainOptions) -> TrainResult:
    """Move a trained model's weights to their final path, and build its result from its training records."""
    assert model.trainer.weights_folder is not None, "set by _prepare_training_job"
    with atomic_output_folder(model.folder / WEIGHTS_DIR) as folder:
        model.trainer.weights_folder.replace(folder)
    outcome, step_time = next((row["outcome"], row["step_time"]) for row in records if "outcome" in row)
    result = TrainResult(
        task=model.trainer.task,
        strategy=str(model.run.strategy),
        engine=model.run.engine,
        workers=1,
        batch=model.run.batch,
        steps=options.steps,
        seed=options.seed,
        out=options.out and model.folder,
        metrics=outcome.metrics,
        losses=dict(enumerate(outcome.losses, options.steps + 1 - len(outcome.losses))),
        evaluations={step + 1: metrics for step, metrics in outcome.evaluations},
        step_time=step_time,
        resumed_from=model.first_step or None,
        notes=(*model.notes, *outcome.notes),
        _weights=FinalWeightsHandle(model.folder / WEIGHTS_DIR, in_memory=options.out is None),
    )
    if options.out is not None:
        export_final_model(result.task, options.seed, model.folder)
        write_files_atomically({model.folder / RESULT_FILE: pretty_json(result.as_json())})
    return result
