"""`Backend`, the part of a training that depends on where it runs, and its implementation for real processes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, get_args

from geartrain.checkpoint.disks import Disks
from geartrain.checkpoint.files import CheckpointMetadata
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.common.parts import load_entry_point
from geartrain.core.context import AdapterFactory
from geartrain.core.job_shape import JobShape
from geartrain.core.results.forecast import Forecast
from geartrain.core.services import default_nodes
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.launch import current_launch
from geartrain.runtime.launch.watchdog.deadline import parse_timeout
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run import extensions
from geartrain.trainer.run.arguments import validate_batch_size
from geartrain.trainer.run.config import TrainConfig
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun, EngineName, RealRun

if TYPE_CHECKING:
    from geartrain.runtime.real.engine import RealEngine
    from geartrain.runtime.real.launched import LaunchedEngine


@dataclass(frozen=True, kw_only=True)
class Resolution:
    """What a backend has decided before the ranks start.

    Attributes:
        strategy: The strategy with all automatic options resolved.
        active_ranks: The workers that train, in ascending order, or None for all. The others get the final model.
        speeds: The speed of each node, to which its share of the batch is proportional. None for an even split.
        measures_speeds: Whether the workers measure those speeds when they start.
        create_adapter: See `Trainer`.
        saves_speeds: Whether checkpoints keep `speeds`, so that a resumed run splits its batches in the same way.
        choice: What `auto` has chosen and why, as lines of text by label. Empty for other strategies.
        forecast: What `auto` expects of that choice.
        notes: What the user should know about these decisions.
    """

    strategy: Strategy
    active_ranks: tuple[int, ...] | None = None
    speeds: tuple[float, ...] | None = None
    measures_speeds: bool = False
    create_adapter: AdapterFactory | None = None
    saves_speeds: bool = False
    choice: dict[str, str] = field(default_factory=dict)
    forecast: Forecast | None = None
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class BackendDescription:
    """What the saved result says about where a run took place.

    Attributes:
        cluster: The name of the cluster.
        config: Further entries for `RunSetup.config`.
    """

    cluster: str
    config: dict[str, Any]
    injects_faults: bool = False


class Backend(ABC):
    """Resolves the strategy of one run, and runs its ranks."""

    @classmethod
    @abstractmethod
    def create_run(cls, config: TrainConfig, task: Task, strategy: Strategy, workers: int) -> BaseRun:
        """Return the run for `config`. The other arguments are its options of the same names, already resolved."""

    @classmethod
    @abstractmethod
    def open(cls, run: BaseRun, options: RunOptions) -> AbstractContextManager[Backend]:
        """Return a context that provides the backend for a run from `create_run`."""

    @abstractmethod
    def describe(self) -> BackendDescription:
        """Return where the run takes place."""

    @abstractmethod
    def resolve(
        self, task: Task, checkpoint: CheckpointMetadata | None, elastic: ElasticConfig | None, disks: Disks
    ) -> Resolution:
        """Resolve the strategy's automatic options and the batch split. Under a launcher, all processes call this.

        Args:
            task: The task that the ranks run, with its learning rate scaled.
            checkpoint: The checkpoint that the run resumes from, if any.
            elastic: The elastic job that the run joins, if any.
            disks: Which workers see the same output folder.
        """

    @abstractmethod
    def run_ranks(self, trainer: Trainer) -> RunRecord:
        """Run `trainer` on all workers and services. Raises `RunError` if a rank fails or hangs."""

    @abstractmethod
    def peak_samples_per_second(self) -> float | None:
        """Return the throughput at an MFU of 1, or None if it is unknown. This may trace the model."""

    def notes(self) -> tuple[str, ...]:
        """Return notes for the result, after the ranks have run."""
        return ()


class RealBackend(Backend):
    """Trains on real processes. It needs neither a description of the cluster nor a cost model."""

    def __init__(self, run: BaseRun, options: RunOptions) -> None:
        self._run = run
        self._options = options
        self._engine = create_real_engine(options.timeout, run.workers, options.device)

    @classmethod
    def create_run(cls, config: TrainConfig, task: Task, strategy: Strategy, workers: int) -> RealRun:
        batch = task.batch_per_worker * workers
        if config.batch is not None:
            batch = validate_batch_size(config.batch)
        batch_split = "equal" if config.batch_split is None else config.batch_split
        return RealRun(task=task, strategy=strategy, workers=workers, batch=batch, batch_split=batch_split)

    @classmethod
    @contextmanager
    def open(cls, run: BaseRun, options: RunOptions) -> Iterator[Backend]:
        yield cls(run, options)

    def describe(self) -> BackendDescription:
        return BackendDescription(cluster="local", config={"compute": "real time"})

    def resolve(
        self, task: Task, checkpoint: CheckpointMetadata | None, elastic: ElasticConfig | None, disks: Disks
    ) -> Resolution:
        run = self._run
        if elastic is not None and run.strategy.name == "auto":
            choose = load_entry_point("geartrain.training", "choose_for_elastic_run")
            assert choose is not None, "the part that has the strategy provides it"
            resolution: Resolution = choose(run, self._options, task, checkpoint, elastic)
            job = JobShape(nodes=default_nodes(run.workers), batch=run.batch, task=task)
            return replace(resolution, strategy=resolution.strategy.resolve_options(job))
        speeds = None
        if run.splits_by_speed:  # equal until the workers have measured them
            speeds = (1.0,) * run.workers
        job = JobShape(nodes=default_nodes(run.workers), batch=run.batch, speeds=speeds, task=task)
        return Resolution(
            strategy=run.strategy.resolve_options(job), speeds=speeds, measures_speeds=run.splits_by_speed
        )

    def run_ranks(self, trainer: Trainer) -> RunRecord:
        workers = self._run.workers
        return self._engine.run(trainer, workers=workers, services=tuple(trainer.services(workers)), seed=trainer.seed)

    def peak_samples_per_second(self) -> float | None:
        return extensions.peak_samples_per_second(self._run)


def select_backend(config: TrainConfig, strategy: Strategy) -> type[Backend]:
    """Return `RealBackend`, unless the engine, the cluster or the strategy needs the simulator's backend.

    Raises:
        ConfigurationError: If the engine is unknown, or if the simulator is needed but not installed.
    """
    if config.engine not in get_args(EngineName):
        raise UnknownNameError("engine", config.engine, get_args(EngineName))
    is_real = config.engine == "real"
    learns_from_rounds = config.join is not None and strategy.name == "auto"
    if is_real and config.cluster == "local" and (learns_from_rounds or not extensions.uses_cost_model(strategy)):
        return RealBackend
    backend: type[Backend] | None = load_entry_point("geartrain.cluster_backends", config.engine)
    if backend is None:
        raise ConfigurationError(
            "{} needs geartrain's simulator, which this installation lacks\n"
            "  install the complete package, or leave out the option to train on real processes",
            Option("cluster", config.cluster) if is_real else Option("engine", config.engine),
        )
    return backend


def create_real_engine(timeout: str | None, workers: int, device: str | None) -> RealEngine | LaunchedEngine:
    """Return the engine for the processes of the launcher, or else for new processes on this machine.

    Args:
        timeout: Duration after which a run without progress is aborted. None means 10 min.
        workers: The largest number of workers that will run at a time.
        device: See `select_device`.
    """
    require_posix("a run on real processes")
    from geartrain.runtime.real.engine import RealEngine
    from geartrain.runtime.real.launched import LaunchedEngine

    device_type = select_device(device, workers)
    launch = current_launch()
    if launch.is_launched:
        return LaunchedEngine(launch, device_type, parse_timeout(timeout))
    return RealEngine(device_type, parse_timeout(timeout))
