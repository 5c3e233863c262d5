"""The grid of strategies, clusters and world sizes to compare, validated before anything runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.resource_limits import check_can_start_ranks, check_int_range
from geartrain.distributed.cost_terms import set_node_speeds
from geartrain.engines.base import Engine, check_faults_supported
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster import Cluster, Placement, ServicePlacement
from geartrain.perf.compute.contention import with_contention
from geartrain.perf.compute.models import DEFAULT_COMPUTE, ComputeModel, Roofline
from geartrain.perf.graph.framework_overhead import with_framework_timing
from geartrain.perf.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.perf.trace.step_times import WARMUP_STEPS
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.strategy import Strategy, check_batch_size, check_supports_meta
from geartrain.training.core.sync_batch_norm import check_sync_batch_norm
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.definition import Task

SINGLE_WORKER_BASELINE_STEPS = 8
"""Number of training steps in the single-worker run that scaling efficiency is measured against."""


@dataclass(frozen=True)
class ComparisonCell:
    """One run of a comparison: a strategy, a cluster and a number of workers.

    Attributes:
        seed, lr_scale: The run's seed and learning-rate multiplier, if the comparison varies them.
    """

    strategy: Strategy
    cluster: Cluster
    ranks: int
    seed: int | None = None
    lr_scale: float | None = None

    @property
    def seed_and_lr_scale(self) -> dict[str, float]:
        """The learning-rate scale and the seed by name, if the comparison varies them."""
        values = {"lr_scale": self.lr_scale, "seed": self.seed}
        return {name: value for name, value in values.items() if value is not None}

    @property
    def service_placements(self) -> tuple[ServicePlacement, ...]:
        return tuple(self.strategy.roles(self.ranks).services)

    def placement(self) -> Placement:
        """Place the ranks on the cluster. Raises `PlacementError` if they do not fit."""
        return Placement(self.cluster, self.ranks, self.service_placements)

    @property
    def folder_name(self) -> str:
        """Name of this run's output folder: valid on every platform, and unique within the comparison."""
        text = f"{self.strategy}--{self.cluster.name}--{self.ranks}"
        text += "".join(f"--{name}-{value}" for name, value in self.seed_and_lr_scale.items())
        return "".join(c if c.isalnum() or c in "._-" else "-" for c in text)

    def __str__(self) -> str:
        variation = "".join(f", {name} {value}" for name, value in self.seed_and_lr_scale.items())
        return f"{self.strategy} on {self.cluster.name} with {self.ranks} worker(s){variation}"


def _always_true(cluster: Cluster) -> bool:
    return True


