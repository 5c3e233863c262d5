"""Validates the arguments of `geartrain.train`, runs the training and collects its result."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from geartrain.common.aliases import accepts_ranks
from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import remove_outputs, write_files_atomically
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.engines.base import Engine
from geartrain.engines.launch.multinode.command import current_coordinator, run_multinode_command
from geartrain.models.tasks.timing_only import TimingOnlyTask
from geartrain.models.tasks.workload_cache import task_workload_if_traceable
from geartrain.models.tracing.meta_device import build_meta_model
from geartrain.perf.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.perf.graph.framework_overhead import with_eager_timing
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.perf.trace.run_files import pretty_json
from geartrain.perf.trace.step_times import mean_step_statistics
from geartrain.perf.trace.time_breakdown import compute_run_time_breakdown
from geartrain.report.progress import ProgressOption
from geartrain.run.arguments import ClusterLike, StrategyLike, TaskLike, argument_type_error, require_int, resolve_task
from geartrain.run.compare.single_run import CHECKPOINT_DIR
from geartrain.run.config import RunConfig
from geartrain.run.engines import EmulatedEngineFactory, RealEngineFactory, SimulatedEngineFactory
from geartrain.run.train.output_folder import (
    RESULT_FILE,
    collect_history_for_resume,
    find_resume_point,
    lock_train_output_folder,
)
from geartrain.run.train.progress import show_training_progress
from geartrain.run.train.result import FinalWeightsHandle, TrainResult, global_mean_loss_by_step
from geartrain.strategies.model_parallel.layout_search.base import LayoutSearch
from geartrain.training.checkpoint.files import CheckpointMetadata
from geartrain.training.checkpoint.final_model import WEIGHTS_DIR, atomic_output_folder, export_final_model
from geartrain.training.checkpoint.manager import CheckpointConfig
from geartrain.training.core.sparse_gradients import reject_sparse_gradients
from geartrain.training.core.strategy import Strategy, check_batch_size
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.definition import Task
from geartrain.training.task.dry_run import validate_task
from geartrain.training.trainer import Trainer, check_finished

DEFAULT_CHECKPOINT_EVERY = 500

DEFAULT_TRAIN_TIMEOUT = "10 min"
"""Default time without progress after which training is aborted, equal to PyTorch's NCCL timeout.

