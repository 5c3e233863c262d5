"""The built-in training loop, which binds a strategy to a rank, runs the steps and always cleans up.

`_WorkerLoop._train` is the loop over steps:

    get work    `WorkSource.get_work`       which samples this worker trains on, if any
    step        `StepRunner.run`            the step itself is in `core/training_step.py`
    commit      `WorkSource.commit`         the job advances, unless `LossHistory` has found a non-finite loss
    evaluate    `Evaluator.evaluate_if_due`
    save        `Checkpointer.save_if_due`

`LoopClock` keeps the training time, real or simulated. These parts get only the settings that they use; see
`settings.py`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from geartrain.checkpoint.disks import SHARED_DISK, Disks, holds_partial_models
from geartrain.checkpoint.manager import CheckpointConfig, CheckpointManager
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import (
    ConfigurationError,
    NonFiniteLossError,
    PreemptedError,
    RunError,
    TaskError,
    describe_error,
)
from geartrain.common.job_record import Event
from geartrain.common.options import Option
from geartrain.common.recipe import Recipe
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.common.sharing import Sharing
from geartrain.core.adaptation import StrategyChange
from geartrain.core.compilation import CompiledBlocks
from geartrain.core.context import AdapterFactory, Context
from geartrain.core.membership import RepeatStep
from geartrain.core.node_role import NodeRole
from geartrain.core.optim.optimizer_step import OptimizerStep, collect_optimizers
from geartrain.core.protocols import (
    PreparesData,
    SendsWeightsToEvaluate,
)
from geartrain.core.recipe.description import check_worker_recipe
from geartrain.core.services import ServicePlacement
from geartrain.core.splits import describe_batch_split, split_global_batch
from geartrain.core.strategy import (
    OnLostWorker,
    Strategy,
    check_batch_size,
    check_supports_meta,
    check_task_kind,
    shares_steps,
    unsupported_strategy_error,
)
from geartrain.core.sync.exchange_timer import GivesHint
from geartrain.core.sync.gradient_sync import hint_if_slow
from geartrain.core.sync.requests import PREEMPTED, RequestKind
from geartrain.core.sync_batch_norm import (
    check_sync_batch_norm,
)
from geartrain.core.task.batch import Batches
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import keep_initial_model
from geartrain.core.task.job_batches import JobBatches
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.task.sharing import BY_SAMPLES
from geartrain.core.task.stream import check_shards_can_be_shared
from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Service, StepResult, Worker
from geartrain.elastic.join import join_job
from geartrain.pool.environment import is_started_by_pool
from geartrain.trainer.callbacks import Callback
from geartrain.trainer.loop.checkpointer import Checkpointer, TrainState
from geartrain.trainer.loop.early_stopping import ReachedTarget, StoppingTargets
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.elastic_work import ElasticWorkSource
from geartrain.trainer.loop.evaluator import Evaluator, SnapshotEvaluator, can_evaluate_snapshots
from geartrain.trainer.loop.fixed_sharing import check_can_divide, keep_microbatches_whole
from geartrain.trainer.loop.job_evaluation import JobEvaluator
from geartrain.trainer.loop.loop_clock import LoopClock
from geartrain.trainer.loop.loss_history import LossHistory
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.node_share import ShareSplitter
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.plateau import PlateauSchedule
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.rounds import ClientPlan, Rounds, plan_clients
from geartrain.trainer.loop.run_model import RunModel, check_eval_mode
from geartrain.trainer.loop.settings import EvaluationSettings, LoggingSettings, TrainingSettings
from geartrain.trainer.loop.step_budget import StepBudget
from geartrain.trainer.loop.step_runner import StepRunner
from geartrain.trainer.loop.step_time import measure_step_times
from geartrain.trainer.loop.work import StepInput, WorkSource, allow_fewer_microbatches


@dataclass(frozen=True, kw_only=True)
class WorkerResult:
    """The outcome of training on one worker.

    The global loss is the sample-weighted mean of the workers' losses. The logs record the loss and the number of
    samples of each step.

    Attributes:
        losses: This worker's mean loss per step (None without samples, and on meta tensors). Includes the steps before
            a resume, unless the number of workers changed.
        samples: Number of samples processed.
        metrics: The task's metrics for the final model. Empty except on the lowest live rank.
        notes: See `Worker.notes`.
        warnings: See `RunResult.warnings`. Unlike `notes`, these differ between workers.
        data_notes, stream_epochs: See `ShardedBatches`. These differ between workers too.
        evaluations: `(step, metrics)` for each periodic evaluation.
        evaluation_times: By step, the training time of the evaluations for which the workers did not stop.
        budget_batches, has_own_data: If the workers share a `StepBudget`, its `num_batches` and `has_own_data`.
        replica_metrics: See `RunResult`. Each step is known to at least one worker.
        client_metrics, own_model_metrics: What the run's final model, and the clients' own, score on their data.
        reached: When the targets were met, or None.
        nonfinite_step: The step in which the weights, or another worker's loss, became NaN or infinite.
        resumed_from_step: Steps completed before resuming, or None if the run started from scratch.
        preempted_step: Steps completed when all workers saved and exited because the job was pre-empted, or None.
        job_losses, job_events: In an elastic job, those of its `JobHistory`.
        job_steps: The steps of the whole job, including any that this worker has not seen.
        has_left_early: Whether this node has stopped before the main node, and so lacks the final model.
        changes: See `ExchangeAdapter`.
    """

    losses: list[float | None] = field(default_factory=list)
    samples: int = 0
    metrics: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    data_notes: list[str] = field(default_factory=list)
    stream_epochs: list[int] = field(default_factory=list)
    evaluations: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    evaluation_times: dict[int, float] = field(default_factory=dict)
    budget_batches: int | None = None
    has_own_data: bool = False
    replica_metrics: dict[int, dict[str, dict[str, float]]] = field(default_factory=dict)
    client_metrics: dict[int, dict[str, float]] = field(default_factory=dict)
    own_model_metrics: dict[int, dict[str, float]] = field(default_factory=dict)
    reached: ReachedTarget | None = None
    nonfinite_step: int | None = None
    resumed_from_step: int | None = None
    preempted_step: int | None = None
    job_losses: dict[int, float] = field(default_factory=dict)
    job_events: list[Event] = field(default_factory=list)
    job_steps: int = 0
    has_left_early: bool = False
    changes: list[StrategyChange] = field(default_factory=list)

    @property
    def final_loss(self) -> float | None:
        """This worker's loss in its last step."""
        return self.losses[-1] if self.losses else None

    @property
    def time_to_target(self) -> float | None:
        """Seconds from the start of the first step until the targets were met, or None."""
        return None if self.reached is None else self.reached.time


