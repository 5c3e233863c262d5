"""Validation cases to simulate and measure, fixed in a TOML file before any measurement.

    seed = 0
    [trust]        factor = 5.0, host_busy = 0.8
    [thresholds]   trustworthy = 0.5, median = 0.05, worst = 0.12, tie = 0.03
    [link]         latency and mtu, as in a cluster file; the bandwidth comes from the grid
    [[task]]       task = "characters", batch_per_worker = 1, flops = "1 GFLOP/s" (of the emulated device)
    [[grid]]       name, engine, tasks, strategies, workers, bandwidths, steps, batch_per_worker, quick, judged,
                   overrides

A grid is the Cartesian product of its tasks, strategies, worker counts and bandwidths. The per-worker batch size is
fixed, so compute time does not depend on the number of workers. `engine = "emulated"` builds a star topology for each
bandwidth; `engine = "real"` runs on this machine and takes no bandwidths.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, ValidationError

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.common.input_files import read_toml
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS, MAX_SEED
from geartrain.common.units import format_bandwidth, parse_bandwidth, parse_flops, parse_size, parse_time
from geartrain.common.usercode.trust_policy import treat_code_as_untrusted
from geartrain.perf.cluster import Cluster, Device, LinkSpec, NodeGroup, Star, load_cluster
from geartrain.perf.cluster.fields import FrozenSpec
from geartrain.perf.cluster.overrides import Overrides
from geartrain.strategies import parse
from geartrain.training.core.strategy import Strategy

VALIDATION_CONFIG_FILE = "emulated-grid.toml"
"""Name of the bundled TOML file that lists the configurations on which the simulator is validated."""

STUDIES_DIR = Path(__file__).parents[1] / "studies"
"""Folder of the bundled validation files."""


class MeasurementReliabilityLimits(FrozenSpec):
    """Conditions under which an emulated run's timing reflects the emulated network rather than host CPU load.

    Attributes:
        factor: Minimum ratio of the busiest link's transfer time per step to the time of a collective of 4-byte
            messages.
        host_busy: Upper limit on the fraction of host cores in use; values above 1 disable the check.
    """

    factor: Annotated[float, Field(gt=0)] = 5.0
    host_busy: Annotated[float, Field(gt=0)] = 0.8


class AccuracyThresholds(FrozenSpec):
    """Accuracy that simulated step times must reach against measured ones to pass validation, as fractions.

    Attributes:
        trustworthy: Minimum fraction of trustworthy cases.
        median, worst: Limits on the median and maximum absolute step-time error of trustworthy cases.
        tie: Strategies whose measured step times differ by less than this may rank in either order.
    """

    trustworthy: Annotated[float, Field(ge=0, le=1)] = 0.5
    median: Annotated[float, Field(gt=0)] = 0.05
    worst: Annotated[float, Field(gt=0)] = 0.12
    tie: Annotated[float, Field(ge=0)] = 0.03


class EmulatedLinkOptions(FrozenSpec):
    """Latency (seconds) and MTU (bytes) of the links in emulated clusters."""

    latency: Annotated[float, BeforeValidator(parse_time)] = 50e-6
    mtu: Annotated[int, BeforeValidator(parse_size)] = 1500


class TaskOptions(FrozenSpec):
    """Per-worker batch size and emulated device speed for one task."""

    task: str
    batch_per_worker: Annotated[int, Field(ge=1, le=MAX_INT_OPTION)]
    flops: Annotated[float, BeforeValidator(parse_flops)]
    memory_bandwidth: Annotated[float, BeforeValidator(parse_bandwidth)]


class ValidationGridOptions(FrozenSpec):
    """A set of simulator validation cases: all combinations of some tasks, strategies, workers and bandwidths.

    It is one `[[grid]]` table of a validation file.

    Attributes:
        steps: Steps per run; the first third is warm-up.
        batch_per_worker: Overrides the task's per-worker batch size.
        quick: Whether the grid belongs to `geartrain reproduce --quick` instead of the full validation.
        judged: Whether the thresholds apply. If not, errors are only reported.
        overrides: Per-node link and device overrides.
    """

    name: str
    engine: Literal["emulated", "real"] = "emulated"
    tasks: Annotated[tuple[str, ...], Field(min_length=1)]
    strategies: Annotated[tuple[str, ...], Field(min_length=1)]
    workers: Annotated[tuple[Annotated[int, Field(ge=2, le=MAX_RANKS)], ...], Field(min_length=1)]
    bandwidths: tuple[Annotated[float, BeforeValidator(parse_bandwidth)], ...] = ()
    steps: Annotated[int, Field(ge=2, le=MAX_INT_OPTION)]
    batch_per_worker: Annotated[int, Field(ge=1, le=MAX_INT_OPTION)] | None = None
    quick: bool = False
    judged: bool = True
    overrides: Overrides = Overrides()


class ValidationConfig(FrozenSpec):
    """A parsed TOML file of the configurations to both simulate and measure, and the accuracy required."""

    seed: Annotated[int, Field(ge=0, le=MAX_SEED)] = 0
    trust: MeasurementReliabilityLimits = MeasurementReliabilityLimits()
    thresholds: AccuracyThresholds = AccuracyThresholds()
    link: EmulatedLinkOptions = EmulatedLinkOptions()
    task: tuple[TaskOptions, ...]
    grid: Annotated[tuple[ValidationGridOptions, ...], Field(min_length=1)]


@dataclass(frozen=True, kw_only=True)
class ValidationCase:
    """A training configuration that is both simulated and measured on `engine`, to check the simulator."""

    grid: str
    engine: Literal["emulated", "real"]
    judged: bool
    strategy: Strategy
    task: str
    cluster: Cluster
    workers: int
    batch: int
    steps: int
    seed: int

    @property
    def compute_model_name(self) -> str:
        """Name of the model that estimates operator times, for both the simulated and the emulated devices."""
        return "fitted" if self.engine == "emulated" else "measured"

    @property
    def key_without_strategy(self) -> tuple[str, str, str, int]:
        """Key that groups validation cases which differ only in strategy, so that their rankings can be compared."""
        return self.grid, self.task, self.cluster.name, self.workers

    @property
    def name(self) -> str:
        """A unique name for this validation case that can be used as a file name."""
        text = f"{self.grid}--{self.task}--{self.cluster.name}--{self.workers}--{self.strategy}"
        return "".join(c if c.isalnum() or c in "._-" else "-" for c in text)

    def __str__(self) -> str:
        return f"{self.grid}: {self.strategy}, {self.task}, {self.workers} workers, {self.cluster.name}"


def load_validation_config(path: Path) -> ValidationConfig:
    """Load a validation grid file. Raises `ConfigurationError` naming any invalid key."""
    data = read_toml(path, "file of grids", ConfigurationError)
    try:
        return ValidationConfig.model_validate(data, context={"text_only": True})
    except ValidationError as error:
        lines = "".join(f"\n  {'.'.join(map(str, detail['loc']))}: {detail['msg']}" for detail in error.errors())
        raise ConfigurationError(f"{path} describes no grids:{lines}") from error


def list_cases(file: ValidationConfig, engine: str, quick: bool) -> list[ValidationCase]:
    """Return the validation cases to measure on `engine`, from the quick set or the full one, in file order."""
    grids = [grid for grid in file.grid if grid.engine == engine and grid.quick == quick]
    all_cases = [case for grid in grids for case in _expand_grid_into_cases(file, grid)]
    for name, count in Counter(case.name for case in all_cases).items():
        if count > 1:
            raise ConfigurationError(f"the grids contain {name!r} twice; remove one of them")
    return all_cases


def _expand_grid_into_cases(file: ValidationConfig, grid: ValidationGridOptions) -> Iterator[ValidationCase]:
    task_options = {options.task: options for options in file.task}
    for task in grid.tasks:
        if task not in task_options:
            raise ConfigurationError(f"grid {grid.name!r} uses task {task!r}, which has no [[task]] table")
        for cluster in _build_clusters(file, grid, task_options[task]):
            for workers in grid.workers:
                for strategy in _parse_strategies(grid.strategies):
                    yield ValidationCase(
                        grid=grid.name,
                        engine=grid.engine,
                        judged=grid.judged,
                        strategy=strategy,
                        task=task,
                        cluster=cluster,
                        workers=workers,
                        batch=(grid.batch_per_worker or task_options[task].batch_per_worker) * workers,
                        steps=grid.steps,
                        seed=file.seed,
                    )


def _parse_strategies(texts: Sequence[str]) -> list[Strategy]:
    with treat_code_as_untrusted():
        return [parse(text) for text in texts]


def _build_clusters(file: ValidationConfig, grid: ValidationGridOptions, task: TaskOptions) -> list[Cluster]:
    if grid.engine == "real":
        if grid.bandwidths or grid.overrides != Overrides():
            raise ConfigurationError(f"grid {grid.name!r} runs on this machine: leave out its bandwidths and overrides")
        return [load_cluster("local")]
    if not grid.bandwidths:
        raise ConfigurationError(f"grid {grid.name!r} is emulated: give the bandwidths of its links")
    device = Device(
        name="emulated",
        flops={"fp32": task.flops},
        memory=16 << 30,
        memory_bandwidth=task.memory_bandwidth,
        source="chosen: slow enough that the modeled time exceeds this host's compute time",
    )
    try:
        return [
            Cluster(
                name=format_bandwidth(rate).replace(" ", "-").replace("/", "-per-"),
                source="chosen, fixed before measuring",
                nodes=(NodeGroup(count="any", device=device),),
                topology=Star(link=LinkSpec(bandwidth=rate, latency=file.link.latency, mtu=file.link.mtu)),
                overrides=grid.overrides,
            )
            for rate in grid.bandwidths
        ]
    except (GeartrainError, ValidationError) as error:
        raise ConfigurationError(f"grid {grid.name!r} describes no cluster: {error}") from error
