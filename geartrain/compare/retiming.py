"""Trains once for all clusters of a comparison that differ only in their network, and times that training on each."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Any

from geartrain.compare.grid import Grid, Job
from geartrain.core.context import Context
from geartrain.core.results.run_result import RunResult, RunSetup
from geartrain.core.strategy import Strategy
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster import Cluster, ServicePlacement
from geartrain.simulator.engine import Engine
from geartrain.simulator.runs.engines import EngineFactory
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.simulated.replay import RecordedTraining
from geartrain.trainer.loop.trainer import Trainer

_NETWORK_FIELDS = ("name", "summary", "source", "topology", "collectives")


def learning_depends_on_timing(strategy: Strategy) -> bool:
    """Return whether faster or slower links and devices may change what `strategy` learns."""
    requirements = strategy.requirements
    return strategy.effect == "asynchronous" or requirements.timing_dependent or requirements.dynamic_batch_size


def training_key(job: Job) -> Hashable | None:
    """Return a value that is equal for jobs which may share one training, or None if this one must train itself."""
    run = job.run
    options = job.options
    if job.is_baseline or run.task is None or run.engine != "simulated" or run.cluster.events:
        return None
    # A replay has no weights to save, and no live curves to send.
    if options.keep_model or options.checkpoint_every or options.log_to or run.simulates_on_gpu(options.device):
        return None
    if learning_depends_on_timing(run.strategy):
        return None
    setup = job.setup
    training = (setup.strategy, run.workers, run.batch, setup.seed, setup.lr_scale, options.steps)
    return training, machines_key(setup)


def machines_key(setup: RunSetup) -> Hashable:
    """Return a value that is equal for runs on simulated clusters which differ only in their network."""
    if setup.engine != "simulated":
        return setup.cluster
    machines = {name: value for name, value in setup.config["cluster"].items() if name not in _NETWORK_FIELDS}
    return setup.config["compute"], json.dumps(machines)


def group_by_training(grid: Grid, indices: Sequence[int]) -> list[list[int]]:
    """Group the indices of the jobs that may share a training. One process must execute a group, in order."""
    groups: dict[Hashable, list[int]] = {}
    for index in indices:
        groups.setdefault(training_key(grid.jobs[index]) or index, []).append(index)
    return list(groups.values())


class RetimingEngines(EngineFactory, Engine):
    """The engines of one process. They keep the last training, and replay it if the next job may share it."""

    def __init__(self, grid: Grid) -> None:
        self._engines = grid.engines
        self._num_jobs = Counter(training_key(job) for job in grid.jobs)
        self._key: Hashable | None = None
        self._recording: RecordedTraining | None = None
        self._recorded_cluster = ""
        self._was_replayed = False

    def begin(self, job: Job) -> None:
        """Call before executing each job."""
        key = training_key(job)
        if self._num_jobs[key] < 2:
            key = None
        if key != self._key:
            self._recording = None
        self._key = key
        self._was_replayed = False

    def amend(self, result: RunResult) -> RunResult:
        """Add to the current job's result where it was trained."""
        if self._was_replayed:
            return result.with_timing(trained_on=self._recorded_cluster)
        return result

    def __call__(self, cluster: Cluster) -> Engine:
        engine = self._engines(cluster)
        if self._key is not None and isinstance(engine, SimulatedEngine):
            return self
        return engine

    def compute_model_name(self, cluster: Cluster) -> str:
        return self._engines.compute_model_name(cluster)

    def uses_default_compute(self, cluster: Cluster) -> bool:
        return self._engines.uses_default_compute(cluster)

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        engine = self._engines(cluster)
        assert isinstance(engine, SimulatedEngine) and isinstance(main, Trainer), "only their jobs have a key"
        if self._recording is not None and _made_same_choices(self._recording.trainer, main):
            record = engine.replay(self._recording, cluster, workers=workers)
            if record is not None:
                self._was_replayed = True
                return record
        self._recording = None  # frees its logs
        record, self._recording = engine.record(main, cluster, workers=workers)
        self._recorded_cluster = cluster.name
        return record


def _made_same_choices(first: Trainer, second: Trainer) -> bool:
    """Return whether the strategy's automatic options and the batch split, which depend on the cluster, are equal."""
    if first.active_ranks != second.active_ranks:
        return False
    return first.strategy == second.strategy and first.worker_speeds == second.worker_speeds
