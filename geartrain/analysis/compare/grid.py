"""What shall be compared: a grid of strategies, clusters and numbers of workers, checked before anything runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.resource_limits import MOST_SEED, check_ranks, check_whole
from geartrain.distributed.cost_terms import deal
from geartrain.engines.base import Engine, check_events
from geartrain.perf.cluster import Cluster, Placement, ServicePlace
from geartrain.perf.compute.compute import ROOFLINE
from geartrain.perf.compute.contention import contention
from geartrain.perf.trace.means import WARM_UP
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.strategy import Strategy, check_samples, check_shapes
from geartrain.training.core.worker import Task
from geartrain.training.early_stopping import Targets

BASELINE_STEPS = 8
"""Steps of the run on one worker that efficiency is measured against."""


@dataclass(frozen=True)
class Cell:
    """One run of the grid."""

    strategy: Strategy
    cluster: Cluster
    ranks: int

    @property
    def services(self) -> tuple[ServicePlace, ...]:
        return tuple(self.strategy.roles(self.ranks).services)

    def place(self) -> Placement:
        """Where everyone lives; PlacementError when they do not fit."""
        return Placement(self.cluster, self.ranks, self.services)

    @property
    def folder(self) -> str:
        """A name that every file system takes, different for every cell of a grid."""
        text = f"{self.strategy}--{self.cluster.name}--{self.ranks}"
        return "".join(c if c.isalnum() or c in "._-" else "-" for c in text)

    def __str__(self) -> str:
        return f"{self.strategy} on {self.cluster.name} with {self.ranks} worker(s)"


def _always(cluster: Cluster) -> bool:
    return True


@dataclass(frozen=True, kw_only=True)
class Grid:
    """A comparison.

    Args:
        task: what is trained; of a workload, the shapes to go through the motions with.
        subject: name of the task or workload, for tables and files.
        workload: the shape of one step, for closed forms; None when it could not be traced.
        meta: run on shapes alone, without numbers.
        strategies, clusters, ranks: their product is the grid.
        engine: runs one cell; called for each.
        engine_name: as on the command line.
        steps, seed: of every run.
        batch: global, in samples: the same for all runs, or one for each number of workers.
        roofline: whether a cluster's computing is priced by the roofline that closed forms assume.
        single: the strategy of one worker alone, which efficiency is measured against; None leaves efficiency out.
        out: folder for the runs' files, one below it for each cell; None writes nothing.
        resume: go on with what is in `out`: runs that are complete are read, others go on from their last checkpoint.
        resized_from: numbers of workers that took the runs so far, where others go on with them.
        checkpoint_every: steps between the checkpoints of a run; 0 makes none.
        targets: what ends a run early, and what is evaluated on the way.
        jobs: simulated runs at a time, in processes of their own if there are several.
        options: whatever else decided how it went, for the record.
        asked: what a user asked for, kept in `out` so that it need not be said again to go on.
        files: of the user's own that decide how runs go -> fingerprint of the content.
    """

    task: Task
    subject: str
    workload: Workload | None
    meta: bool
    strategies: Sequence[Strategy]
    clusters: Sequence[Cluster]
    ranks: Sequence[int]
    engine: Callable[[Cluster], Engine]
    engine_name: str
    steps: int
    batch: int | Mapping[int, int]
    seed: int = 0
    roofline: Callable[[Cluster], bool] = _always
    single: Strategy | None = None
    out: Path | None = None
    resume: bool = False
    resized_from: Sequence[int] = ()
    checkpoint_every: int = 0
    targets: Targets | None = None
    jobs: int = 1
    options: dict[str, Any] = field(default_factory=dict)
    asked: dict[str, Any] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)

    @property
    def cells(self) -> tuple[Cell, ...]:
        """Cluster by cluster, from few workers to many, the strategies beside each other."""
        return tuple(
            Cell(strategy, cluster, ranks)
            for cluster in self.clusters
            for ranks in sorted(self.ranks)
            for strategy in self.strategies
        )

    def batch_of(self, ranks: int) -> int:
        """Samples in a step of so many workers together."""
        return self.batch if isinstance(self.batch, int) else self.batch[ranks]

    def place(self, cell: Cell) -> Placement:
        """Where everyone of a cell lives, and how its batches are dealt."""
        place = cell.place()
        return deal(place, self.workload, self.batch_of(cell.ranks), contention(ROOFLINE, place))

    def warm_up(self, strategy: Strategy) -> int:
        """Steps at the start that means leave out."""
        return WARM_UP + (strategy.settles_after if self.meta else 0)

    def check(self) -> None:
        """ConfigurationError when some cell cannot run; nothing has run then."""
        if not (self.strategies and self.clusters and self.ranks):
            raise ConfigurationError(
                "nothing to compare: give at least one strategy, one cluster and one number of workers"
            )
        if self.steps < 1:
            raise TaskError(f"{self.steps} steps train nothing; give --steps 1 or more")
        for ranks in self.ranks:
            for strategy in self.strategies:
                check_samples(strategy, ranks, self.batch_of(ranks))
        self._check_numbers()
        self._check_saving()
        for name, count in Counter(cell.folder for cell in self.cells).items():
            if count > 1:
                raise ConfigurationError(f"the grid holds {name!r} twice; leave one of them")
        for cluster in self.clusters:
            check_events(cluster, self.engine_name)
        for cell in self.cells:
            check_ranks(cell.place().num_ranks, simulated=self.engine_name == "simulated")
            if self.meta:
                check_shapes(cell.strategy)

    def _check_numbers(self) -> None:
        check_whole("--steps", self.steps)
        check_whole("--batch", max(map(self.batch_of, self.ranks)))
        check_whole("--seed", self.seed, least=0, most=MOST_SEED)

    def _check_saving(self) -> None:
        if self.meta and (self.checkpoint_every or self.targets):
            raise ConfigurationError(
                "a workload is simulated for timing only: it has no checkpoints, loss or metric, so leave out "
                "--checkpoint-every, --target-loss, --target-metric and --evaluate-every"
            )
        if self.checkpoint_every < 0:
            raise ConfigurationError(f"--checkpoint-every {self.checkpoint_every}: give 1 step or more")
        if self.checkpoint_every and not self.out:
            raise ConfigurationError("--checkpoint-every needs a folder to write to: give --out DIR")
        if self.jobs < 1:
            raise ConfigurationError(f"--jobs {self.jobs}: give at least 1")
        if self.jobs > 1 and self.engine_name != "simulated":
            raise ConfigurationError(
                "--jobs is for simulated runs: real runs at the same time would compete for the cores"
            )

    def config(self, cell: Cell) -> dict[str, Any]:
        """The complete effective configuration of a cell, in JSON's words."""
        strategy = cell.strategy
        names = [field.name for field in fields(strategy)]  # type: ignore[arg-type]  # every strategy is a dataclass
        return {
            "command": "compare",
            "strategy": str(strategy),
            "strategy_fields": {name: getattr(strategy, name) for name in names},
            "subject": self.subject,
            "meta": self.meta,
            "engine": self.engine_name,
            "cluster": cell.cluster.model_dump(mode="json"),
            "ranks": cell.ranks,
            "services": [service.name for service in cell.services],
            "steps": self.steps,
            "warm_up_steps": next((n for n in (self.warm_up(strategy), WARM_UP) if self.steps > n), 0),
            "batch": self.batch_of(cell.ranks),
            "seed": self.seed,
            "checkpoint_every": self.checkpoint_every,
            "files": self.files,
            "targets": None if self.targets is None else asdict(self.targets),
            **self.options,
        }
