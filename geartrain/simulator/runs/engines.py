"""Factories for the real, simulated and emulated engines that execute runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import write_files_atomically
from geartrain.core.context import Context
from geartrain.core.trace.rank_log import RunRecord
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json
from geartrain.runtime.launch.watchdog.deadline import parse_timeout
from geartrain.simulator.cluster import Cluster, ServicePlacement
from geartrain.simulator.compute.models import ComputeModel, ConstantCompute, MeasuredCompute
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.emulation_accuracy import describe_emulation_accuracy
from geartrain.simulator.engine import Engine, RealEngineAdapter
from geartrain.simulator.graph.framework_overhead import with_eager_timing
from geartrain.simulator.runs.arguments import DEFAULT_COMPUTE_MODEL, resolve_compute_model
from geartrain.simulator.runs.run import Run, local_batch_sizes
from geartrain.trainer.run.backend import create_real_engine
from geartrain.trainer.run.options import RunOptions

META_EXECUTION_NOTE = (
    "timing only: one pass through the layers is recorded for each batch size and replayed on every rank"
)
ACCELERATOR_NOTE = (
    "computed on this machine's {} device. Times are still those of the cluster's devices, but PyTorch chooses other "
    "operators there, so compare them only with runs on that device"
)


class EngineFactory(ABC):
    """Provides the engine for each run of a command, and keeps what the runs share."""

    @abstractmethod
    def __call__(self, cluster: Cluster) -> Engine:
        """Return the engine for a run on `cluster`."""

    @abstractmethod
    def compute_model_name(self, cluster: Cluster) -> str:
        """Return how compute time is obtained on `cluster`, for the saved result."""

    @abstractmethod
    def uses_default_compute(self, cluster: Cluster) -> bool:
        """Return whether operator times on `cluster` are estimated in the default way, as in predictions."""

    def add_batch_size(self, cluster: Cluster, batch: int) -> None:
        """Prepare for a local batch size that none of the original runs has."""
        return

    def user_notes(self) -> list[str]:
        """Return notes for the user on how the runs so far were executed."""
        return []

    def close(self) -> None:
        """Release what the runs shared."""
        return


def create_engines(
    runs: Sequence[Run], options: RunOptions, *, workers: int | None = None, timings_file: Path | None = None
) -> EngineFactory:
    """Return the factory for `runs`, which name the same engine. The caller must close it.

    Args:
        workers: The most workers that run at a time. Default: those of the largest run.
        timings_file: See `SimulatedEngineFactory`.
    """
    first = runs[0]
    if first.engine == "real":
        max_workers = workers or max(run.workers for run in runs)
        return RealEngineFactory(options.timeout, max_workers, options.device)
    if first.engine == "emulated":
        return EmulatedEngineFactory(first.compute, options.timeout)
    return SimulatedEngineFactory(runs, timings_file, options.resume, options.device or "cpu", options.timeout)


class RealEngineFactory(EngineFactory):
    """Provides the real engine. See `create_real_engine` for the arguments."""

    def __init__(self, timeout: str | None, max_workers: int, device: str | None = None) -> None:
        self._engine = RealEngineAdapter(create_real_engine(timeout, max_workers, device))

    def __call__(self, cluster: Cluster) -> Engine:
        return self._engine

    def compute_model_name(self, cluster: Cluster) -> str:
        return "real time"

    def uses_default_compute(self, cluster: Cluster) -> bool:
        """Return False, because real runs measure compute time instead of using the default estimate."""
        return False


class SimulatedEngineFactory(EngineFactory):
    """Creates simulated engines, caching compute models because measuring one is slow.

    Args:
        runs: The runs to simulate, all of the same task or workload.
        timings_file: File for the measured op timings, so that a resumed grid uses the same ones.
        resume: Load the timings from that file.
        device: See `SimulatedEngine`.
        timeout: See `create_real_engine`.

    Attributes:
        cores: See `SimulatedEngine`.
    """

    def __init__(
        self,
        runs: Sequence[Run],
        timings_file: Path | None,
        resume: bool,
        device: str = "cpu",
        timeout: str | None = None,
    ) -> None:
        self._timeout = parse_timeout(timeout)
        self.cores: int | None = None
        self._device = device
        self._task = runs[0].task
        self._timings_file = timings_file
        batch_sizes = set()
        for run in runs:
            batch_sizes |= local_batch_sizes(run)
            batch_sizes.add(run.batch)  # for the single-worker baseline
        self._batch_sizes = sorted(batch_sizes)
        self._compute_by_cluster = {run.cluster.name: run.compute or DEFAULT_COMPUTE_MODEL for run in runs}
        self._saved_timings = None
        if timings_file and resume and timings_file.exists():
            self._saved_timings = _load_saved_op_timings(timings_file)
        self._compute_models: dict[str, ComputeModel] = {}
        self._device_notes: dict[str, None] = {}

    def __call__(self, cluster: Cluster) -> Engine:
        from geartrain.simulator.simulated.engine import SimulatedEngine

        model = self.compute_model(cluster)
        self._device_notes |= dict.fromkeys(model.cluster_notes(cluster))
        if model == ConstantCompute(0.0):
            # No operator needs to be intercepted, which for small models takes longer than running it.
            return SimulatedEngine(cores=self.cores, device=self._device, timeout=self._timeout)
        compute = with_eager_timing(model, cluster)
        return SimulatedEngine(compute, cores=self.cores, device=self._device, timeout=self._timeout)

    def compute_model(self, cluster: Cluster) -> ComputeModel:
        """Return the estimator of operator times on `cluster`, after measuring them if that is its kind."""
        model_name = self.compute_model_name(cluster)
        if model_name not in self._compute_models:
            measure = self._measure_op_timings if self._task else None
            self._compute_models[model_name] = resolve_compute_model(self._compute_by_cluster[cluster.name], measure)
        return self._compute_models[model_name]

    def compute_model_name(self, cluster: Cluster) -> str:
        return str(self._compute_by_cluster[cluster.name])

    def uses_default_compute(self, cluster: Cluster) -> bool:
        return self.compute_model_name(cluster) == DEFAULT_COMPUTE_MODEL

    def user_notes(self) -> list[str]:
        """Return notes for the user on how the runs were simulated and how compute time was estimated."""
        notes = [] if self._task else [META_EXECUTION_NOTE]
        if self._device != "cpu":
            notes.append(ACCELERATOR_NOTE.format(self._device))
        for model in self._compute_models.values():
            notes += model.report()
        return [*notes, *self._device_notes]

    def add_batch_size(self, cluster: Cluster, batch: int) -> None:
        """If operators are measured, measure them for this batch size too. The earlier times stay."""
        from geartrain.simulator.runs.op_timing import measure_op_timing_table

        name = self.compute_model_name(cluster)
        if name != "measured" or self._task is None or batch in self._batch_sizes:
            return
        model = self.compute_model(cluster)
        if not isinstance(model, MeasuredCompute) or self._compute_by_cluster[cluster.name] is model:
            return  # the user's own table may be from another machine
        self._batch_sizes.append(batch)
        try:
            added = measure_op_timing_table(self._task, [batch])
        except Exception:  # the task may reject this batch size, which its run will report
            return
        if added.entries.keys() <= model.table.entries.keys():  # it was measured before a resume
            return
        description = f"{model.table.description}; also at {batch} samples"
        table = replace(model.table, description=description, entries={**added.entries, **model.table.entries})
        self._compute_models[name] = replace(model, table=table)
        self._save_op_timings(table)

    def _save_op_timings(self, table: TimingTable) -> None:
        if self._timings_file:
            write_files_atomically({self._timings_file: checksummed_json(table.to_dict())})

    def _measure_op_timings(self) -> TimingTable:
        from geartrain.simulator.runs.op_timing import measure_op_timing_table

        assert self._task is not None, "a workload cannot be measured"
        if self._saved_timings:
            return self._saved_timings
        table = measure_op_timing_table(self._task, self._batch_sizes)
        self._save_op_timings(table)
        return table


def _load_saved_op_timings(path: Path) -> TimingTable:
    """Load the op timings used by the earlier runs of a resumed comparison."""
    try:
        return TimingTable.from_dict(read_checksummed_json(path, "table of measured times"), repr(str(path)))
    except ConfigurationError as error:
        raise ConfigurationError(
            f"{error}\n  start a new comparison in another folder: new timings would not be comparable"
        ) from error


class EmulatedEngineFactory(EngineFactory, Engine):
    """Shares one network-emulating engine among all runs of a comparison, so that each network is built once.

    Args:
        compute: Compute model whose estimates the ranks sleep for. None uses the real compute time.
        timeout: See `create_real_engine`.
    """

    name = "emulated"

    def __init__(self, compute: str | ComputeModel | None, timeout: str | None) -> None:
        from geartrain.simulator.emulated.engine import EmulatedEngine

        self._compute_model = None if compute is None else resolve_compute_model(compute)
        self._engine = EmulatedEngine(self._compute_model, parse_timeout(timeout))
        self._notes_by_run: dict[str, list[str]] = {}

    def __call__(self, cluster: Cluster) -> Engine:
        return self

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
        record = self._engine.run(main, cluster, workers=workers, services=services, seed=seed, meta=meta)
        self._notes_by_run[f"{cluster.name} with {workers} worker(s)"] = describe_emulation_accuracy(record.emulation)
        return record

    def compute_model_name(self, cluster: Cluster) -> str:
        return "real time" if self._compute_model is None else str(self._compute_model)

    def uses_default_compute(self, cluster: Cluster) -> bool:
        """Return False, because emulated runs have this machine's CPU overhead, not the one predictions assume."""
        return False

    def user_notes(self) -> list[str]:
        """Return notes on emulation accuracy, from the last run on each cluster and worker count."""
        notes = []
        for run_label, lines in self._notes_by_run.items():
            notes += [f"{run_label}: {line}" for line in lines]
        return notes

    def close(self) -> None:
        """Tear down the emulated networks."""
        self._engine.close()
