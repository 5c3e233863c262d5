"""What makes the engine for each cluster of a comparison, and says how it was priced."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from geartrain.api.run import ROOFLINE, Run, model_of, shares
from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import check_whole
from geartrain.common.units import format_time
from geartrain.common.write import write_together
from geartrain.engines.base import Engine
from geartrain.perf.cluster import Cluster, ServicePlace
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.table import Table
from geartrain.perf.trace.files import read_sealed, sealed
from geartrain.perf.trace.log import RunRecord
from geartrain.training.core.context import Context

SHAPES = "shapes alone: one walk through the layers is recorded for each number of samples and replayed on every rank"

BUSY = 0.8
"""Share of the host's cores above which its own scheduling shows in the times."""


class Real:
    """Makes the engine of this machine.

    Args:
        patience: a time, after which a run without progress is ended; None: 8 s.
        max_restarts: how often ranks begin again after one has failed.
    """

    def __init__(self, patience: str | None, max_restarts: int) -> None:
        from geartrain.engines.launch.local import parse_patience

        check_whole("--max-restarts", max_restarts, least=0)
        self._patience, self._max_restarts = parse_patience(patience), max_restarts

    def __call__(self, cluster: Cluster) -> Engine:
        from geartrain.engines.real.engine import RealEngine

        return RealEngine(patience=self._patience, max_restarts=self._max_restarts)

    def text(self, cluster: Cluster) -> str:
        return "real time"

    def is_roofline(self, cluster: Cluster) -> bool:
        """Whether computing is priced as closed forms do: real time is not."""
        return False


class Simulated:
    """Makes a simulated engine for a cluster; each price list once, since measuring one takes a while.

    Args:
        runs: of the same task or workload.
        kept: a file that keeps measured times, so that a grid which goes on does not go on with others.
        again: take them from there.
    """

    def __init__(self, runs: Sequence[Run], kept: Path | None, again: bool) -> None:
        self._task, self._kept = runs[0].task, kept
        # Shares of workers differ by one sample where the batch does not divide; one worker alone takes it whole.
        self._sizes = sorted({size for run in runs for size in (run.batch, *shares(run.batch, run.workers))})
        self._prices = {run.cluster.name: run.compute or ROOFLINE for run in runs}
        self._measured = _measured_before(kept) if kept and again and kept.exists() else None
        self._models: dict[str, ComputeModel] = {}

    def __call__(self, cluster: Cluster) -> Engine:
        from geartrain.engines.simulated.engine import SimulatedEngine

        text = self.text(cluster)
        if text not in self._models:
            self._models[text] = model_of(self._prices[cluster.name], self._measure if self._task else None)
        return SimulatedEngine(self._models[text])

    def text(self, cluster: Cluster) -> str:
        return str(self._prices[cluster.name])

    def is_roofline(self, cluster: Cluster) -> bool:
        """Whether computing on it is priced as closed forms do."""
        return self.text(cluster) == ROOFLINE

    def report(self) -> list[str]:
        """What a reader should know of how it was simulated and of the prices that were used."""
        depth = [] if self._task else [SHAPES]
        return depth + [line for model in self._models.values() for line in model.report()]

    def _measure(self) -> Table:
        from geartrain.analysis.calibration.op_timing import measure_table

        assert self._task is not None, "shapes alone cannot be measured"
        if self._measured:
            return self._measured
        table = measure_table(self._task, self._sizes)
        if self._kept:
            write_together({self._kept: sealed(table.data())})
        return table


def _measured_before(path: Path) -> Table:
    """The times that the runs so far were priced by; others would not fit them."""
    try:
        return Table.read(read_sealed(path, "table of measured times"))
    except ConfigurationError as error:
        raise ConfigurationError(
            f"{error}\n  start a new comparison in another folder: new timings would not be comparable"
        ) from error


class Emulated(Engine):
    """Makes the emulated engine for the cells of a grid: one for all, so that networks are built once.

    Args:
        compute: what computing is charged and slept by; None lets it take its real time.
        patience: as of `Real`.
    """

    name = "emulated"
    capabilities = frozenset({"real_time"})

    def __init__(self, compute: str | ComputeModel | None, patience: str | None) -> None:
        from geartrain.engines.emulated.engine import EmulatedEngine
        from geartrain.engines.launch.local import parse_patience

        self._model = None if compute is None else model_of(compute)
        self._engine = EmulatedEngine(self._model, parse_patience(patience))
        self._told: dict[str, list[str]] = {}

    def __call__(self, cluster: Cluster) -> Engine:
        return self

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlace] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        record = self._engine.run(main, cluster, workers=workers, services=services, seed=seed, meta=meta)
        self._told[f"{cluster.name} with {workers} worker(s)"] = told(record.emulation)
        return record

    def text(self, cluster: Cluster) -> str:
        return "real time" if self._model is None else str(self._model)

    def is_roofline(self, cluster: Cluster) -> bool:
        """Whether computing on it is priced as closed forms do."""
        return self.text(cluster) == ROOFLINE

    def report(self) -> list[str]:
        """What a reader must know of the networks and devices, for the last run on each."""
        return [f"{where}: {line}" for where, lines in self._told.items() for line in lines]

    def close(self) -> None:
        """Take the networks down."""
        self._engine.close()


def told(emulation: dict[str, Any]) -> list[str]:
    """What a reader of the results must know of the network and the devices, as lines."""
    if not emulation:
        return []
    delay, busy = emulation["delay"], emulation["host_busy"]
    pings = [
        f"{ping['from']} to {ping['to']} {format_time(ping['asked'])} asked, {format_time(ping['median'])} measured"
        for ping in delay["pings"]
    ]
    by = (
        "delay: none added; the host's own path has about as much"
        if delay["by"] == "nothing"
        else f"delay by {delay['by']}"
    )
    lines = [f"{by}; {'; '.join(pings)}"] if pings else []
    if delay["relay"] and delay["relay"]["frames"]:
        relay = delay["relay"]
        late = f"{format_time(relay['late_mean'])} late on average, {format_time(relay['late_most'])} at most"
        lines.append(f"relay: {relay['frames']} frames, {late}, {relay['lost']} lost, {relay['busy']:.0%} of a core")
    lines.append(
        f"host: {busy:.0%} of all cores in use" + ("; the times may reflect the host, not the network" * (busy > BUSY))
    )
    if "compute" in emulation:
        devices = emulation["compute"]
        lines.append(
            f"devices ({devices['model']}): {format_time(devices['charged'])} charged over all ranks, "
            f"{format_time(devices['slept'])} slept; sleeping was {format_time(devices['sleeping_late'])} late, "
            f"computing {format_time(devices['computing_late'])}"
        )
    return lines
