"""Saves and restores the state of every rank.

Model and optimizer go into one PyTorch distributed checkpoint, and the rest into files of each rank. All workers save
after the same step. That barrier is the only cost in virtual time, and it affects the run if the strategy lets workers
drift apart.

Training pauses while each rank checks its state and copies it to host memory. A thread then writes the copy; see
`writer.py`. A state with NaN or infinite weights ends the run instead of replacing a checkpoint. A resumed run's clock
continues from the time of the checkpoint. See `files.py` for the layout.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.files import (
    CheckpointMetadata,
    checkpoint_path,
    read_checkpoint_metadata,
    remove_checkpoints_after,
)
from geartrain.checkpoint.frozen import FrozenParameters
from geartrain.checkpoint.health import HealthCheck, has_exploded
from geartrain.checkpoint.resharding import LazyWorkerStates
from geartrain.checkpoint.retention import Retention, find_last_before_explosion
from geartrain.checkpoint.serialization import (
    copy_state,
    decode_state,
    encode_state,
    read_state,
    report_invalid_state,
)
from geartrain.checkpoint.writer import CheckpointWriter, Snapshot
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError, NonFiniteLossError, OutputError
from geartrain.common.options import Option
from geartrain.common.output_files import check_no_symlinks, lock_folder, make_folder, wrap_write_errors
from geartrain.common.written_files import start_record
from geartrain.core.adaptation import CurrentStrategy
from geartrain.core.context import Context
from geartrain.core.control_plane import CoordinationMessage
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.optim.hyperparameters import collect_applied_changes
from geartrain.core.results.forecast import Forecast
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import get_global_rng_state, set_global_rng_state
from geartrain.core.trace.incremental_logs import LogSegment, LogSegmenter, dump_log_segment, join_log_segments
from geartrain.core.trace.rank_log import RankLog
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Service, Worker

if TYPE_CHECKING:
    from geartrain.checkpoint.dcp import DistributedCheckpointWriter

logger = logging.getLogger(__name__)

# Seconds that a failing worker gives a checkpoint in the background. It never completes if a peer was killed. Chosen.
_GRACE_SECONDS = 10.0

_CHANGES_LOG_NAME = "changed hyperparameters"


@dataclass(frozen=True, kw_only=True)
class CheckpointConfig:
    """Configures where and how often a run saves checkpoints, and which one it resumes from.

    Args:
        folder: Checkpoint folder, used by this run only.
        every: Steps between checkpoints. 0 disables periodic saving.
        every_seconds: Seconds of real time between checkpoints. 0 disables these.
        on_preemption: Save and exit on SIGTERM, SIGUSR1 or Ctrl-C.
        on_request: Be ready to save after any step, because a callback may ask for it.
        last_step: Also save after this many steps, if there are periodic checkpoints.
        resume: Checkpoint to resume from; see `latest_checkpoint`. None starts from scratch and discards the
            checkpoints in the folder.
        resumes_own_state: Whether `resume` is this disk's checkpoint of a set that has the state of every worker.
        resume_time: Clock time in seconds at which the run resumes. Defaults to the time of the checkpoint.
        retention: The checkpoints to keep.
        background: Write while training continues. Has no effect in virtual time, in which writing is free.
        rebuilt: The frozen parameters to leave out; see `find_rebuilt_parameters`.
        active_ranks: See `Trainer`. A resumed run keeps them.
        worker_speeds: Those that were chosen for the shares of the batch, if a resumed run is to keep them.
        forecast: What `auto` expects of its choice.
    """

    folder: Path
    every: int = 0
    every_seconds: float = 0.0
    on_preemption: bool = False
    on_request: bool = False
    last_step: int | None = None
    resume: Path | None = None
    resumes_own_state: bool = False
    resume_time: float | None = None
    retention: Retention = field(default_factory=Retention)
    background: bool = False
    rebuilt: Mapping[str, str] = field(default_factory=dict)
    worker_speeds: Sequence[float] | None = None
    active_ranks: tuple[int, ...] | None = None
    forecast: Forecast | None = None

    def __post_init__(self) -> None:
        if self.every < 0:
            raise ConfigurationError(f"the checkpoint interval must be at least 1 step, got {self.every}")
        # Rank processes may have a different working directory.
        object.__setattr__(self, "folder", self.folder.absolute())
        if self.resume is not None:
            object.__setattr__(self, "resume", self.resume.absolute())

    @property
    def is_periodic(self) -> bool:
        """Whether checkpoints are saved at intervals of steps or time."""
        return self.every > 0 or self.every_seconds > 0

    def check_resumable(self, run: Mapping[str, Any], strategy: Strategy, num_workers: int, num_services: int) -> None:
        """Raise `ConfigurationError` if there is a checkpoint to resume from, and it does not fit this run."""
        if self.resume is not None:
            saved = read_checkpoint_metadata(self.resume)
            if self.resumes_own_state:
                saved = replace(saved, num_workers=saved.workers_on_all_disks)
            elif saved.is_partial:
                raise ConfigurationError(
                    f"the checkpoint {str(self.resume)!r} has only the pipeline stages of one node\n"
                    f"  resume with all {saved.workers_on_all_disks} workers, each node on its own disk as before"
                )
            saved.check_resumable(run, strategy, num_workers, num_services)


@dataclass(frozen=True)
class _ChangesApplied(CoordinationMessage):
    """The hyperparameters that differ from the checkpoint's on one rank."""

    changes: list[str]