@dataclass(frozen=True, kw_only=True)
class Trainer:
    """The callable that an engine runs on every rank to train a task. Picklable if strategy and task are.

    Args:
        strategy: The distributed training strategy.
        task: The task to train.
        steps: Number of training steps; see also `EndsEarly`.
        batch: Global batch size, at least one sample per worker.
        sharing: How a fixed set of workers may divide a batch; see `find_sharing`.
        seed: Seed for the data order. The weights are initialized from the run's seed.
        evaluate: Compute the metric on worker 0 at the end. Takes no virtual time.
        evaluate_training_set: If the task has no metric, evaluate its loss on some training samples.
        compile: Compile each block of the model; see `CompiledBlocks`.
        checkpoints: Checkpoint and resume configuration.
        disks: Which ranks see the same folders for checkpoints and weights.
        targets: Early stopping and periodic evaluation.
        plateau_mode: The `mode` of the task's `ReduceLROnPlateau`, to step it after each periodic evaluation.
        active_ranks: The workers of the launch on which the engine runs this, numbered anew. None means all.
        stream_shards: With `active_ranks`, the number of all workers. A stream is still sharded for them, so that
            the global batches do not depend on who trains.
        worker_speeds: Relative node speeds, to which local batch sizes are proportional. None splits batches evenly.
        measures_speeds: Whether the workers measure their speeds before they train, instead of `worker_speeds`.
        create_adapter: Given if the exchange of `strategy` may be replaced during the run.
        num_clients: See `plan_clients`.
        task_label: The task with its options, which must match on resume. Defaults to the task's name.
        weights_folder: An existing folder in which to save the final model; see `write_final_weights`.
        target_weights_folder: Where to save the evaluated model that meets the targets. The final model may miss
            them, because the workers stop at least one step later.
        callbacks: Called on the lowest live worker.
        log_every: Steps between the calls of `Callback.on_log`. 0 makes none.
        peak_samples_per_second: The throughput at an MFU of 1, if it is known.
        max_trace_entries: Bounds each rank's log; see `ControlPlane.limit_rank_log`. None keeps all of it in memory.
        averages_replicas: Whether to evaluate the mean of the replicas, or else the leader's own model.
        hint_after: Seconds of waiting for gradients after which to log the strategy's hint; None: never.
        elastic: The job that these ranks join as one node, if any.
        worker_recipe: What `describe_for_workers` has found in the process that starts the workers.

    Calling it returns a `WorkerResult` on a worker, and None on a service.

    Raises:
        NonFiniteLossError: On the worker whose loss became NaN or infinite. The others return their results so far.
    """

    strategy: Strategy
    task: Task
    steps: int
    batch: int
    sharing: Sharing = BY_SAMPLES
    seed: int = 0
    evaluate: bool = True
    evaluate_training_set: bool = False
    compile: bool = False
    checkpoints: CheckpointConfig | None = None
    disks: Disks = SHARED_DISK
    targets: StoppingTargets | None = None
    plateau_mode: str | None = None
    active_ranks: tuple[int, ...] | None = None
    stream_shards: int | None = None
    worker_speeds: Sequence[float] | None = None
    measures_speeds: bool = False
    create_adapter: AdapterFactory | None = None
    num_clients: int = 0
    task_label: str = ""
    weights_folder: Path | None = None
    target_weights_folder: Path | None = None
    callbacks: Sequence[Callback] = ()
    log_every: int = 0
    peak_samples_per_second: float | None = None
    max_trace_entries: int | None = None
    averages_replicas: bool = True
    hint_after: float | None = None
    elastic: ElasticConfig | None = None
    worker_recipe: Recipe | None = None

    def check(self, num_workers: int, seed: int = 0) -> None:
        """Validate the configuration before any rank starts. Raises `ConfigurationError` if it is invalid."""
        self._check_options(num_workers, seed)
        self.client_plan(num_workers)
        has_equal_shares = not self.measures_speeds and len(set(self.worker_speeds or ())) <= 1
        check_can_divide(self.training_settings, num_workers, has_equal_shares=has_equal_shares)
        self.task.check_model()
        self.strategy.check_task(self.task, num_workers)

    def _check_options(self, num_workers: int, seed: int) -> None:
        check_task_kind(self.strategy, self.task)
        check_batch_size(self.strategy, num_workers, self.batch)
        if self.task.quantized and self.strategy.splits_model:
            raise ConfigurationError(
                f"{self.strategy.name} splits the model, which is not supported with 4-bit weights\n"
                "  give frozen_dtype=bf16, or keep the whole model on each worker with ddp, local_sgd or auto"
            )
        if self.task.sync_batch_norm:
            check_sync_batch_norm(self.strategy)
        if self.steps < 1:
            raise TaskError(f"steps must be at least 1, got {self.steps}")
        check_int_range("seed", seed, minimum=0, maximum=MAX_SEED)
        check_int_range("data order seed", self.seed, minimum=0, maximum=MAX_SEED)
        if self.checkpoints and self.checkpoints.resume:
            run = self.resume_compatibility_fields(seed)
            self.checkpoints.check_resumable(run, self.strategy, num_workers, len(self.services(num_workers)))

    @property
    def training_settings(self) -> TrainingSettings:
        """The fields that say what is trained."""
        return TrainingSettings(
            strategy=self.strategy, task=self.task, steps=self.steps, batch=self.batch, sharing=self.sharing
        )

    @property
    def node_role(self) -> NodeRole:
        """What these ranks are in their job."""
        if self.elastic is None:
            return NodeRole.FIXED
        return NodeRole.MAIN if self.elastic.is_main else NodeRole.HELPER

    @property
    def on_lost_worker(self) -> OnLostWorker:
        """The strategy's behavior when a worker is lost."""
        return self.strategy.on_lost_worker

    @property
    def has_changing_members(self) -> bool:
        """Whether simulated nodes may leave and join during the run. Synchronized batch norm needs all of them."""
        return self.strategy.can_skip_steps and not self.task.sync_batch_norm

    def num_active_workers(self, num_workers: int) -> int:
        """Return how many of the launch's `num_workers` workers train."""
        return num_workers if self.active_ranks is None else len(self.active_ranks)

    def client_plan(self, num_workers: int) -> ClientPlan:
        """Return how the task's clients are spread over the workers."""
        return plan_clients(self.strategy, self.task, num_workers, self.num_clients)

    def local_batch_sizes(self, ctx: Context) -> list[int] | None:
        """Return each replica's share of the batch by its speed, or None for equal shares. All workers call this."""
        data_shard = self.strategy.data_shard
        _, num_shards = data_shard(0, ctx.num_workers)
        if self.measures_speeds and num_shards > 1:
            num_passes = num_shards * (self.strategy.num_microbatches or 1)
            seconds = measure_step_times(ctx, self.task, math.ceil(self.batch / num_passes))
            speeds = [1 / each for each in seconds]
        elif self.worker_speeds is not None:
            speeds = [self.worker_speeds[node] for node in ctx.nodes[: ctx.num_workers]]
        else:
            return None
        return split_global_batch(self.batch, range(ctx.num_workers), speeds, data_shard)

    @property
    def saves_on_preemption(self) -> bool:
        """Whether SIGTERM, SIGUSR1 and Ctrl-C let the workers save a checkpoint, or leave their job, and then exit."""
        if not self.node_role.owns_run:
            return True
        return self.checkpoints is not None and self.checkpoints.on_preemption

    def services(self, num_workers: int) -> Sequence[ServicePlacement]:
        """Return the non-training ranks, such as servers, that the strategy needs for `num_workers` workers."""
        return self.strategy.roles(num_workers).services

    def resume_compatibility_fields(self, seed: int) -> dict[str, Any]:
        """Return the values that must match for a checkpoint to be resumed by this run."""
        return {
            "strategy": str(self.strategy),
            "task": self.task_label or self.task.name,
            "batch": self.batch,
            "seed": seed,
            "data order": self.seed,
        }

    def __call__(self, ctx: Context, worker: Worker | None = None) -> WorkerResult | None:
        """Train on this rank. `worker` replaces the one that the strategy would create."""
        self._check_options(ctx.num_workers, ctx.seed)
        if self.weights_folder and not self.weights_folder.is_dir():
            raise ConfigurationError(
                "rank {} does not see the files in {!r}; give {} a folder on a file system that all machines share",
                ctx.rank,
                str(self.weights_folder.parent),
                Option("out"),
            )
        if ctx.uses_meta_tensors:
            check_supports_meta(self.strategy)
        if self.max_trace_entries is not None:
            ctx.control_plane.limit_rank_log(self.max_trace_entries)
        rounds = None
        batch_sizes = None
        if ctx.role == "worker" and self.worker_recipe is not None:
            check_worker_recipe(self.worker_recipe, self.task, seed=self.seed, steps=self.steps, rank=ctx.rank)
        loads_whole_model = not (self.strategy.splits_model or ctx.control_plane.has_virtual_clock)
        with keep_initial_model(ctx.seed) if loads_whole_model else nullcontext():
            if ctx.role == "worker":
                batch_sizes = self.local_batch_sizes(ctx)
                with untimed():
                    rounds = Rounds(ctx, self.strategy, self.client_plan(ctx.num_workers))
            if self.elastic is not None:
                join_job(
                    ctx,
                    self.elastic.invite,
                    self.elastic.timeout,
                    is_main=self.elastic.is_main,
                    needs_final_model=not is_started_by_pool(),
                )
            ctx.adapter = None if self.create_adapter is None else self.create_adapter(ctx)
            with collect_optimizers() as optimizers:
                participant = worker or ctx.bind(self.strategy, self.task)
        check_eval_mode(self.strategy, participant, optimizers)
        plateau = None
        if self.plateau_mode is not None:
            plateau = PlateauSchedule(ctx, self.task, self.plateau_mode, optimizers)
        disks = self.disks
        if disks.are_separate and not isinstance(participant, Service):
            try:
                disks = replace(disks, are_partial=holds_partial_models(ctx, disks, participant.model_state_dict()))
            except ConfigurationError:
                participant.close()
                raise
        checkpoint_manager = None
        if self.checkpoints:
            checkpoint_manager = CheckpointManager(
                self.checkpoints, self.resume_compatibility_fields(ctx.seed), ctx, self.strategy, self.task, disks
            )
        if isinstance(participant, Service):
            if checkpoint_manager:
                checkpoint_manager.checkpoint_server_rank(participant)
            if plateau:
                ctx.spawn(plateau.follow_workers, "schedule", daemon=True)
            participant.run()
            return None
        assert rounds is not None, "this rank is a worker"
        try:
            trainer = replace(self, disks=disks) if disks.are_partial else self
            return _WorkerLoop(
                trainer, ctx, participant, rounds, batch_sizes, checkpoint_manager, plateau, optimizers
            ).run()
        finally:
            if ctx.elastic is not None:
                error = sys.exception()
                ctx.elastic.close(None if error is None else describe_error(error))
            if checkpoint_manager:
                checkpoint_manager.close()
            participant.close()


