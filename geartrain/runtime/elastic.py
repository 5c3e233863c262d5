"""Elastic training: when nodes fail, leave or join, a new set (generation) of workers resumes from a checkpoint.

If a node dies, progress since the last checkpoint is lost, and the others resume after the `detect` and `restart` times
of the cluster's `recovery`. If a node leaves or joins, all workers checkpoint after the same step and resume with the
new membership.

Strategies that can reshard their state resume with any number of workers. Others wait for all nodes to return. Engines
run one generation at a time and differ only in how they detect changes and measure time.
"""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from geartrain.common.errors import RankFailed
from geartrain.common.options import Option
from geartrain.common.units import format_time
from geartrain.simulator.cluster.fault_schedule import FaultSchedule, MembershipChange, list_fault_events
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.training.checkpoint.files import CheckpointMetadata, latest_checkpoint, read_checkpoint_metadata
from geartrain.training.checkpoint.manager import CheckpointConfig
from geartrain.training.trace.rank_log import Restart, RunRecord
from geartrain.training.trace.restarts import RestartGeneration, merge_elastic_run_records
from geartrain.training.trainer import Trainer

DEFAULT_CHECKPOINT_INTERVAL = 10
"""Default number of training steps between checkpoints when a node may fail (heuristic)."""
MAX_RESTARTS_WITHOUT_PROGRESS = 20
"""Number of consecutive restarts from the same checkpoint after which training is aborted (heuristic)."""
MAX_MEMBERSHIP_CHANGES = 10_000
"""Maximum number of node failures, departures and joins to wait through for enough nodes to train (heuristic)."""


@dataclass(frozen=True)
class ElasticSegmentResult:
    """The result of the part of an elastic training run between two restarts.

    `node_failure` is the failure that aborted it, if any.
    """

    record: RunRecord
    node_failure: MembershipChange | None = None

    @property
    def exit_step(self) -> int | None:
        """The step after which all workers checkpointed and exited, or None if they did not."""
        return next((result.resize_step for result in self.record.results if result), None)


GenerationRunner = Callable[[Trainer, Placement, float], ElasticSegmentResult]
"""Trains until the next elastic restart, given the trainer, its placement and the start time in seconds."""


@contextmanager
def with_checkpoints(main: Trainer, every: int) -> Iterator[Trainer]:
    """Yield a copy of a trainer that saves checkpoints, by default to a temporary folder every `every` steps."""
    with tempfile.TemporaryDirectory(prefix="geartrain-") as folder:
        config = main.checkpoints or CheckpointConfig(folder=Path(folder))
        if not config.is_periodic:
            config = replace(config, every=every)
        yield replace(main, checkpoints=config)


