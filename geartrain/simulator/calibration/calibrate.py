"""Implements `geartrain.calibrate`, which measures a cluster's network and devices."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from geartrain.common.aliases import accepts_ranks
from geartrain.common.errors import ConfigurationError, PlacementError, UnitError, UnknownNameError
from geartrain.common.options import Option, Placeholder
from geartrain.common.units import parse_size
from geartrain.runtime.launch.launcher_env import detect_launcher
from geartrain.runtime.real.engine import RealEngine
from geartrain.runtime.real.script_context import script_context
from geartrain.simulator.calibration.benchmark_runners import (
    BenchmarkRunner,
    EngineBenchmarkRunner,
    LauncherBenchmarkRunner,
)
from geartrain.simulator.calibration.measurement import measure_cluster
from geartrain.simulator.calibration.measurement_budget import (
    DEFAULT_BUDGET,
    QUICK_BUDGET,
    VIRTUAL_CLOCK_BUDGET,
    MeasurementBudget,
)
from geartrain.simulator.calibration.result import Calibration
from geartrain.simulator.calibration.stages import stage_progress
from geartrain.simulator.cluster import Cluster, Placement, load_cluster, local_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.emulation_accuracy import describe_emulation_accuracy
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.progress_display import ProgressOption
from geartrain.simulator.simulated.engine import SimulatedEngine

_ENGINES = ("real", "emulated", "simulated")
_DEFAULT_SIZES = "4 KiB,64 KiB,1 MiB,16 MiB"
_QUICK_SIZES = "64 KiB,1 MiB"
_DEFAULT_LOCAL_WORKERS = 2
_MAX_DEFAULT_WORKERS = 8  # for an emulated or simulated cluster
_NUM_NETWORK_STAGES = 3


@accepts_ranks
def calibrate(
    *,
    workers: int | None = None,
    engine: str = "real",
    cluster: str | Path | Cluster | None = None,
    sizes: str | Sequence[int] | None = None,
    quick: bool = False,
    name: str = "measured",
    progress: ProgressOption = None,
) -> Calibration:
    """Measure the network and the devices, and fit a cluster description to them.

    Under a launcher such as torchrun, every process must call this, and all get the result.

    Args:
        workers: Number of ranks to measure. Default: 2 on this machine, all that a launcher started, or up to 8 of
            the devices of `cluster`.
        engine: "real" measures this machine, or the machines of the launch. "emulated" and "simulated" build
            `cluster` and measure that, which checks the measuring itself.
        cluster: The cluster to emulate or simulate.
        sizes: Message sizes of the collectives, in bytes or like "4 KiB,1 MiB". Default: 4 KiB, 64 KiB, 1 MiB and
            16 MiB; with `quick`, the middle two.
        quick: Use fewer repeats and sizes. Takes seconds, and is less accurate.
        name: Name of the fitted cluster. Characters that a name cannot have are replaced.
        progress: See `geartrain.compare`.

    Raises:
        ConfigurationError: If the options are invalid.

    Example:
        >>> found = calibrate(engine="simulated", cluster="ethernet-1g", workers=2, sizes="64 KiB")
        >>> found.cluster.measured.ranks
        2
    """
    if engine not in _ENGINES:
        raise UnknownNameError("engine", engine, _ENGINES)
    if workers is not None and workers < 1:
        raise ConfigurationError("{}: give at least 1; at least 2 to measure the network", Option("workers", workers))
    nominal_cluster = _resolve_cluster(engine, cluster)
    message_sizes = _resolve_sizes(sizes, quick)

    with _open_runner(engine, nominal_cluster, workers) as runner:
        num_stages = 1
        if runner.num_ranks > 1:
            num_stages += _NUM_NETWORK_STAGES
        if not runner.is_main_process:
            progress = False

        with stage_progress(progress, num_stages) as stage:
            calibration = measure_cluster(
                runner,
                sizes=message_sizes,
                budget=_choose_budget(runner, quick),
                name=_valid_cluster_name(name),
                nominal_cluster=nominal_cluster,
                stage=stage,
            )

        if isinstance(runner, EngineBenchmarkRunner):
            emulation_notes = describe_emulation_accuracy(runner.records[-1].emulation)
            calibration = replace(calibration, notes=(*calibration.notes, *emulation_notes))
    return calibration


def _resolve_cluster(engine: str, cluster: str | Path | Cluster | None) -> Cluster | None:
    if engine == "real":
        if cluster is not None:
            raise ConfigurationError(
                "the real engine measures this machine, or those of a torchrun launch; leave out {}, or give {} or {}",
                Option("cluster"),
                Option("engine", "emulated"),
                Option("engine", "simulated"),
            )
        return None
    if cluster is None:
        raise ConfigurationError(
            "{} needs a cluster description: give {}", Option("engine", engine), Option("cluster", Placeholder("NAME"))
        )
    if isinstance(cluster, Cluster):
        return cluster
    return load_cluster(cluster)


def _resolve_sizes(sizes: str | Sequence[int] | None, quick: bool) -> list[int]:
    if sizes is None:
        sizes = _QUICK_SIZES if quick else _DEFAULT_SIZES
    if isinstance(sizes, str):
        nbytes = {parse_size(item) for item in sizes.split(",")}
    else:
        nbytes = set(sizes)
    if min(nbytes, default=0) < 1:
        raise UnitError("{}: a collective of no bytes has no bandwidth; give sizes above zero", Option("sizes", sizes))
    return sorted(nbytes)


def _choose_budget(runner: BenchmarkRunner, quick: bool) -> MeasurementBudget:
    if runner.has_virtual_clock:
        return VIRTUAL_CLOCK_BUDGET
    return QUICK_BUDGET if quick else DEFAULT_BUDGET


def _valid_cluster_name(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "-", name).lstrip("_.-") or "measured"


@contextmanager
def _open_runner(engine: str, cluster: Cluster | None, workers: int | None) -> Iterator[BenchmarkRunner]:
    """Yield the object that runs the benchmarks on all ranks. `cluster` is None only for the real engine."""
    if detect_launcher() is not None:
        yield _launcher_runner(engine, workers)
        return
    if cluster is None:
        yield EngineBenchmarkRunner(
            RealEngineAdapter(RealEngine(isolated=True)), local_cluster(), workers or _DEFAULT_LOCAL_WORKERS
        )
        return
    workers = workers or _default_workers(cluster)
    Placement(cluster, workers)  # fail early if there are more ranks than devices
    if engine == "simulated":
        yield EngineBenchmarkRunner(SimulatedEngine(Roofline()), cluster, workers)
        return

    from geartrain.simulator.emulated.engine import EmulatedEngine  # only emulated runs need its Linux modules

    emulated_engine = EmulatedEngine()
    try:
        yield EngineBenchmarkRunner(emulated_engine, cluster, workers)
    finally:
        emulated_engine.close()


def _launcher_runner(engine: str, workers: int | None) -> LauncherBenchmarkRunner:
    if engine != "real":
        raise ConfigurationError("{} starts its own processes; run it without a launcher", Option("engine", engine))
    ctx = script_context()
    if workers not in (None, ctx.num_workers):
        raise ConfigurationError(
            "{}, but the launcher started {} process(es); leave it out", Option("workers", workers), ctx.num_workers
        )
    return LauncherBenchmarkRunner(ctx)


def _default_workers(cluster: Cluster) -> int:
    """Return the number of devices in the cluster, capped at `_MAX_DEFAULT_WORKERS`."""
    for workers in range(_MAX_DEFAULT_WORKERS, 1, -1):
        try:
            Placement(cluster, workers)
        except PlacementError:
            continue
        return workers
    return 1