def check_finished(record: RunRecord, role: NodeRole = NodeRole.FIXED) -> None:
    """Raise `RunError` unless the `Trainer` that produced `record` ran to its end, and so has a final model."""
    results = [result for result in record.results if result is not None]  # services and lost workers have none
    nonfinite_steps = [result.nonfinite_step for result in results if result.nonfinite_step is not None]
    exit_steps = [result.preempted_step for result in results if result.preempted_step is not None]
    exit_step = max(exit_steps, default=None)
    error: RunError
    if nonfinite_steps:
        error = NonFiniteLossError(
            f"the weights became NaN or infinite in step {nonfinite_steps[0]}; lower the learning rate"
        )
    elif not role.owns_run and (record.interrupted == PREEMPTED or (exit_steps and not record.interrupted)):
        error = PreemptedError("this node was pre-empted, and has left the job", step=exit_step)
    elif record.interrupted == PREEMPTED:
        error = PreemptedError(
            "the job was pre-empted, and a worker did not finish its step in time for a checkpoint\n"
            "  continue from the previous one with {}",
            Option("resume", True),
        )
    elif exit_step == 0 and not record.interrupted:
        error = PreemptedError("this node was pre-empted before its first step, so it had nothing to save", step=0)
    elif exit_step is not None and not record.interrupted:
        error = PreemptedError(
            "the job was pre-empted, and saved a checkpoint after step {}\n  continue with {}",
            exit_step,
            Option("resume", True),
            step=exit_step,
        )
    elif record.interrupted or not results:
        error = RunError(record.interrupted or "no worker finished the training")
    else:
        return
    error.record = record
    raise error