class ElasticRun:
    """Runs a training across node failures, departures and arrivals by restarting from checkpoints.

    Args:
        main: The training, with or without its own checkpoint options.
        cluster, workers: The cluster, and the worker count with all nodes present.
        seed: Seed of the run.
        run_generation: Runs one generation on the engine.
    """

    def __init__(
        self, main: Trainer, cluster: Cluster, workers: int, seed: int, run_generation: GenerationRunner
    ) -> None:
        self._main = main
        self._cluster = cluster
        self._workers = workers
        self._run_generation = run_generation
        self._full_placement = self._placement_without_nodes(frozenset())
        self._nodes = set(self._full_placement.nodes)
        self._fault_schedule = FaultSchedule(cluster, self._full_placement.num_nodes, seed)
        self._generations: list[RestartGeneration] = []
        self._restarts: list[Restart] = []

    def run(self) -> RunRecord:
        """Train to completion, restarting as nodes change, and return the merged logs. Raise `RankFailed` if stuck."""
        # A strategy that survives lost workers needs a checkpoint only for joins, and saves one then.
        needed = self._main.on_lost_worker != "survives" or self._main.services(self._workers)
        with with_checkpoints(self._main, DEFAULT_CHECKPOINT_INTERVAL if needed else 0) as main:
            assert main.checkpoints is not None, "it saves"
            return self._run(main.checkpoints)

    def _run(self, config: CheckpointConfig) -> RunRecord:
        checkpoint = read_checkpoint_metadata(config.resume) if config.resume else None
        start_time, absent_nodes = self._next_runnable_time(checkpoint.time if checkpoint else 0.0, checkpoint)
        while True:
            placement = self._placement_without_nodes(absent_nodes)
            previous = checkpoint
            resume_config = replace(config, resume=checkpoint.path if checkpoint else None, resume_time=start_time)
            main = replace(
                self._main,
                checkpoints=resume_config,
                original_workers=self._workers,
                original_ranks=placement.original_ranks,
            )
            outcome = self._run_generation(main, placement, start_time)
            if outcome.node_failure is None and (outcome.exit_step is None or outcome.record.interrupted):
                return self._merge_records(outcome.record, placement, start_time, checkpoint)
            latest_path = latest_checkpoint(config.folder)
            checkpoint = read_checkpoint_metadata(latest_path) if latest_path else previous
            time = outcome.node_failure.time if outcome.node_failure else checkpoint.time if checkpoint else start_time
            self._record_generation(outcome, placement, start_time, previous, checkpoint, time)
            resumed, absent_nodes = self._next_runnable_time(
                time + self._downtime_seconds(outcome, checkpoint, placement), checkpoint
            )
            restart = Restart(
                time=time,
                resumed=resumed,
                step=checkpoint.step if checkpoint else 0,
                lost_work=time - self._generations[-1].work_lost_after,
                workers=self._placement_without_nodes(absent_nodes).num_workers,
                why=self._restart_reason(outcome, start_time, time),
            )
            self._restarts.append(restart)
            self._check_progress()
            start_time = resumed

    def _check_progress(self) -> None:
        """Raise `RankFailed` if nodes keep failing before the next checkpoint is saved."""
        last = self._restarts[-MAX_RESTARTS_WITHOUT_PROGRESS:]
        if (
            len(last) == MAX_RESTARTS_WITHOUT_PROGRESS
            and len({restart.step for restart in last}) == 1
            and last[0].lost_work > 0
        ):
            raise RankFailed(
                "training with {} restarted {} times from step {}: machines fail before the next checkpoint is saved.\n"
                "  save more often ({}), make the faults less frequent, or use a fault-tolerant strategy",
                str(self._main.strategy),
                MAX_RESTARTS_WITHOUT_PROGRESS,
                last[0].step,
                Option("checkpoint_every"),
            )

    # Membership and restart times

    def _placement_without_nodes(self, absent_nodes: frozenset[int]) -> Placement:
        workers = Placement(self._cluster, self._workers, (), absent_nodes).num_workers
        return Placement(self._cluster, self._workers, self._main.services(workers), absent_nodes)

    def _next_runnable_time(self, now: float, checkpoint: CheckpointMetadata | None) -> tuple[float, frozenset[int]]:
        """Return the earliest time from `now` with enough nodes to train, and the nodes absent then."""
        absent_nodes = set(self._fault_schedule.nodes_absent_at_start())
        changes = self._fault_schedule.membership_changes()
        next_change = next(changes, None)
        for _ in range(MAX_MEMBERSHIP_CHANGES):
            while next_change is not None and next_change.time <= now:
                (absent_nodes.discard if next_change.kind == "joins" else absent_nodes.add)(next_change.node)
                next_change = next(changes, None)
            if self._can_run(frozenset(absent_nodes), checkpoint):
                return now, frozenset(absent_nodes)
            if next_change is None:
                break
            startup_time = (
                self._apply_event_time_scale(self._cluster.recovery.restart) if next_change.kind == "joins" else 0.0
            )
            now = max(now, next_change.time + startup_time)
        names = ", ".join(self._cluster.node_name(node) for node in sorted(absent_nodes & self._nodes))
        raise RankFailed(
            f"training with {self._main.strategy} cannot continue at t = {format_time(now)}: it needs all machines, "
            f"and {names} will not all come back.\n"
            '  let other machines replace them (action = "dies for 5 min"), '
            "or use a strategy that continues with fewer "
            "workers, see `geartrain list strategies`"
        )

    def _can_run(self, absent_nodes: frozenset[int], checkpoint: CheckpointMetadata | None) -> bool:
        """Return whether the strategy can resume from `checkpoint` without `absent_nodes`."""
        if absent_nodes >= set(self._full_placement.nodes[: self._workers]) or absent_nodes & set(
            self._full_placement.nodes[self._workers :]
        ):
            return False
        placement = self._placement_without_nodes(absent_nodes)
        if checkpoint is not None and len(placement.services) != checkpoint.num_services:
            return False
        required_workers = checkpoint.num_workers if checkpoint else self._workers
        return self._main.strategy.on_resize != "refused" or placement.num_workers == required_workers

    def _downtime_seconds(
        self, outcome: ElasticSegmentResult, checkpoint: CheckpointMetadata | None, previous: Placement
    ) -> float:
        """Return the seconds until training resumes, assuming that enough nodes are present."""
        recovery = self._cluster.recovery
        if outcome.node_failure is not None:
            return self._apply_event_time_scale(recovery.detect + recovery.restart)
        if self._main.on_lost_worker != "survives" or checkpoint is None:
            return self._apply_event_time_scale(recovery.restart)
        return max(
            (self._state_transfer_time(checkpoint, worker) for worker in self._joining_workers(previous, checkpoint)),
            default=0.0,
        )

    def _joining_workers(self, previous: Placement, checkpoint: CheckpointMetadata) -> list[int]:
        """Return the workers that join when training resumes from `checkpoint`."""
        _, absent_nodes = self._next_runnable_time(checkpoint.time, checkpoint)
        present = {previous.original_ranks[rank] for rank in checkpoint.ranks if rank < previous.num_workers}
        return sorted(set(self._placement_without_nodes(absent_nodes).original_ranks) - present)

    def _state_transfer_time(self, checkpoint: CheckpointMetadata, worker: int) -> float:
        """Return the seconds a joining worker takes to receive a peer's state."""
        files = [*checkpoint.path.glob("*.distcp"), *checkpoint.state_folder(0).iterdir()]
        size = sum(path.stat().st_size for path in files)
        peer = next(other for other in range(self._workers) if other != worker)
        return self._full_placement.route(peer, worker).latency + size / self._full_placement.bandwidth(peer, worker)

    def _apply_event_time_scale(self, seconds: float) -> float:
        return seconds / self._cluster.event_time_scale

    # Run record

    def _record_generation(
        self,
        outcome: ElasticSegmentResult,
        placement: Placement,
        start_time: float,
        previous: CheckpointMetadata | None,
        checkpoint: CheckpointMetadata | None,
        time: float,
    ) -> None:
        """Add the training done between two restarts to the run's history, up to the last checkpoint that it saved."""
        until = max(start_time, checkpoint.time if checkpoint else 0.0)
        steps = (previous.step if previous else 0, checkpoint.step if checkpoint else 0)
        generation = RestartGeneration(
            record=outcome.record,
            workers=placement.original_ranks,
            start_time=start_time,
            work_lost_after=until,
            interrupted_at=time,
            steps=steps,
        )
        self._generations.append(generation)

    def _merge_records(
        self, record: RunRecord, placement: Placement, start_time: float, checkpoint: CheckpointMetadata | None
    ) -> RunRecord:
        if self._generations:
            last = RestartGeneration(
                record=record,
                workers=placement.original_ranks,
                start_time=start_time,
                steps=(checkpoint.step if checkpoint else 0, inf),
            )
            record = merge_elastic_run_records([*self._generations, last], self._workers)
        end = max(log.end for log in record.logs)
        return replace(
            record,
            restarts=self._restarts,
            incidents=list_fault_events(self._fault_schedule, self._full_placement, end),
        )

    def _restart_reason(self, outcome: ElasticSegmentResult, since: float, until: float) -> str:
        """Describe the node failures, departures and joins that caused a restart."""
        if outcome.node_failure is not None:
            return _describe_change(self._cluster, outcome.node_failure)
        changes = itertools.takewhile(lambda change: change.time <= until, self._fault_schedule.membership_changes())
        relevant = [change for change in changes if change.time > since and change.node in self._nodes]
        return ", ".join(_describe_change(self._cluster, change) for change in relevant if change.kind != "dies")


def _describe_change(cluster: Cluster, change: MembershipChange) -> str:
    verb = {"dies": "died", "leaves": "left", "joins": "joined"}[change.kind]
    return f"{cluster.node_name(change.node)} {verb}"