class CheckpointManager:
    """Saves and restores one rank's state, in coordination with the other ranks.

    Args:
        config: Checkpoint folder, interval and resume point.
        run: Values that identify the run (strategy, task, seed, ...). Checkpoints of other runs are rejected.
        ctx: This rank's context.
        strategy: Reshards the state if the number of workers has changed.
        task: The task that is trained.
        disks: Which ranks see the same folder.

    Attributes:
        checkpoint_time: Clock time in seconds of the checkpoint being resumed, or 0 for a new run.
    """

    def __init__(
        self,
        config: CheckpointConfig,
        run: dict[str, Any],
        ctx: Context,
        strategy: Strategy,
        task: Task,
        disks: Disks = SHARED_DISK,
    ) -> None:
        if ctx.uses_meta_tensors:
            raise ConfigurationError("a timing-only run (meta=True) has no state to save; leave out the checkpoints")
        self._config = config
        self._run_identity = run
        self._ctx = ctx
        self._strategy = strategy
        self._disks = disks
        self._reserve: Snapshot | None = None
        self._has_kept_reserve = False
        self._unsaved_log: LogSegment | None = None
        self._health = HealthCheck(lambda: task.build_model(ctx.seed))
        self._worker: Worker | None = None
        self._resumed_from: CheckpointMetadata | None = None
        self._frozen = FrozenParameters({}, {})
        self._log_checksums: dict[str, str] = {}
        self._resume_count = 0
        self._num_comparisons = 0
        self.checkpoint_time = 0.0
        if config.resume is not None:
            self._open_checkpoint(config.resume)
        self._barrier = CheckpointBarrier(ctx)
        self._background = config.background and not ctx.control_plane.has_virtual_clock
        self._writer = CheckpointWriter(
            ctx,
            config.folder,
            config.retention,
            self._log_checksums,
            background=self._background,
            # Ranks with separate disks rely on all of them having the same checkpoints.
            survives_failures=ctx.node_role.is_elastic and not disks.are_separate,
            disks=disks,
        )
        self._start_time = self.checkpoint_time if config.resume_time is None else config.resume_time
        self._log_segmenter = LogSegmenter(self._resume_count, self._start_time)
        self._saving_enabled = config.is_periodic or config.on_preemption or config.on_request
        self._folder_lock = ExitStack()
        if disks.is_leader(ctx.rank) and self._saving_enabled:
            check_no_symlinks(config.folder)
            make_folder(config.folder)
            self._folder_lock.enter_context(lock_folder(config.folder))
            self._writer.claim_remote_folder()
            with wrap_write_errors(config.folder):
                start_record(config.folder)
                remove_checkpoints_after(config.folder, self.first_step)

    def _open_checkpoint(self, path: Path) -> None:
        """Check that this run can resume from `path`, and continue its clock and its logs."""
        ctx = self._ctx
        saved = read_checkpoint_metadata(path)
        self._resumed_from = saved
        num_services = ctx.world_size - ctx.num_workers
        self._config.check_resumable(self._run_identity, self._strategy, ctx.num_workers, num_services)
        if self.has_same_layout and not self._disks.is_leader(ctx.rank):
            saved.verify_checksums(self._own_position(saved))  # the leader verifies the shared files
        else:
            saved.verify_checksums()
        if self.has_same_layout:
            self._log_checksums = dict(saved.log_checksums)
        self._resume_count = saved.resume_count + 1
        self.checkpoint_time = saved.time

    def _own_position(self, saved: CheckpointMetadata) -> int:
        """Return the position of this rank's state in a checkpoint of the same layout."""
        if self._config.resumes_own_state:
            return saved.ranks.index(self._ctx.rank)
        return self._ctx.rank

    def close(self) -> None:
        """Release the checkpoint folder. After an error, a checkpoint in the background gets some time to complete."""
        self._writer.close(_GRACE_SECONDS)
        self._folder_lock.close()

    @property
    def first_step(self) -> int:
        """The index of the first step to run: 0, or the step count of the resumed checkpoint."""
        return self._resumed_from.step if self._resumed_from else 0

    @property
    def has_same_layout(self) -> bool:
        """Whether the run has the strategy and number of workers of the checkpoint it resumes from."""
        saved = self._resumed_from
        if saved is None:
            return True
        same_strategy = saved.run.get("strategy") == self._run_identity["strategy"]
        if saved.workers_on_all_disks:
            return same_strategy and self._config.resumes_own_state
        return same_strategy and saved.num_workers == self._ctx.num_workers

    def is_due(self, steps: int, *, ends_early: bool = False, evaluated: bool = False) -> bool:
        """Return whether to save a checkpoint after `steps` steps.

        Args:
            ends_early: This step is the last one.
            evaluated: The model was evaluated after this step, so it may be the best one.
        """
        config = self._config
        if evaluated and config.retention.best_metric is not None:
            return True
        if ends_early or steps == config.last_step:
            return config.is_periodic
        return config.every > 0 and steps % config.every == 0

    def restore(self, worker: Worker, load_state: Callable[[dict[str, Any]], None]) -> None:
        """Pass the state that was given to `save` to `load_state`, and restore the RNG state and the clock.

        A new run only starts its clock. If the layout has changed, the "worker" entry is resharded and the other
        entries come from worker 0.

        Raises:
            ConfigurationError: If the state is invalid or does not fit the worker.
        """
        self._worker = worker
        if self._config.rebuilt:
            with untimed():
                self._frozen = FrozenParameters(self._config.rebuilt, worker.model_state_dict())
        if self._resumed_from is not None:
            with untimed(), report_invalid_state(self._resumed_from.path), self._share_applied_changes():
                initial = worker.model_state_dict()
                state = self._read_worker_state(self._resumed_from, initial)
                saved = state["worker"]
                if isinstance(saved.get("model"), Mapping):
                    saved["model"] = self._frozen.fill_in(saved["model"], initial, self._resumed_from.path)
                load_state(state)
                if state["random"] is not None:
                    _set_rng_state(self._ctx, state["random"])
            if self._ctx.rank == 0:
                logger.info(
                    "Loaded the checkpoint %s, saved by %d worker(s)",
                    self._resumed_from.path,
                    self._resumed_from.num_workers,
                )
        self._resume_clock()

    @contextmanager
    def _share_applied_changes(self) -> Iterator[None]:
        """Post the hyperparameters that change in the block. Only a server or one pipeline stage may know of them."""
        with collect_applied_changes() as changes:
            yield
        if changes:
            self._ctx.control_plane.open_coordination_log(_CHANGES_LOG_NAME).post(_ChangesApplied(changes))

    def resume_notes(self) -> list[str]:
        """Return a note on the hyperparameters that differ from the checkpoint's on any rank. Call after training."""
        if self._resumed_from is None:
            return []
        changes = set()
        for entry in self._ctx.control_plane.open_coordination_log(_CHANGES_LOG_NAME).read():
            if isinstance(entry, _ChangesApplied):
                changes.update(entry.changes)
        if not changes:
            return []
        return [f"resumed after step {self.first_step} and applied these changes: {'; '.join(sorted(changes))}"]

    def _read_worker_state(self, saved: CheckpointMetadata, template: Mapping[str, Any]) -> dict[str, Any]:
        from geartrain.checkpoint.dcp import (  # slow to import
            load_placeholder_tensors,
            read_state_dict_structure,
            select_checkpoint_entries,
        )

        rank = self._ctx.rank
        if self.has_same_layout:
            return read_rank_state(saved, self._own_position(saved), template)
        if saved.is_partial and not template.keys() <= read_state_dict_structure(saved.path)["model"].keys():
            raise ConfigurationError(
                "{} gives rank {} layers that were saved on another node's disk\n  resume with {}",
                self._run_identity["strategy"],
                rank,
                Option("strategy", saved.run["strategy"]),
            )
        state: dict[str, Any] = {**read_state(saved.state_folder(0)), "random": None}
        if self._strategy.has_layout_independent_state:
            # The saved RNG states are not used, because different ranks have to agree on theirs in the new layout.
            state["worker"].pop("replica", None)
            selected = select_checkpoint_entries(saved.path, state["worker"], template)
            state["worker"] = load_placeholder_tensors(saved.path, selected, template)
            return state
        if rank < saved.num_workers:  # a new worker keeps its fresh generators
            state["random"] = read_state(saved.state_folder(rank))["random"]

        def read_worker(position: int) -> dict[str, Any]:
            return dict(read_rank_state(saved, position, template)["worker"])

        workers = LazyWorkerStates(saved.num_workers, read_worker)
        state["worker"] = self._strategy.reshard_state(workers, rank, self._ctx.num_workers)
        return state

    def read_data_positions(self) -> Iterator[dict[str, Any]]:
        """Yield the saved data position of every worker if the layout has changed, reading each one on demand."""
        saved = self._resumed_from
        if saved is None or self.has_same_layout:
            return
        if saved.workers_on_all_disks:
            yield from read_state(saved.state_folder(0))["all_batches"]
            return
        for position in range(saved.num_workers):
            yield read_state(saved.state_folder(position))["batches"]

    def read_client_states(self) -> Iterator[dict[str, Any]]:
        """Yield what every worker has saved of its clients, after a change of the layout."""
        saved = self._resumed_from
        assert saved is not None, "the run resumes"
        if saved.workers_on_all_disks:
            raise ConfigurationError(
                "the states of the clients are spread over the disks of {} workers; resume with the same ones",
                saved.workers_on_all_disks,
            )
        for position in range(saved.num_workers):
            yield read_state(saved.state_folder(position))["rounds"]

    def _resume_clock(self) -> None:
        if self._start_time > 0:
            self._ctx.control_plane.resume_clock_at(self._start_time)

    def save(
        self,
        steps: int,
        state: Callable[[], dict[str, Any]],
        read_metrics: Callable[[], Mapping[str, float]],
        *,
        in_reserve: bool = False,
    ) -> None:
        """Save a checkpoint, or start to save it in the background. All workers must call this after the same step.

        Args:
            state: Called only once every worker has finished that step.
            read_metrics: Returns the results of the evaluation after that step, if any. Called after `state`.
            in_reserve: Only keep the copy, for `write_reserve`. See `can_keep_reserve`.

        Raises:
            NonFiniteLossError: On all workers, if any rank's weights or optimizer state are NaN or infinite.
            OutputError: If this checkpoint, or the previous one in the background, cannot be written.
        """
        from geartrain.checkpoint.dcp import DistributedCheckpointWriter  # slow to import

        ctx = self._ctx
        assert self._worker is not None, "`restore` comes first"
        self.wait()  # so that there is never more than one copy of the state
        self._reserve = None
        if self._writer.take_written():
            self._unsaved_log = None
        with untimed():
            if ctx.world_size > ctx.num_workers and isinstance(self._worker, HookedWorker):
                self._worker.step_hooks.wait_for_transfers()  # a server saves its state once the workers are ready
            self._barrier.arrive_and_wait("ready", steps)
            rank_state = state()
            metrics = read_metrics()
            self._check_best_metric(metrics)
            worker_state = dict(rank_state.pop("worker"))
            if isinstance(worker_state.get("model"), Mapping):
                worker_state["model"] = self.without_rebuilt_parameters(worker_state["model"])
            problem = self._health.worker_problem(worker_state, self._worker.model)
            checkpoint = checkpoint_path(self._config.folder, steps)
            shards = DistributedCheckpointWriter(checkpoint, ctx.rank, ctx.num_workers, worker_state)
            # Later reserves come with every exchange, which would wear out a disk.
            staging_folder = None if in_reserve and self._has_kept_reserve else self._config.folder
            is_staged = self._background and shards.stage(staging_folder)
            snapshot, problems = self._take_snapshot(
                steps, rank_state, problem, shards, metrics, loss_exploded=has_exploded(rank_state.get("losses", ()))
            )
            if problems:
                rank = min(problems)
                raise NonFiniteLossError(
                    f"after {steps} steps, {problems[rank]} on rank {rank}; no checkpoint was replaced.\n"
                    f"  lower the learning rate, or check the gradient, and resume{self.rescue_advice()}",
                    rank=rank,
                    step=steps - 1,
                )
            if in_reserve:
                self._reserve = snapshot if is_staged else None
                self._has_kept_reserve = True
            elif is_staged:
                self._writer.start(snapshot)
            else:
                self._writer.write(snapshot)

    @property
    def can_keep_reserve(self) -> bool:
        """Whether a copy of the state can be saved on pre-emption while the workers are in an exchange."""
        ctx = self._ctx
        has_fixed_peers = 1 < ctx.num_workers == ctx.world_size and not ctx.members_can_change
        return self._config.on_preemption and self._background and has_fixed_peers

    def write_reserve(self) -> None:
        """Save the state that is kept in reserve, and wait until all workers have. Any one thread may call this."""
        self.wait()
        if self._reserve is not None:
            self._writer.write(self._reserve)
            if self._ctx.rank == 0:
                logger.warning("the step takes too long; saved the checkpoint of step %d instead", self._reserve.steps)
        CheckpointBarrier(self._ctx, "reserve", poll=True).arrive_and_wait("written", 0)

    def rescue_advice(self) -> str:
        """Return a line for the error of a diverged run if it should not resume from its latest checkpoint, or ""."""
        healthy = find_last_before_explosion(self._config.folder)
        if healthy is None:
            return ""
        return f"\n  the loss had exploded in the checkpoints after {healthy.name}; delete those before you resume"

    def take_completed(self) -> dict[int, Path]:
        """Return the checkpoints that this worker has completed since the last call, by step. Call after every step.

        Raises the error of a checkpoint that failed in the background.
        """
        return {steps: checkpoint_path(self._config.folder, steps) for steps in self._writer.take_committed()}

    @property
    def failure(self) -> OutputError | None:
        """Why the last checkpoint of an elastic job could not be written. In other runs, that is raised."""
        return self._writer.failure

    def wait(self) -> None:
        """Wait until this rank has done its part of the checkpoint in the background, and raise its error."""
        self._writer.wait()

    def without_rebuilt_parameters(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        """Replace the frozen parameters that the task rebuilds by placeholders. All workers must call this."""
        if not self._config.rebuilt:
            return weights
        self._num_comparisons += 1
        own_changes = self._frozen.find_changed(weights)
        changed = set()
        for names in self._barrier.arrive_and_wait("compared", self._num_comparisons, own_changes).values():
            changed.update(names)
        return self._frozen.leave_out(weights, changed)

    def _check_best_metric(self, metrics: Mapping[str, float]) -> None:
        name = self._config.retention.best_metric
        if name is not None and metrics and name not in metrics:
            raise ConfigurationError("{}: the task's metrics are {}", Option("keep_best", name), ", ".join(metrics))

    def checkpoint_server_rank(self, service: Service) -> None:
        """Restore a server rank's state, and start a background task that saves it whenever the workers save."""
        if self._resumed_from is not None:
            # Services are numbered after the workers, whose number may have changed.
            service_index = self._ctx.rank - self._ctx.num_workers
            position = self._resumed_from.num_workers + service_index
            with untimed(), report_invalid_state(self._resumed_from.path), self._share_applied_changes():
                state = read_state(self._resumed_from.state_folder(position))
                service.load_state_dict(state["service"])
                _set_rng_state(self._ctx, state["random"])
        self._resume_clock()
        if self._saving_enabled:
            self._ctx.spawn(lambda: self._service_save_loop(service), "checkpoints", daemon=True)

    def _service_save_loop(self, service: Service) -> None:
        steps = self.first_step
        with untimed():
            while True:
                steps = self._barrier.wait_for_workers("ready", after=steps)
                state = service.state_dict()
                snapshot, problems = self._take_snapshot(steps, {"service": state}, self._health.service_problem(state))
                if not problems:  # otherwise the workers end the run
                    self._writer.write(snapshot)

    def _take_snapshot(
        self,
        steps: int,
        state: Mapping[str, Any],
        problem: str | None,
        shards: DistributedCheckpointWriter | None = None,
        metrics: Mapping[str, float] | None = None,
        *,
        loss_exploded: bool = False,
    ) -> tuple[Snapshot, dict[int, str]]:
        """Capture this rank's state and log, and wait until all ranks have, so that none changes another's state.

        Also returns the `problem` of each rank whose state is not finite.
        """
        ctx = self._ctx
        state = {**state, "random": _get_rng_state(ctx)}
        if self._background:
            state = copy_state(state)
        segment = ctx.control_plane.next_log_segment(self._log_segmenter)
        if self._unsaved_log is not None:
            segment = join_log_segments(self._unsaved_log, segment)
        self._unsaved_log = segment if shards is not None else None  # until it is written; a service always writes
        other_logs: dict[int, bytes] = {}
        if self._disks.are_separate:
            # A resumed training reads only the steps, and they are little to send.
            segment = replace(segment, log=RankLog(ctx.rank, segment.log.role, steps=segment.log.steps), pending=())
        log_segment = dump_log_segment(segment)
        if self._disks.are_separate:
            other_logs, state["all_batches"] = self._share_progress(steps, log_segment, state["batches"])
        posted = self._barrier.arrive_and_wait("captured", steps, problem, services=True)
        strategy: CurrentStrategy = self._strategy
        run_identity = self._run_identity
        if ctx.adapter is not None:
            strategy = ctx.adapter.strategy
            run_identity = {**run_identity, "strategy": str(strategy)}
        metadata = {
            "step": steps,
            "run": run_identity,
            "layout_independent": strategy.has_layout_independent_state,
            "num_services": ctx.world_size - ctx.num_workers,
            "time": ctx.clock.now(),
            "resume_count": self._resume_count,
            "metrics": {name: value for name, value in (metrics or {}).items() if math.isfinite(value)},
            "loss_exploded": loss_exploded,
        }
        forecast = self._config.forecast
        if forecast is not None:
            metadata["forecast"] = asdict(forecast)
        if self._config.active_ranks is not None:
            metadata["active_ranks"] = list(self._config.active_ranks)
        if self._config.worker_speeds is not None:
            metadata["worker_speeds"] = list(self._config.worker_speeds)
        if self._disks.are_separate:
            metadata |= {"workers_on_all_disks": ctx.num_workers, "attempt": self._disks.attempt}
            metadata["is_partial"] = self._disks.are_partial
        ranks = [rank for rank in posted if self._disks.leader(rank) == self._disks.leader(ctx.rank)]
        snapshot = Snapshot(
            steps=steps,
            ranks=ranks,
            state=state,
            shards=shards,
            log_segment=log_segment,
            metadata=metadata,
            other_logs=other_logs,
        )
        return snapshot, {rank: text for rank, text in posted.items() if text is not None}

    def _share_progress(self, steps: int, log_segment: bytes, batches: Any) -> tuple[dict[int, bytes], list[Any]]:
        """Return, on the leader of a disk, the logs of the other disks and the data positions of all workers.

        With them, this disk alone is enough to report the earlier losses, and to continue every shard of a stream.
        """
        own = encode_state({"log": log_segment, "batches": batches})
        posted = self._barrier.arrive_and_wait("progress shared", steps, own)
        other_logs = {}
        all_batches = []
        if self._disks.is_leader(self._ctx.rank):
            for rank, encoded in posted.items():
                progress = decode_state(encoded)
                all_batches.append(progress["batches"])
                if self._disks.leader(rank) != self._ctx.rank:
                    other_logs[rank] = progress["log"]
        return other_logs, all_batches


def read_rank_state(metadata: CheckpointMetadata, position: int, template: Mapping[str, Any]) -> dict[str, Any]:
    """Read the state that `metadata.ranks[position]` saved. See `load_placeholder_tensors` for `template`."""
    # Imported lazily: it takes as long to import as PyTorch itself, and most runs save nothing.
    from geartrain.checkpoint.dcp import load_placeholder_tensors

    state = read_state(metadata.state_folder(position))
    if "worker" in state:
        worker = load_placeholder_tensors(metadata.path, state["worker"], template)
        # The checkpoint's model is the mean of the replicas, and each worker continues with its own.
        for entry, shards in worker.pop("replica", {}).items():
            for name, shard in shards.items():
                local_tensor(worker[entry][name]).copy_(shard)
        state["worker"] = worker
    return state


def _get_rng_state(ctx: Context) -> dict[str, Any]:
    return {"control_plane": ctx.control_plane.random_state(), **get_global_rng_state()}


def _set_rng_state(ctx: Context, state: Mapping[str, Any]) -> None:
    ctx.control_plane.load_random_state(state["control_plane"])
    set_global_rng_state(state)