def make_worker_batches(config: Trainer, ctx: Context, sizes: Sequence[int] | None) -> Batches:
    """Return this worker's data loader. `sizes` are the `Trainer.local_batch_sizes`."""
    shard_index, num_shards = config.strategy.data_shard(ctx.rank, ctx.num_workers)
    if ctx.node_role.is_elastic:
        return JobBatches(config.task, shard_index, num_shards, config.batch, config.seed)
    plan = config.client_plan(ctx.num_workers)
    if plan.source is None:
        batches = config.task.batches(shard_index, num_shards, config.batch, config.seed)
    else:
        batches = ClientBatches(
            plan.source,
            rank=shard_index,
            num_workers=num_shards,
            batch=config.batch,
            seed=config.seed,
            num_clients=plan.num_clients,
            cohort=plan.residents,
        )
    if isinstance(batches, ShardedBatches) and config.stream_shards is not None:
        batches.split_stream_for(config.stream_shards)
    elif isinstance(batches, ShardedBatches) and batches.source.is_stream and num_shards < ctx.num_workers:
        check_shards_can_be_shared(batches.source, num_shards, ctx.num_workers)
    if sizes is not None:
        # A user's loader may implement `Batches` without inheriting the default method, which explains the problem.
        set_sizes = getattr(type(batches), "set_local_batch_sizes", Batches.set_local_batch_sizes)
        set_sizes(batches, sizes)
    return batches