@dataclass(frozen=True, kw_only=True)
class ComparisonGrid:
    """The configuration of a strategy comparison.

    Args:
        task: Task to train; for a workload, the task that replays its shapes on meta tensors.
        subject: Name of the task or workload, for tables and files.
        workload: Traced step for analytical models; None if tracing failed.
        task_warnings: Warnings about the task, shown below the table.
        meta: Whether to run on meta tensors.
        strategies, clusters, ranks: Axes whose Cartesian product is the grid.
        engine: Creates the engine for a cell's cluster.
        engine_name: Engine name as on the command line.
        steps, seed: Step count and seed of every run.
        seeds, lr_scales: If given, each run is repeated with each seed and each learning-rate multiplier.
        batch: Global batch size, either fixed or by number of workers.
        uses_default_compute: Returns whether a cluster uses the compute model that analytical models assume.
        single: Single-worker strategy used as the efficiency baseline; None omits efficiency.
        out: Output folder, with one subfolder per cell; None writes nothing.
        resume: Whether to load the completed runs in `out` and resume the others from their last checkpoints.
        overwrite: Whether to delete an earlier comparison in `out`.
        resized_from: Earlier world sizes whose checkpoints may be resumed.
        checkpoint_every: Steps between checkpoints; 0 disables them.
        keep_models: Save each run's model as safetensors, in the subfolder `model` of its folder in `out`. It is the
            model that met the target metric, or else the final one.
        targets: Early-stopping targets and evaluation schedule.
        jobs: Number of concurrent simulated runs; above 1, they run in separate processes.
        options: Other options that affect the runs, stored in their records.
        asked: The user's options, saved in `out` so that resuming does not need them again.
        files: Content fingerprint of each user file that affects the runs.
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
    seeds: Sequence[int] = ()
    lr_scales: Sequence[float] = ()
    uses_default_compute: Callable[[Cluster], bool] = _always_true
    single: Strategy | None = None
    out: Path | None = None
    resume: bool = False
    overwrite: bool = False
    resized_from: Sequence[int] = ()
    checkpoint_every: int = 0
    keep_models: bool = False
    targets: StoppingTargets | None = None
    jobs: int = 1
    task_warnings: Sequence[str] = ()
    options: dict[str, Any] = field(default_factory=dict)
    asked: dict[str, Any] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)

    @property
    def cells(self) -> tuple[ComparisonCell, ...]:
        """All combinations to run, ordered by cluster, then increasing world size, then strategy."""
        return tuple(
            ComparisonCell(strategy, cluster, ranks, seed, lr_scale)
            for cluster in self.clusters
            for ranks in sorted(self.ranks)
            for strategy in self.strategies
            for lr_scale in self.lr_scales or (None,)
            for seed in self.seeds or (None,)
        )

    @property
    def varies_seed_or_lr(self) -> bool:
        """Whether runs are repeated with several seeds or learning rates."""
        return bool(self.seeds or self.lr_scales)

    def with_run_seed_and_lr(self, cell: ComparisonCell) -> ComparisonGrid:
        """Return a copy of this comparison's configuration with the seed and learning rate of the run `cell`."""
        task = self.task if cell.lr_scale is None else self.task.with_lr_scale(cell.lr_scale)
        return replace(self, task=task, seed=self.seed if cell.seed is None else cell.seed)

    def samples_per_step(self, cell: ComparisonCell) -> int:
        """Return the samples in a step of one run: the global batch, unless its strategy uses all the data."""
        return cell.strategy.samples_per_step(self.task, self.global_batch_size(cell.ranks))

    def global_batch_size(self, ranks: int) -> int:
        """Return the global batch size for `ranks` workers."""
        return self.batch if isinstance(self.batch, int) else self.batch[ranks]

    def default_compute_model(self, cell: ComparisonCell) -> ComputeModel:
        """Return the estimator of operator times that `predict` would use for a run, unless the user chose another."""
        return with_framework_timing(DEFAULT_COMPUTE, self._framework_profile(cell), cell.cluster.nodes[0].device)

    def analytical_compute_model(self, cell: ComparisonCell) -> ComputeModel:
        """Return the operator time estimator for cost formulas: the default if the runs use it, else a roofline."""
        return self.default_compute_model(cell) if self.uses_default_compute(cell.cluster) else Roofline()

    def build_engine(self, cell: ComparisonCell) -> Engine:
        """Return the engine that executes one run, set up for the timing of the run's training framework."""
        engine = self.engine(cell.cluster)
        if (
            isinstance(engine, SimulatedEngine)
            and self.uses_default_compute(cell.cluster)
            and not self._framework_profile(cell).is_eager
        ):
            return SimulatedEngine(self.default_compute_model(cell))
        return engine

    def _framework_profile(self, cell: ComparisonCell) -> FrameworkProfile:
        """Return a run's training framework. Only a timing-only simulation can model one other than geartrain."""
        return load_framework(getattr(cell.strategy, "framework", "eager") if self.meta else "eager")

    def placement(self, cell: ComparisonCell) -> Placement:
        """Return one run's rank placement, including how the batch is split across workers."""
        placement = cell.placement()
        return set_node_speeds(
            placement,
            self.workload,
            self.global_batch_size(cell.ranks),
            with_contention(self.analytical_compute_model(cell), placement),
        )

    def warmup_steps(self, strategy: Strategy) -> int:
        """Return the number of initial steps excluded from averages."""
        return WARMUP_STEPS + (strategy.profiling_steps if self.meta else 0)

    def check(self) -> None:
        """Raise `ConfigurationError` if any combination of strategy, cluster and world size cannot run."""
        if not (self.strategies and self.clusters and self.ranks):
            raise ConfigurationError(
                "nothing to compare: give at least one strategy, one cluster and one number of workers"
            )
        if self.steps < 1:
            raise TaskError(f"--steps must be at least 1, got {self.steps}")
        for ranks in self.ranks:
            for strategy in self.strategies:
                check_batch_size(strategy, ranks, self.global_batch_size(ranks))
        self._check_int_ranges()
        self._check_lr_scales()
        self._check_run_options()
        for name, count in Counter(cell.folder_name for cell in self.cells).items():
            if count > 1:
                raise ConfigurationError(f"the grid holds {name!r} twice; leave one of them")
        for cluster in self.clusters:
            check_faults_supported(cluster, self.engine_name)
        for cell in self.cells:
            check_can_start_ranks(cell.placement().num_ranks, simulated=self.engine_name == "simulated")
            if self.meta:
                check_supports_meta(cell.strategy)
            elif self.task.sync_batch_norm:
                check_sync_batch_norm(cell.strategy)

    def _check_int_ranges(self) -> None:
        check_int_range("--steps", self.steps)
        check_int_range("--batch", max(map(self.global_batch_size, self.ranks)))

    def _check_lr_scales(self) -> None:
        if self.lr_scales and self.meta:
            raise ConfigurationError("a workload does not learn, so --lr-scales has no effect; compare a task")
        for scale in self.lr_scales:
            if not 0 < scale < math.inf:
                raise ConfigurationError(f"--lr-scales holds {scale}; give positive multipliers, like 0.3, 1 and 3")

    def _check_run_options(self) -> None:
        if self.meta and (self.checkpoint_every or self.targets):
            raise ConfigurationError(
                "a workload is simulated for timing only: it has no checkpoints, loss or metric, so leave out "
                "--checkpoint-every, --target-loss, --target-metric and --evaluate-every"
            )
        if self.checkpoint_every < 0:
            raise ConfigurationError(f"--checkpoint-every {self.checkpoint_every}: give 1 step or more")
        if self.checkpoint_every and not self.out:
            raise ConfigurationError("--checkpoint-every needs a folder to write to: give --out DIR")
        if self.keep_models and self.meta:
            raise ConfigurationError("--keep-models needs --task, because a workload has no weights")
        if self.keep_models and not self.out:
            raise ConfigurationError("--keep-models needs a folder for the weights: add --out DIR")
        if self.jobs < 1:
            raise ConfigurationError(f"--jobs {self.jobs}: give at least 1")
        if self.jobs > 1 and self.engine_name != "simulated":
            raise ConfigurationError(
                "--jobs is for simulated runs: real runs at the same time would compete for the cores"
            )

    def config(self, cell: ComparisonCell) -> dict[str, Any]:
        """Return the complete effective configuration of one run as a JSON-compatible dict."""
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
            "services": [service.name for service in cell.service_placements],
            "steps": self.steps,
            "warm_up_steps": next((n for n in (self.warmup_steps(strategy), WARMUP_STEPS) if self.steps > n), 0),
            "batch": self.samples_per_step(cell),
            "seed": self.seed,
            **cell.seed_and_lr_scale,
            "effect": strategy.effect,
            "checkpoint_every": self.checkpoint_every,
            "keep_models": self.keep_models,
            "files": self.files,
            "targets": None if self.targets is None else asdict(self.targets),
            **self.options,
        }


def without_step_limit(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's configuration without the entries that depend on its number of steps."""
    return {key: value for key, value in config.items() if key not in ("steps", "warm_up_steps")}
