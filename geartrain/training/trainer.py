"""The built-in training loop, which binds a strategy to a rank, runs the steps and always cleans up.

`_WorkerLoop._train` is the loop over steps. The step itself is in `core/training_step.py`.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from geartrain.common.errors import ConfigurationError, NonFiniteLossError, PreemptedError, RunError, TaskError
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import RankView
from geartrain.training.batch_split import describe_batch_split, split_global_batch
from geartrain.training.callbacks import Callback
from geartrain.training.checkpoint.disks import SHARED_DISK, Disks, check_whole_replicas
from geartrain.training.checkpoint.final_model import write_final_weights, write_unsharded_weights
from geartrain.training.checkpoint.manager import CheckpointConfig, CheckpointManager
from geartrain.training.compilation import CompiledBlocks
from geartrain.training.core.backward import first_element
from geartrain.training.core.compute_accounting import force_op_timing, untimed
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import LoopEvent
from geartrain.training.core.deferred_read import DeferredRead
from geartrain.training.core.hooks import hint_if_slow
from geartrain.training.core.optimizer_step import collect_optimizers
from geartrain.training.core.parameter_guard import ParameterGuard
from geartrain.training.core.protocols import (
    EndsEarly,
    EvaluatesAcrossWorkers,
    HasOptimizerStep,
    PreparesData,
    SendsWeightsToEvaluate,
)
from geartrain.training.core.quorum import unsupported_strategy_error
from geartrain.training.core.services import ServicePlacement
from geartrain.training.core.strategy import (
    OnLostWorker,
    Strategy,
    check_batch_size,
    check_supports_meta,
    check_task_kind,
)
from geartrain.training.core.strategy_metrics import checked_metrics
from geartrain.training.core.sync_batch_norm import (
    SyncBatchNormMode,
    check_sync_batch_norm,
    join_own_group,
    list_data_parallel_groups,
)
from geartrain.training.core.training_step import HookedWorker
from geartrain.training.core.worker import Service, StepResult, Worker
from geartrain.training.early_stopping import ReachedTarget, StoppingTargets
from geartrain.training.moving_average import MovingAverage
from geartrain.training.plateau import PlateauSchedule
from geartrain.training.reporting import StepReporter
from geartrain.training.requests import PREEMPTED, RequestKind
from geartrain.training.rounds import ClientPlan, Rounds, plan_clients
from geartrain.training.run_model import RunModel, check_eval_mode
from geartrain.training.step_time import measure_step_times
from geartrain.training.task.batch import Batches
from geartrain.training.task.client_batches import ClientBatches
from geartrain.training.task.definition import Task
from geartrain.training.task.evaluation import evaluate_metrics, with_loss
from geartrain.training.task.loss_group import loss_group, without_collectives
from geartrain.training.task.rng import seed_rng
from geartrain.training.task.sharded_batches import ShardedBatches
from geartrain.training.task.stream import check_shards_can_be_shared
from geartrain.training.task_host import QuorumConfig, TaskHost, describe_rounds
from geartrain.training.trace.rank_log import RunRecord

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class WorkerResult:
    """The outcome of training on one worker.

    The global loss is the sample-weighted mean of the workers' losses. The logs record the loss and the number of
    samples of each step.

    Attributes:
        losses: This worker's mean loss per step (None on meta tensors). Includes the steps before a resume, unless the
            number of workers changed.
        samples: Number of samples processed.
        metrics: The task's metrics for the final model. Empty except on the lowest live rank.
        notes: See `Worker.notes`.
        warnings: See `RunResult.warnings`. Unlike `notes`, these differ between workers.
        data_notes, stream_epochs: See `ShardedBatches`. These differ between workers too.
        evaluations: `(step, metrics)` for each periodic evaluation.
        replica_metrics: See `RunResult`. Each step is known to at least one worker.
        client_metrics, own_model_metrics: What the run's final model, and the clients' own, score on their data.
        reached: When the targets were met, or None.
        nonfinite_step: The step in which the weights, or another worker's loss, became NaN or infinite.
        resumed_from_step: Steps completed before resuming, or None if the run started from scratch.
        preempted_step: Steps completed when all workers saved and exited because the job was pre-empted, or None.
    """

    losses: list[float | None] = field(default_factory=list)
    samples: int = 0
    metrics: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    data_notes: list[str] = field(default_factory=list)
    stream_epochs: list[int] = field(default_factory=list)
    evaluations: list[tuple[int, dict[str, float]]] = field(default_factory=list)
    replica_metrics: dict[int, dict[str, dict[str, float]]] = field(default_factory=dict)
    client_metrics: dict[int, dict[str, float]] = field(default_factory=dict)
    own_model_metrics: dict[int, dict[str, float]] = field(default_factory=dict)
    reached: ReachedTarget | None = None
    nonfinite_step: int | None = None
    resumed_from_step: int | None = None
    preempted_step: int | None = None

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
        seed: Seed for the data order. The weights are initialized from the run's seed.
        evaluate: Compute the metric on worker 0 at the end. Takes no virtual time.
        evaluate_training_set: If the task has no metric, evaluate its loss on some training samples.
        compile: Compile each block of the model; see `CompiledBlocks`.
        checkpoints: Checkpoint and resume configuration.
        disks: Which ranks see the same folders for checkpoints and weights.
        targets: Early stopping and periodic evaluation.
        plateau_mode: The `mode` of the task's `ReduceLROnPlateau`, to step it after each periodic evaluation.
        worker_speeds: Relative node speeds, to which local batch sizes are proportional. None splits batches evenly.
        measures_speeds: Whether the workers measure their speeds before they train, instead of `worker_speeds`.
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
        quorum: The job that these ranks join as one host, if any. `batch` is then that of this host.

    Calling it returns a `WorkerResult` on a worker, and None on a service.

    Raises:
        NonFiniteLossError: On the worker whose loss became NaN or infinite. The others return their results so far.
    """

    strategy: Strategy
    task: Task
    steps: int
    batch: int
    seed: int = 0
    evaluate: bool = True
    evaluate_training_set: bool = False
    compile: bool = False
    checkpoints: CheckpointConfig | None = None
    disks: Disks = SHARED_DISK
    targets: StoppingTargets | None = None
    plateau_mode: str | None = None
    worker_speeds: Sequence[float] | None = None
    measures_speeds: bool = False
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
    quorum: QuorumConfig | None = None

    @property
    def data_seed(self) -> int:
        """The seed of the data order, which differs between the hosts of a quorum."""
        return self.seed if self.quorum is None else self.quorum.seed

    def check(self, num_workers: int, seed: int = 0) -> None:
        """Validate the configuration before any rank starts. Raises `ConfigurationError` if it is invalid."""
        self._check_options(num_workers, seed)
        self.client_plan(num_workers)
        self.task.check_model()
        self.strategy.check_task(self.task, num_workers)

    def _check_options(self, num_workers: int, seed: int) -> None:
        check_task_kind(self.strategy, self.task)
        check_batch_size(self.strategy, num_workers, self.batch)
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
    def on_lost_worker(self) -> OnLostWorker:
        """The strategy's behavior when a worker is lost."""
        return self.strategy.on_lost_worker

    @property
    def has_changing_members(self) -> bool:
        """Whether simulated nodes may leave and join during the run. Synchronized batch norm needs all of them."""
        return self.strategy.can_skip_steps and not self.task.sync_batch_norm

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
        """Whether SIGTERM, SIGUSR1 and Ctrl-C make the workers save a checkpoint before they exit."""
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
            "data order": self.data_seed,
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
        if ctx.role == "worker":
            batch_sizes = self.local_batch_sizes(ctx)
            with untimed():
                rounds = Rounds(ctx, self.strategy, self.client_plan(ctx.num_workers))
        if self.quorum is not None:
            ctx.join_quorum(self.quorum.lighthouse, self.quorum.timeout, self.quorum.seed)
        with collect_optimizers() as optimizers:
            participant = worker or ctx.bind(self.strategy, self.task)
        check_eval_mode(self.strategy, participant, optimizers)
        plateau = None
        if self.plateau_mode is not None:
            plateau = PlateauSchedule(ctx, self.task, self.plateau_mode, optimizers)
        checkpoint_manager = None
        if self.checkpoints:
            checkpoint_manager = CheckpointManager(
                self.checkpoints, self.resume_compatibility_fields(ctx.seed), ctx, self.strategy, self.task, self.disks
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
            if self.disks.are_separate:
                check_whole_replicas(ctx, self.disks, participant.model_state_dict())
            return _WorkerLoop(self, ctx, participant, rounds, batch_sizes, checkpoint_manager, plateau).run()
        finally:
            if ctx.quorum is not None:
                ctx.quorum.close()
            if checkpoint_manager:
                checkpoint_manager.close()
            participant.close()


def check_finished(record: RunRecord) -> None:
    """Raise `RunError` unless the `Trainer` that produced `record` ran to its end, and so has a final model."""
    results = [result for result in record.results if result is not None]  # services and lost workers have none
    nonfinite_steps = [result.nonfinite_step for result in results if result.nonfinite_step is not None]
    exit_steps = [result.preempted_step for result in results]
    exit_step = max(filter(None, exit_steps), default=None)
    error: RunError
    if nonfinite_steps:
        error = NonFiniteLossError(
            f"the weights became NaN or infinite in step {nonfinite_steps[0]}; lower the learning rate"
        )
    elif record.interrupted == PREEMPTED:
        error = PreemptedError(
            "the job was pre-empted, and a worker did not finish its step in time for a checkpoint\n"
            "  continue from the previous one with {}",
            Option("resume", True),
        )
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


def paused_time_values(seconds: float) -> dict[str, float]:
    """Return what a step logs about the pauses before it."""
    seconds = round(seconds, 9)  # a resumed run recomputes it with another rounding error
    return {"paused_seconds": seconds} if seconds else {}


def make_worker_batches(config: Trainer, ctx: Context, sizes: Sequence[int] | None) -> Batches:
    """Return this worker's data loader. `sizes` are the `Trainer.local_batch_sizes`."""
    shard_index, num_shards = config.strategy.data_shard(ctx.rank, ctx.num_workers)
    plan = config.client_plan(ctx.num_workers)
    if plan.source is None:
        batches = config.task.batches(shard_index, num_shards, config.batch, config.data_seed)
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
    if isinstance(batches, ShardedBatches) and batches.source.is_stream and num_shards < ctx.num_workers:
        check_shards_can_be_shared(batches.source, num_shards, ctx.num_workers)
    if sizes is not None:
        # A user's loader may implement `Batches` without inheriting the default method, which explains the problem.
        set_sizes = getattr(type(batches), "set_local_batch_sizes", Batches.set_local_batch_sizes)
        set_sizes(batches, sizes)
    return batches


@dataclass(frozen=True)
class _UncheckedStep:
    """A step whose loss the host has not looked at. `flag` is not finite if another worker's loss was not."""

    step: int
    loss: DeferredRead | float | None
    flag: DeferredRead | float


class _WorkerLoop:
    """Runs the training steps of one worker.

    Its timestamps exclude pauses for checkpointing and, unless `charge_evaluation` is set, for evaluation.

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
    ) -> None:
        self._plateau = plateau
        self._trainer = trainer
        self._ctx = ctx
        self._worker = worker
        self._checkpoint_manager = checkpoint_manager
        self._batch_sizes = batch_sizes
        with untimed():  # only the first rank in a process loads the dataset, so do not count that time
            self._batches = make_worker_batches(trainer, ctx, batch_sizes)
            if isinstance(worker, PreparesData):
                worker.prepare_data(self._batches)
        self._rounds = rounds
        rounds.attach(worker, self._batches)
        self._early_ending_worker = worker if isinstance(worker, EndsEarly) else None
        self._compiled_blocks = CompiledBlocks(trainer.task, worker.model) if trainer.compile else None
        self._defers_reads = ctx.has_own_gpu and worker.can_defer_reads
        worker.defers_reads = self._defers_reads
        self._unchecked_steps: deque[_UncheckedStep] = deque()
        self._nonfinite_step: int | None = None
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
        self._optimizer: Optimizer | None = None
        if isinstance(worker, HasOptimizerStep):
            self._optimizer = worker.optimizer_step.optimizer
        self._steps_at_zero_lr = 0  # in a row
        self._evaluation_warnings: list[str] = []
        self._nonfinite_flag_param = worker.nonfinite_flag_param
        self._rng_stream, _ = trainer.strategy.data_shard(ctx.rank, ctx.num_workers)
        self._data_group = None  # the workers that run the same forward passes on the other shards of the batch
        may_communicate = trainer.task.sync_batch_norm or not ctx.uses_meta_tensors
        has_fixed_passes = trainer.strategy.can_skip_steps or not trainer.strategy.requirements.dynamic_batch_size
        if may_communicate and has_fixed_passes:
            list_groups = partial(list_data_parallel_groups, trainer.strategy, ctx.num_workers)
            rank_groups = ctx.control_plane.compute_once(("data groups", str(trainer.strategy)), list_groups)
            self._data_group = join_own_group(ctx, rank_groups)
        self._loss_group: ProcessGroup | RankView | None = self._data_group
        if self._data_group is not None and rounds.reason_to_skip_step is not None:
            self._loss_group = without_collectives(self._data_group, rounds.reason_to_skip_step)
        self._batch_norm_mode: AbstractContextManager[Any] = nullcontext()
        if trainer.task.sync_batch_norm:
            self._batch_norm_mode = SyncBatchNormMode(self._data_group)
        self._losses: list[float | None] = []
        self._samples = 0
        self._paused_seconds = 0.0

        if trainer.targets and ctx.uses_meta_tensors:
            raise ConfigurationError("a timing-only run (meta=True) has no loss and no metric; leave out the targets")
        self._targets = trainer.targets or StoppingTargets()
        self._reporter = StepReporter(trainer, ctx, worker)
        self._monitor = self._reporter.monitor
        if trainer.hint_after is not None and isinstance(worker, HookedWorker):
            hint_if_slow(trainer.strategy, worker.step_hooks, ctx, worker.model, trainer.hint_after, trainer.task)
        self._host: TaskHost | None = None
        if ctx.quorum is not None:
            if not (ctx.quorum.has_membership and isinstance(worker, HookedWorker)):
                raise unsupported_strategy_error(trainer.strategy)
            job = {"strategy": str(trainer.strategy), "steps": str(trainer.steps), "seed": str(ctx.seed)}
            first_batch = make_worker_batches(trainer, ctx, batch_sizes).take()
            self._host = TaskHost(ctx.quorum, worker, self._guard, self._average, job, trainer.batch, first_batch)

    def run(self) -> WorkerResult:
        try:
            # Simulated ranks are threads, which must not fork, and loading takes them no virtual time.
            if isinstance(self._batches, ShardedBatches) and not self._ctx.control_plane.has_virtual_clock:
                with self._batches.prefetching():
                    return self._train()
            return self._train()
        except RuntimeError:
            self._reporter.agreement.raise_if_abandoned()  # then a pre-empted peer has broken off the exchange
            raise
        finally:
            self._reporter.agreement.close()

    def _train(self) -> WorkerResult:
        trainer = self._trainer
        reporter = self._reporter
        first_step = self._resume()
        reporter.start(first_step)
        # The host of a quorum needs no reserve: it gives up the exchange, and finishes its step alone.
        if self._checkpoint_manager and self._checkpoint_manager.can_keep_reserve and self._host is None:
            reporter.agreement.keep_reserves(trainer.strategy.steps_per_period, self._checkpoint_manager.write_reserve)
        completed_steps = first_step
        requested: set[RequestKind] = set()
        end = 0.0
        host = self._host
        if host is not None:
            host.begin(first_step)
        while completed_steps < trainer.steps and not self._has_completed_schedule():
            step = completed_steps
            # Reading the clock waits for the GPU too. Times that nothing needs stay those of the last reading.
            begin = end if self._defers_reads and step > first_step else self._now("step begin")
            catches_up = not self._defers_reads or reporter.logs(step) or reporter.evaluates(step)
            reporter.begin_step(step, begin)
            result = self._step(step)
            if not self._check_losses(leave=0 if catches_up else 1):
                break
            if host is not None:
                step = host.end_step()  # a host that has just joined skips to the step of the others
                if host.quorum.final_step is not None:
                    break
            completed_steps = step + 1
            end = begin
            if catches_up:
                end = self._now("step end")
                if result.deferred_loss is not None:
                    result = replace(result, loss=self._losses[-1], deferred_loss=None)
            reporter.end_step(step, result, begin, end)
            if reporter.evaluates(step):
                with force_op_timing() if self._targets.charge_evaluation else untimed():
                    self._evaluate(step, end)
            reporter.run_callbacks(step)
            requested = reporter.take_due_requests(step)
            if host is not None and host.quorum.has_left:
                requested.add("preemption")
            self._save_if_due(step, requested)
            if requested - {"checkpoint", "reserve"} or self._nonfinite_step is not None:
                break

        self._report_checkpoints(wait=True)
        is_finite = self._check_losses()
        preempted_step = completed_steps if is_finite and "preemption" in requested else None
        metrics = {}
        if host is not None and preempted_step is not None:
            host.raise_if_lost(is_saved=self._checkpoint_manager is not None)
        if is_finite and preempted_step is None:
            metrics = self._finish(completed_steps)
            reporter.end(completed_steps if host is None else host.step, metrics)
        sharded = self._batches if isinstance(self._batches, ShardedBatches) else None
        return WorkerResult(
            losses=self._losses,
            samples=self._samples,
            metrics=metrics,
            notes=self._notes(),
            warnings=self._warnings(),
            data_notes=[] if sharded is None else sharded.notes,
            stream_epochs=[] if sharded is None else sharded.stream_epochs,
            evaluations=list(self._monitor.evaluations.items()),
            replica_metrics=self._run_model.replica_metrics,
            client_metrics=self._run_model.client_metrics,
            own_model_metrics=self._run_model.own_model_metrics,
            reached=self._monitor.reached,
            nonfinite_step=self._nonfinite_step,
            resumed_from_step=first_step or None,
            preempted_step=preempted_step,
        )

    def _notes(self) -> list[str]:
        notes = list(self._worker.notes)
        if self._batch_sizes is not None:
            notes.append(describe_batch_split(self._batch_sizes))
        # A simulated GPU runs compiled code eagerly, and estimates what fusion would save.
        if self._compiled_blocks is not None and not self._ctx.control_plane.has_virtual_clock:
            notes += self._compiled_blocks.notes()
        if self._checkpoint_manager:
            notes += self._checkpoint_manager.resume_notes()
        if self._host is not None:
            notes.append(describe_rounds(self._host.quorum.rounds_by_num_hosts))
        return notes

    def _warnings(self) -> list[str]:
        warnings = [*self._guard.notes, *self._evaluation_warnings, *self._average.warnings(self._trainer.steps)]
        if isinstance(self._worker, HookedWorker) and self._worker.optimizer_step.scaler:
            warnings += self._worker.optimizer_step.scaler.notes()
        # Many schedules begin or end with one such step. A task that knows its schedule has warned before training.
        if self._steps_at_zero_lr > 1 and not self._trainer.task.warnings_for_steps(self._trainer.steps):
            warnings.append(f"the last {self._steps_at_zero_lr} steps had a learning rate of 0; lengthen the schedule")
        return warnings

    def _has_zero_lr(self) -> bool:
        if self._optimizer is None:
            return False
        rates = [group.get("lr") for group in self._optimizer.param_groups]
        # Reading a rate that is a tensor would wait for the GPU.
        return all(not isinstance(rate, Tensor) and rate == 0 for rate in rates)

    def _has_completed_schedule(self) -> bool:
        worker = self._early_ending_worker
        return worker is not None and worker.has_completed_schedule(self._trainer.steps)

    def _finish(self, steps: int) -> dict[str, float]:
        """Complete the training, save the final model if requested, and return its metrics on the evaluating worker."""
        trainer = self._trainer
        # A run stops one step after it has met a target. That step of a new round says nothing about the replicas.
        # All workers must decide alike, but only one knows yet if the evaluation after the last step has met it.
        has_stopped_early = self._targets.can_stop_early and steps < trainer.steps
        if trainer.evaluate and (not has_stopped_early or trainer.strategy.steps_per_period == 1):
            self._run_model.compare_final_replicas(steps)
        if self._host is None:
            self._guard.finish_worker()
        else:
            self._host.finish(self._guard.finish_worker)
        end = self._now("finish") if self._targets.can_stop_early else 0.0  # reading the clock waits for the GPU
        self._guard.finish()
        if trainer.weights_folder:
            manager = self._checkpoint_manager
            select = manager.without_rebuilt_parameters if manager else dict
            with self._run_model.as_averaged_weights():
                write_final_weights(self._ctx, self._worker, trainer.weights_folder, select, trainer.disks)
        if not trainer.evaluate:
            if trainer.targets:
                self._run_model.wait_for_evaluations()
                self._reporter.is_leader()  # reads them
            return {}
        self._run_model.prepare_evaluation()
        if not self._reporter.is_leader() or self._ctx.uses_meta_tensors:
            return {}
        with untimed(), self._run_model.evaluation_model() as model:
            self._run_model.evaluate_clients(model)
            metrics = self._compute_metrics(model)
            if trainer.evaluate_training_set and not metrics and trainer.task.num_train_samples():
                try:
                    metrics = with_loss(trainer.task, model, metrics)
                except Exception as error:  # nobody asked for this, and the loss may work in training mode only
                    self._evaluation_warnings.append(
                        f"the merged model was not checked, since its loss raised {type(error).__name__} in eval mode; "
                        "the losses shown are those of the workers' own models"
                    )
        if self._targets.can_stop_early and self._monitor.reached is None:
            # The last chance to meet the targets. The other workers have finished, and need not hear of it.
            self._reporter.read_start_time()
            self._monitor.record_evaluation(steps - 1, self._crossing(metrics), end, metrics, is_final=True)
        return metrics

    def _compute_metrics(self, model: nn.Module) -> dict[str, float]:
        task = self._trainer.task
        if isinstance(self._worker, EvaluatesAcrossWorkers) and self._worker.distributed_metrics is not None:
            metrics = self._worker.distributed_metrics
        else:
            metrics = evaluate_metrics(task, model)
        if self._targets.metric is not None and not metrics:
            raise TaskError(f"task {task.name!r} has no metric; give a loss as the target")
        if self._targets.loss is not None or self._trainer.plateau_mode == "min":
            return with_loss(task, model, metrics)
        return metrics

    def _now(self, event: LoopEvent) -> float:
        return self._ctx.control_plane.loop_time(self._ctx.clock.now, event) - self._paused_seconds

    def _step(self, step: int) -> StepResult:
        ctx = self._ctx
        ctx.mark_step(step, "begin")
        if not ctx.uses_meta_tensors:
            # Random numbers depend only on the seed, the data shard and the step. So they stay correct after resuming
            # with another layout, where saved generator states would not.
            seed = ctx.seed if ctx.quorum is None else ctx.quorum.seed
            seed_rng(derive_seed(seed, self._rng_stream, f"step {step}"))
        if self._has_zero_lr():
            self._steps_at_zero_lr += 1
        else:
            self._steps_at_zero_lr = 0
        if self._rounds.begin_step(step):
            with self._batch_norm_mode, loss_group(self._loss_group):
                result = self._guard.step(step, self._batches)
        else:
            with self._rounds.skipping():
                result = self._guard.skip_step(step)
        self._average.update()
        self._rounds.end_step()
        self._complete_before_pause(step)

        if result.values:
            result = replace(result, values=checked_metrics(result.values))
        loss = result.deferred_loss or result.loss
        values: dict[str, Any] = {"loss": loss, "samples": result.samples}
        if result.items is not None:
            values["items"] = result.items
        if result.staleness is not None:
            values["staleness"] = result.staleness
        values |= paused_time_values(self._paused_seconds)
        ctx.mark_step(step, "end", **values, **result.values)

        self._samples += result.samples
        self._unchecked_steps.append(_UncheckedStep(step, loss, self._read_nonfinite_flag()))
        return result

    def _complete_before_pause(self, step: int) -> None:
        """Finish within `step` the work that would otherwise end during a pause after it, and so take no time."""
        if self._reporter.evaluates(step) and isinstance(self._worker, SendsWeightsToEvaluate):
            self._worker.send_weights()
        has_pauses = self._checkpoint_manager is not None or self._trainer.targets is not None
        if not has_pauses or not isinstance(self._worker, HookedWorker):
            return
        steps = [step]
        # The timed steps must not both take over work from the warm-up and leave none behind, or the reverse.
        edges = [self._trainer.strategy.profiling_steps, self._trainer.steps - 1]
        if step in edges and not self._targets.can_stop_early:
            steps = edges
        manager = self._checkpoint_manager
        saves = manager is not None and any(manager.is_due(index + 1) for index in steps)
        if saves or any(self._reporter.evaluates(index) for index in steps):
            self._worker.step_hooks.apply_pending_updates()
        if saves:
            self._worker.step_hooks.wait_for_transfers()

    def _read_nonfinite_flag(self) -> DeferredRead | float:
        if self._ctx.uses_meta_tensors:
            return 0.0
        with untimed():
            flag = first_element(self._nonfinite_flag_param.detach())
            return DeferredRead(flag) if self._defers_reads and flag.is_cuda else flag.item()

    def _check_losses(self, leave: int = 0) -> bool:
        """Record the losses of all steps but the last `leave`, and return whether those of all workers were finite.

        Raises:
            NonFiniteLossError: If this worker's was not. The others learn of that from their weights.
        """
        rank = self._ctx.rank
        while len(self._unchecked_steps) > leave and self._nonfinite_step is None:
            unchecked = self._unchecked_steps.popleft()
            loss = None if unchecked.loss is None else float(unchecked.loss)
            self._losses.append(loss)
            if loss is not None and not math.isfinite(loss):
                if self._defers_reads:
                    self._worker.apply_pending_updates()  # the others may still need its part of the exchange
                advice = self._checkpoint_manager.rescue_advice() if self._checkpoint_manager else ""
                raise NonFiniteLossError(
                    f"the loss of worker {rank} became {loss} in step {unchecked.step} ({self._trainer.strategy}).\n"
                    f"  lower the learning rate, check the samples of that step, or try another seed{advice}",
                    rank=rank,
                    step=unchecked.step,
                )
            if not math.isfinite(float(unchecked.flag)):
                self._nonfinite_step = unchecked.step
                self._reporter.abandon()
        return self._nonfinite_step is None

    # --- targets ----------------------------------------------------------------------------------------------------

    def _evaluate(self, step: int, step_end: float) -> None:
        """Evaluate the run's model on one worker and share the metrics.

        Outside simulation, the other workers pause too, so that waiting for it does not inflate their step times.
        """
        ctx = self._ctx
        has_real_clock = not ctx.control_plane.has_virtual_clock
        pause_start = ctx.control_plane.loop_time(ctx.clock.now, "pause")
        if has_real_clock or self._plateau:
            self._worker.pause()
        self._worker.apply_pending_updates()
        # A race to a target evaluates often, and needs only the run's model.
        compares_replicas = not self._targets.can_stop_early
        has_model = self._run_model.prepare_periodic_evaluation(step + 1, compares_replicas=compares_replicas)
        if has_real_clock:
            self._reporter.wait_for_evaluation(step)

        metrics = None
        evaluates = self._reporter.is_leader()
        if self._run_model.last_worker_evaluates:
            evaluates = has_model
            if self._targets.charge_evaluation:
                ctx.clock.now()  # who pays depends on the network, and a run that reads the clock is not replayed
        if evaluates and self._monitor.last_evaluated_step < step:
            with untimed(), self._run_model.evaluation_model() as model:
                metrics = self._compute_metrics(model)
                timestamp = self._now("step end") if self._targets.charge_evaluation else step_end
                crossing = self._crossing(metrics)
                if crossing is not None and self._monitor.reached is None:
                    self._save_target_weights(model)
            self._reporter.post_evaluation(step, metrics, crossing, timestamp)
        # An extra evaluation of the last step must not count, since the run may be continued from there.
        if self._plateau and self._targets.evaluates_after(step + 1, self._trainer.strategy.steps_per_period):
            self._plateau.step(step + 1, metrics)
        if not self._targets.charge_evaluation:
            self._paused_seconds += ctx.control_plane.loop_time(ctx.clock.now, "resume") - pause_start

    def _save_target_weights(self, model: nn.Module) -> None:
        folder = self._trainer.target_weights_folder
        if folder is None:
            return
        with force_op_timing(False), untimed():  # takes no virtual time, even if evaluation does
            state_dict = {}
            for name, value in model.state_dict().items():
                if isinstance(value, Tensor):
                    value = value.to("cpu", copy=True)  # reads the weights that `evaluation_model` loads on demand
                state_dict[name] = value
            write_unsharded_weights(state_dict, folder)

    def _crossing(self, metrics: dict[str, float]) -> float | None:
        return self._targets.crossing(self._monitor.last_evaluation, metrics, self._trainer.task.lower_is_better)

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def _save_if_due(self, step: int, requested: set[RequestKind]) -> None:
        manager = self._checkpoint_manager
        if manager is None:
            return
        self._report_checkpoints()
        completed_steps = step + 1
        ends_early = "stop" in requested or self._has_completed_schedule()
        if requested & {"checkpoint", "preemption"}:
            # The grace period of a pre-empted job may be too short to average the replicas over a slow link.
            is_hurried = "preemption" in requested and not self._reporter.evaluates(step)
            self._save(manager, completed_steps, averages=not is_hurried)
        elif manager.is_due(completed_steps, ends_early=ends_early, evaluated=self._reporter.evaluates(step)):
            if "target" in requested:
                logger.debug("Skipping the checkpoint of step %d, because training stops there", completed_steps)
            else:
                self._save(manager, completed_steps)
        elif "reserve" in requested and completed_steps < self._trainer.steps:
            self._save(manager, completed_steps, averages=False, in_reserve=True)

    def _save(
        self, checkpoint_manager: CheckpointManager, steps: int, *, averages: bool = True, in_reserve: bool = False
    ) -> None:
        if not self._check_losses():
            return
        pause_start = self._ctx.clock.now()
        self._worker.apply_pending_updates()  # state must not change after the checkpoint barrier
        self._worker.pause()
        self._report_checkpoints(wait=True)  # before the new one can replace it
        state = partial(self._state, pause_start - self._paused_seconds, averages)
        checkpoint_manager.save(
            steps, state, lambda: self._monitor.evaluations.get(steps - 1, {}), in_reserve=in_reserve
        )
        self._report_checkpoints()
        self._paused_seconds += self._ctx.clock.now() - pause_start
        if not in_reserve:
            self._reporter.agreement.checkpoint_saved()

    def _report_checkpoints(self, *, wait: bool = False) -> None:
        """Tell the callbacks of newly completed checkpoints, and raise the error of one in the background."""
        manager = self._checkpoint_manager
        if manager is None:
            return
        if wait:
            manager.wait()
        for steps, path in manager.take_completed().items():
            self._reporter.checkpoint_saved(steps, path)

    def _state(self, training_time: float, averages: bool) -> dict[str, Any]:
        self._rounds.prepare_checkpoint()
        worker_state = {**self._worker.state_dict(), **self._average.state_dict()}
        return {
            "worker": self._run_model.with_mean(worker_state) if averages else worker_state,
            "replica_metrics": self._run_model.replica_metrics,
            "batches": self._batches.state_dict(),
            "rounds": self._rounds.state_dict(),
            "guard": self._guard.state_dict(),
            **self._reporter.state_dict(),
            "losses": self._losses,
            "samples": self._samples,
            "time": training_time,
        }

    def _resume(self) -> int:
        """Load the checkpoint, if any, and return the index of the first step to run."""
        checkpoint_manager = self._checkpoint_manager
        if checkpoint_manager is None:
            return 0
        checkpoint_manager.restore(self._worker, partial(self._load_state, checkpoint_manager))
        return checkpoint_manager.first_step

    def _load_state(self, checkpoint_manager: CheckpointManager, state: dict[str, Any]) -> None:
        average = state["worker"].pop("ema", {})
        self._worker.load_state_dict(state["worker"])
        self._average.load(average)
        self._run_model.replica_metrics = dict(state["replica_metrics"])
        self._guard.load_state_dict(state["guard"])
        if isinstance(self._batches, ShardedBatches):
            self._batches.load_state_dict(state["batches"], checkpoint_manager.read_data_positions())
        else:
            self._batches.load_state_dict(state["batches"])
        if checkpoint_manager.has_same_layout:
            self._rounds.load_state_dict(state["rounds"])
        else:
            self._rounds.load_other_layout(checkpoint_manager.read_client_states())
        self._reporter.load_state_dict(state)
        if checkpoint_manager.has_same_layout:  # otherwise the saved losses are those of another worker
            self._losses = [None if loss is None else float(loss) for loss in state["losses"]]
            self._samples = int(state["samples"])
        self._paused_seconds = checkpoint_manager.checkpoint_time - state["time"]