It is long because ranks may have to wait for a download or a slow disk.
"""


@use_argument_names_in_errors()
@accepts_ranks
def train(
    task: TaskLike,
    *,
    steps: int,
    strategy: StrategyLike | None = None,
    workers: int | None = None,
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
    max_restarts: int = 0,
    progress: ProgressOption = None,
) -> TrainResult:
    """Train a task with one strategy and return the trained model.

    Under torchrun, srun or mpirun, call this in every process. They train together, and each receives the result.

    Args:
        task: A `Task`, the name of a built-in task, or "FILE.py:NAME".
        steps: Total number of optimizer steps, including those before a resume.
        strategy: For example "fsdp" or `geartrain.DiLoCo(period=50)`. Default: "ddp", or "single" for one worker.
        workers: Number of training processes. Default: as many as the launcher started, else one per GPU in a
            real run, else 1.
        batch: Global batch size. Default: that of the resumed checkpoint, else 32 per worker.
        seed: Seed for the weights, the data order and dropout.
        evaluate: Evaluate the final model.
        evaluate_every: Steps between evaluations during training. 0 disables them.
        out: Folder for the checkpoints, the final model and `result.json`. All machines must be able to access it.
        checkpoint_every: Steps between checkpoints; one more is saved after the last step. 0 disables them. Default:
            500 if `out` is given.
        resume: Continue from the last valid checkpoint in `out`, or start if `out` is still unused.
        overwrite: Replace an earlier run in `out`.
        engine, cluster: See `geartrain.Run`. The default is real processes.
        timeout: Abort if no rank makes progress for this long. Default: "10 min".
        max_restarts: Number of times to restart from the last checkpoint after a rank fails.
        progress: True shows the step and worker 0's loss on stderr; by default they are shown in a terminal or
            notebook. A function is called for each step, from another thread, with `done`, `total` and `text`.

    Raises:
        ConfigurationError: If an argument is invalid, or if `out` holds a run that would be lost.
        RunError: If a rank fails or hangs, or if the loss diverges. The checkpoints are kept.

    Example:
        >>> result = train("digits", workers=2, steps=5, engine="simulated", cluster="ethernet-10g")
        >>> result.model.head
        Linear(in_features=64, out_features=10, bias=True)
    """
    if not isinstance(out, str | Path | None):
        raise argument_type_error("out", out, "the path of a folder")
    if checkpoint_every is None:
        checkpoint_every = 0 if out is None else DEFAULT_CHECKPOINT_EVERY
    options = TrainOptions(
        steps=require_int("steps", steps),
        seed=require_int("seed", seed),
        evaluate=evaluate,
        evaluate_every=require_int("evaluate_every", evaluate_every),
        out=None if out is None else Path(out),
        checkpoint_every=require_int("checkpoint_every", checkpoint_every),
        resume=resume,
        overwrite=overwrite,
        timeout=timeout,
        max_restarts=require_int("max_restarts", max_restarts),
        progress=progress,
    )

    def execute() -> TrainResult:
        resolved_task = resolve_task(task)
        options.check(resolved_task, engine)
        with lock_train_output_folder(options.out, resume=resume, overwrite=overwrite) as folder:
            start, notes = find_resume_point(folder) if resume else (None, ())
            run = RunConfig(
                task=resolved_task,
                strategy=strategy,
                workers=default_num_workers(engine) if workers is None else workers,
                batch=start.run.get("batch") if start and batch is None else batch,
                engine=engine,
                cluster=cluster,
            )
            return _train_and_write_outputs(folder, run, options, start, notes)

    return run_multinode_command(execute)


@dataclass(frozen=True, kw_only=True)
class TrainOptions:
    """The arguments of `train` that are not part of a `RunConfig`."""

    steps: int
    seed: int
    evaluate: bool = True
    evaluate_every: int = 0
    out: Path | None
    checkpoint_every: int = 0
    resume: bool
    overwrite: bool = False
    timeout: str | None
    max_restarts: int = 0
    progress: ProgressOption

    def check(self, task: Task, engine: str) -> None:
        check_int_range("--seed", self.seed, minimum=0, maximum=MAX_SEED)
        check_int_range("--steps", self.steps, minimum=1)
        check_int_range("--evaluate-every", self.evaluate_every, minimum=0)
        check_int_range("--checkpoint-every", self.checkpoint_every, minimum=0)
        for name in ("evaluate", "resume", "overwrite"):
            if not isinstance(getattr(self, name), bool):
                raise argument_type_error(name, getattr(self, name), "True or False")
        if isinstance(task, TimingOnlyTask):
            raise ConfigurationError(f"{task.name} is a workload, which has no weights or data; give a task")
        if self.out is None and (self.resume or self.overwrite or self.checkpoint_every):
            raise ConfigurationError("--resume, --overwrite and --checkpoint-every need a folder; give --out")
        if self.out is None and (leader := current_coordinator()) and leader.topology.num_machines > 1:
            raise ConfigurationError("training on several machines needs --out, a folder that all of them can access")
        if self.max_restarts and engine != "real":
            raise ConfigurationError("--max-restarts applies only to --engine real; leave it out")
        if self.timeout and engine == "simulated":
            raise ConfigurationError("--timeout does not apply to --engine simulated; leave it out")


def default_num_workers(engine: str) -> int:
    """Return the number of processes that a launcher started, else of GPUs in a real run, else 1."""
    leader = current_coordinator()
    if leader:
        return leader.topology.env.size
    return max(torch.cuda.device_count(), 1) if engine == "real" else 1


def _train_and_write_outputs(
    folder: Path, run: RunConfig, options: TrainOptions, start: CheckpointMetadata | None, notes: tuple[str, ...]
) -> TrainResult:
    assert run.task is not None, "train requires a task"
    with report_user_errors():
        notes += (*validate_task(run.task, run.batch, options.seed), *run.strategy.warnings_for_task(run.task))
        trainer = build_trainer(folder, run, options, start)
        if isinstance(run.strategy, LayoutSearch):
            is_local = run.cluster.name == LOCAL_CLUSTER_NAME
            target = "this machine's CPU cores; describe GPUs with --cluster" if is_local else run.cluster.name
            notes += (f"{run.strategy.name} chose {trainer.strategy} for {target}",)
        history, history_notes = collect_history_for_resume(folder, start)
        with show_training_progress(options.progress, start.step if start else 0, options.steps, notes) as on_step:
            record = _run_trainer(folder, replace(trainer, on_step=on_step), run, options)
    notes += (*history_notes, *record.notes, *map(str, record.restarts))
    notes += tuple(f"worker {rank} was lost: {reason}" for rank, reason in record.lost.items())
    outcome = next(filter(None, record.results))
    mean = mean_step_statistics(compute_run_time_breakdown(record))
    losses = history.losses | global_mean_loss_by_step(record.logs)
    result = TrainResult(
        task=trainer.task,
        strategy=str(run.strategy),
        engine=run.engine,
        workers=run.workers,
        batch=run.batch,
        steps=max(losses, default=options.steps),
        seed=options.seed,
        out=options.out,
        metrics=outcome.metrics,
        losses=losses,
        evaluations=history.evaluations | {step + 1: metrics for step, metrics in outcome.evaluations},
        step_time=mean.step_time if mean else None,
        resumed_from=start.step if start else None,
        notes=(*notes, *outcome.notes),
        _weights=FinalWeightsHandle(folder / WEIGHTS_DIR, in_memory=options.out is None),
    )
    if options.out is not None:
        export_final_model(trainer.task, options.seed, folder)
        write_files_atomically({folder / RESULT_FILE: pretty_json(result.as_json())})
    return result


def build_trainer(folder: Path, run: RunConfig, options: TrainOptions, start: CheckpointMetadata | None) -> Trainer:
    """Return the validated `Trainer` that every rank runs."""
    check_batch_size(run.strategy, run.workers, run.batch)
    task = run.task
    strategy = run.strategy
    assert task is not None, "train requires a task"
    if start and start.step > options.steps:
        raise ConfigurationError(
            f"--steps {options.steps} is before the last checkpoint, which is of step {start.step}; give the total "
            "number of steps"
        )
    if strategy.needs_dense_gradients:
        reject_sparse_gradients(build_meta_model(task), strategy.name)
    placement = Placement(run.cluster, run.workers, strategy.roles(run.workers).services)
    if type(strategy).resolve_options is not Strategy.resolve_options:  # otherwise skip the slow tracing
        compute_model = with_eager_timing(DEFAULT_COMPUTE, run.cluster)
        strategy = strategy.resolve_options(task_workload_if_traceable(task), placement, run.batch, compute_model, task)
    checkpoints = CheckpointConfig(
        folder=folder / CHECKPOINT_DIR,
        every=options.checkpoint_every,
        last_step=options.steps,
        resume=start.path if start else None,
    )
    trainer = Trainer(
        strategy=strategy,
        task=task,
        task_label=run.subject,
        steps=options.steps,
        batch=run.batch,
        seed=options.seed,
        evaluate=options.evaluate,
        checkpoints=checkpoints if options.out else None,
        targets=StoppingTargets(evaluate_every=options.evaluate_every) if options.evaluate_every else None,
        worker_speeds=placement.speeds,
    )
    trainer.check(run.workers, options.seed)
    return trainer


def _run_trainer(folder: Path, trainer: Trainer, run: RunConfig, options: TrainOptions) -> RunRecord:
    with (
        open_training_engine([run], run.workers, options) as engine,
        atomic_output_folder(folder / WEIGHTS_DIR) as weights_folder,
    ):
        if options.overwrite:
            remove_outputs(folder, [CHECKPOINT_DIR, RESULT_FILE])  # the model stays until the new one is complete
        main = replace(trainer, weights_folder=weights_folder)
        services = trainer.services(run.workers)
        record = engine.run(main, run.cluster, workers=run.workers, services=services, seed=options.seed)
        if record.interrupted:
            raise KeyboardInterrupt(record.interrupted)
        check_finished(record)
    return record


@contextmanager
def open_training_engine(runs: Sequence[RunConfig], workers: int, options: TrainOptions) -> Iterator[Engine]:
    """Yield the real, simulated or emulated engine for `runs`, which share their engine and cluster."""
    run = runs[0]
    timeout = options.timeout or DEFAULT_TRAIN_TIMEOUT
    if run.engine == "real":
        yield RealEngineFactory(timeout, options.max_restarts, workers)(run.cluster)
    elif run.engine == "simulated":
        yield SimulatedEngineFactory(runs, None, resume=False)(run.cluster)
    else:
        with closing(EmulatedEngineFactory(run.compute, timeout)) as engine:
            yield engine