class _WorkerLoop:
    """Runs the training steps of one worker.

    On a GPU, the host looks at the loss of a step only after it has launched the next one, so that the GPU always has
    work. It catches up when it logs, evaluates, saves or finishes.
    """

    def __init__(
        self,
        trainer: Trainer,
        ctx: Context,
        worker: Worker,
        rounds: Rounds,
        batch_sizes: Sequence[int] | None,
        checkpoint_manager: CheckpointManager | None,
        plateau: PlateauSchedule | None,
        optimizers: Sequence[OptimizerStep],
    ) -> None:
        if trainer.targets and ctx.uses_meta_tensors:
            raise ConfigurationError("a timing-only run (meta=True) has no loss and no metric; leave out the targets")
        self._targets = trainer.targets or StoppingTargets()
        self._trainer = trainer
        self._training = trainer.training_settings
        self._worker = worker
        self._adapter = ctx.adapter
        self._clock = LoopClock(ctx, times_evaluation=self._targets.count_evaluation)

        self._batch_sizes = batch_sizes
        self._sharing_notes = keep_microbatches_whole(self._training, ctx.num_workers, worker)
        with untimed():  # only the first rank in a process loads the dataset, so do not count that time
            self._batches = make_worker_batches(trainer, ctx, batch_sizes)
            if isinstance(worker, PreparesData):
                worker.prepare_data(self._batches)
        rounds.attach(worker, self._batches)
        self._loader = self._batches.loader if isinstance(self._batches, JobBatches) else self._batches

        self._compiled_blocks = CompiledBlocks(trainer.task, worker.model) if trainer.compile else None
        self._budget = None
        if not ctx.node_role.is_elastic and shares_steps(trainer.strategy, ctx.nodes[: ctx.num_workers]):
            has_equal_shares = batch_sizes is None or max(batch_sizes) - min(batch_sizes) <= 1
            self._budget = StepBudget(
                self._training, ctx, worker, self._batches, rounds, optimizers, has_equal_shares=has_equal_shares
            )
        # A worker must not claim another batch while its GPU is busy with the last one.
        worker.defers_reads = ctx.has_own_gpu and worker.can_defer_reads and self._budget is None
        self._guard = ParameterGuard(ctx, trainer.strategy, trainer.task, worker)
        self._average = MovingAverage(ctx, trainer.strategy, trainer.task, worker)
        self._run_model = RunModel(
            ctx,
            trainer.strategy,
            trainer.task,
            worker,
            self._average,
            self._batches,
            averages=trainer.averages_replicas,
        )
        self._runner = StepRunner(self._training, ctx, worker, self._guard, self._average, rounds.reason_to_skip_step)
        if (
            trainer.hint_after is not None
            and isinstance(worker, HookedWorker)
            and isinstance(trainer.strategy, GivesHint)
        ):
            hint_if_slow(trainer.strategy, worker.step_hooks, ctx, worker.model, trainer.hint_after, trainer.task)

        self._reporter = self._create_reporter(ctx)
        self._history = LossHistory(ctx, trainer.strategy, worker, self._reporter, checkpoint_manager)
        self._work_source = self._budget or self._create_work_source(ctx, rounds)
        self._evaluator = self._create_evaluator(ctx, plateau)
        self._has_left_early = False
        self._reporter.to_job_metrics = self._work_source.job_metrics
        state = TrainState(
            worker=worker,
            average=self._average,
            guard=self._guard,
            run_model=self._run_model,
            work_source=self._work_source,
            reporter=self._reporter,
            history=self._history,
            clock=self._clock,
            adapter=ctx.adapter,
        )
        self._checkpointer = Checkpointer(self._training, ctx, checkpoint_manager, state)

    def _create_reporter(self, ctx: Context) -> StepReporter:
        trainer = self._trainer
        settings = LoggingSettings(
            callbacks=trainer.callbacks,
            log_every=trainer.log_every,
            peak_samples_per_second=trainer.peak_samples_per_second,
        )
        return StepReporter(
            self._training, settings, ctx, self._worker, targets=trainer.targets, checkpoints=trainer.checkpoints
        )

    def _create_evaluator(self, ctx: Context, plateau: PlateauSchedule | None) -> Evaluator:
        trainer = self._trainer
        worker = self._worker
        settings = EvaluationSettings(
            targets=trainer.targets,
            evaluate_final=trainer.evaluate,
            evaluate_training_set=trainer.evaluate_training_set,
            plateau_mode=trainer.plateau_mode,
            target_weights_folder=trainer.target_weights_folder,
        )
        keeps_best = trainer.checkpoints is not None and trainer.checkpoints.retention.best_metric is not None
        if self._budget is not None and can_evaluate_snapshots(settings, ctx, keeps_best=keeps_best):
            return SnapshotEvaluator(
                self._training, settings, ctx, worker, self._run_model, self._reporter, self._clock, self._budget
            )
        arguments = (self._training, settings, ctx, worker, self._run_model, self._reporter, self._clock, plateau)
        if isinstance(self._work_source, ElasticWorkSource):
            return JobEvaluator(*arguments, self._work_source.fail)
        return Evaluator(*arguments)

    def _create_work_source(self, ctx: Context, rounds: Rounds) -> WorkSource:
        trainer = self._trainer
        worker = self._worker
        if ctx.elastic is None:
            allow_fewer_microbatches(self._training, ctx, worker, self._batch_sizes)
            return WorkSource(trainer.steps, worker, self._batches, rounds)
        if not (ctx.elastic.has_membership and isinstance(worker, HookedWorker)):
            raise unsupported_strategy_error(trainer.strategy)
        assert isinstance(self._batches, JobBatches), "see `make_worker_batches`"
        assert trainer.elastic is not None, "this node has joined with it"
        return ElasticWorkSource(
            self._training,
            trainer.elastic,
            ctx,
            worker,
            rounds,
            batches=self._batches,
            splitter=ShareSplitter(self._training, ctx, worker, self._batch_sizes, trainer.elastic.micro_batch),
            guard=self._guard,
            average=self._average,
            reporter=self._reporter,
        )

    def run(self) -> WorkerResult:
        try:
            # Simulated ranks are threads, which must not fork, and loading takes them no virtual time.
            if isinstance(self._loader, ShardedBatches) and self._clock.is_real:
                with self._loader.prefetching():
                    return self._train()
            return self._train()
        except RuntimeError:
            self._reporter.agreement.raise_if_abandoned()  # then a pre-empted peer has broken off the exchange
            raise
        finally:
            self._reporter.agreement.close()

    def _train(self) -> WorkerResult:
        first_step = self._checkpointer.resume()
        self._reporter.start(first_step)
        self._checkpointer.keep_reserves()
        self._work_source.start(first_step)
        self._evaluator.start(first_step)

        requested: set[RequestKind] = set()
        while not self._should_stop(requested) and self._work_source.has_work():
            work = self._get_work()
            try:
                result = self._step(work)
            except RepeatStep:
                self._work_source.discard()
                continue
            step = self._commit(work, result)
            if step is None:
                break
            self._evaluator.evaluate_if_due(step)
            requested = self._report(step)
            self._checkpointer.save_if_due(step, requested)

        if self._work_source.has_left and "preemption" not in requested:  # it left while it waited for work
            requested = {"preemption"}
            self._checkpointer.save_if_due(self._work_source.completed_steps - 1, requested)

        self._checkpointer.report_completed(wait=True)
        is_finite = self._history.check()
        metrics = {}
        preempted_step = None
        if is_finite and "preemption" in requested:
            self._work_source.raise_if_failed(is_saved=self._checkpointer.has_saved)
            self._checkpointer.raise_if_failed()
            preempted_step = self._work_source.completed_steps
        elif is_finite:
            metrics = self._finish()
        return self._result(metrics, first_step, preempted_step)

    def _should_stop(self, requested: set[RequestKind]) -> bool:
        stop_requests = requested - {"checkpoint", "reserve"}
        return bool(stop_requests) or self._history.nonfinite_step is not None

    def _get_work(self) -> StepInput:
        # The step begins first, because getting work can take time and draw random numbers.
        step = self._work_source.completed_steps
        self._clock.begin_step(synchronize=not self._worker.defers_reads)
        self._reporter.begin_step(step, self._clock.step_begin)
        self._run_model.forget_job_mean()
        self._runner.begin(step)
        return self._work_source.get_work()

    def _step(self, work: StepInput) -> StepResult:
        self._announce_pause(work.step)
        result = self._runner.run(work, self._work_source.recover)
        self._work_source.finish_work()
        self._complete_before_pause(work.step)
        return self._runner.end(work.step, result, self._clock)

    def _commit(self, work: StepInput, result: StepResult) -> int | None:
        """Count the step, and return its index in the job. Return None if training has diverged."""
        is_observed = self._reporter.logs(work.step) or self._reporter.evaluates(work.step)
        synchronize = is_observed or not self._worker.defers_reads
        self._history.add(work.step, result)
        if not self._history.check(leave=0 if synchronize else 1):
            return None
        self._work_source.commit(work)

        step = self._work_source.completed_steps - 1
        self._clock.end_step(synchronize=synchronize)
        if synchronize and result.deferred_loss is not None:
            result = replace(result, loss=self._history.losses[-1], deferred_loss=None)
        self._reporter.end_step(step, result, self._clock.step_begin, self._clock.step_end)
        return step

    def _report(self, step: int) -> set[RequestKind]:
        """Log `step`, and return what the workers must do after it, such as save or stop."""
        self._reporter.run_callbacks(step)
        requested = self._reporter.take_due_requests(step)
        if self._work_source.has_left:
            requested.add("preemption")
        return requested

    def _announce_pause(self, step: int) -> None:
        """Tell hooks that look ahead if the weights after `step` must contain its own update."""
        worker = self._worker
        if not isinstance(worker, HookedWorker) or worker.step_hooks.look_ahead is None:
            return
        # Otherwise `finish` applies the last mean, with the same result.
        task = self._trainer.task
        follows_weights = task.after_step is not None or task.ema_decay is not None
        ends_training = follows_weights and step + 1 == self._trainer.steps
        if ends_training or self._reporter.evaluates(step) or self._checkpointer.is_scheduled_after(step):
            worker.step_hooks.look_ahead.expect_pause()

    def _complete_before_pause(self, step: int) -> None:
        """Finish within `step` the work that would otherwise end during a pause after it, and so take no time."""
        if self._reporter.evaluates(step) and isinstance(self._worker, SendsWeightsToEvaluate):
            self._worker.send_weights()
        has_pauses = self._checkpointer.is_enabled or self._trainer.targets is not None
        if not has_pauses or not isinstance(self._worker, HookedWorker):
            return
        steps = [step]
        # The timed steps must not both take over work from the warm-up and leave none behind, or the reverse.
        edges = [self._trainer.strategy.profiling_steps, self._trainer.steps - 1]
        if step in edges and not self._targets.can_stop_early:
            steps = edges
        saves = any(self._checkpointer.is_scheduled_after(index) for index in steps)
        if saves or any(self._reporter.evaluates(index) for index in steps):
            self._worker.step_hooks.apply_pending_updates()
        if saves:
            self._worker.step_hooks.wait_for_transfers()

    def _finish(self) -> dict[str, float]:
        """Complete the training, save the final model if requested, and return its metrics on the evaluating worker."""
        steps = self._work_source.completed_steps
        self._run_model.forget_job_mean()
        self._evaluator.compare_final_replicas(steps)
        self._has_left_early = not self._work_source.finish(self._guard.finish_worker)
        end = 0.0
        if self._targets.can_stop_early:  # reading the clock waits for the GPU
            end = self._clock.now("finish")
        self._guard.finish()
        if self._trainer.weights_folder is not None:
            self._checkpointer.save_final_weights(self._trainer.weights_folder, self._trainer.disks)
        metrics = self._evaluator.evaluate_final(steps, end)
        self._reporter.end(self._work_source.job_steps, metrics)
        return metrics

    def _result(self, metrics: dict[str, float], first_step: int, preempted_step: int | None) -> WorkerResult:
        sharded = self._loader if isinstance(self._loader, ShardedBatches) else None
        job_history = self._work_source.job_history
        return WorkerResult(
            losses=self._history.losses,
            samples=self._history.samples,
            metrics=metrics,
            notes=self._notes(),
            warnings=[*self._guard.notes, *self._evaluator.warnings, *self._runner.warnings()],
            data_notes=[] if sharded is None else sharded.notes,
            stream_epochs=[] if sharded is None else sharded.stream_epochs,
            evaluations=list(self._reporter.monitor.evaluations.items()),
            evaluation_times=self._evaluator.snapshot_times,
            budget_batches=None if self._budget is None else self._budget.num_batches,
            has_own_data=self._budget is not None and self._budget.has_own_data,
            replica_metrics=self._run_model.replica_metrics,
            client_metrics=self._run_model.client_metrics,
            own_model_metrics=self._run_model.own_model_metrics,
            reached=self._reporter.monitor.reached,
            nonfinite_step=self._history.nonfinite_step,
            resumed_from_step=first_step or None,
            preempted_step=preempted_step,
            job_losses={} if job_history is None else job_history.losses,
            job_events=[] if job_history is None else job_history.events,
            job_steps=self._work_source.job_steps,
            has_left_early=self._has_left_early,
            changes=[] if self._adapter is None else list(self._adapter.changes),
        )

    def _notes(self) -> list[str]:
        notes = [*self._worker.notes, *self._sharing_notes]
        if self._batch_sizes is not None and not self._trainer.node_role.is_elastic:
            notes.append(describe_batch_split(self._batch_sizes))
        if self._compiled_blocks is not None:
            notes += self._compiled_blocks.notes()
        notes += self._checkpointer.notes()
        notes += self._work_source.notes()
        return notes
