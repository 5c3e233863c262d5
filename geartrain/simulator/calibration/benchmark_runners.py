"""Run benchmarks on all ranks, either through an engine or inside an already launched job."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from geartrain.common.torch_compat.object_collectives import serialize_objects_with
from geartrain.core.context import Context
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.engine import Engine

RankBenchmarkFn = Callable[[Context], Any]
"""A callable that runs on every rank."""


@dataclass(frozen=True)
class BenchmarkSequence:
    """Runs several benchmarks on every rank in one launch, since starting ranks often takes longer than they do."""

    programs: tuple[RankBenchmarkFn, ...]

    def __call__(self, ctx: Context) -> tuple[Any, ...]:
        return tuple(program(ctx) for program in self.programs)


class BenchmarkRunner(ABC):
    """Base class for running benchmark programs on all ranks.

    Attributes:
        engine: Engine name.
        num_ranks: Number of ranks.
        has_virtual_clock: Whether the clock is virtual, so that times are deterministic.
        is_main_process: Whether this process prints results and writes files.
        is_local: Whether all ranks are known to run on this node.
        has_shaped_links: Whether bandwidths follow a cluster description rather than the physical network.
    """

    engine: str
    num_ranks: int
    has_virtual_clock: bool
    is_main_process: bool
    is_local: bool
    has_shaped_links: bool

    @abstractmethod
    def run(self, program: RankBenchmarkFn) -> list[Any]:
        """Call `program` on every rank and return the results in rank order."""


class EngineBenchmarkRunner(BenchmarkRunner):
    """Runs each benchmark on ranks newly started by an engine.

    Attributes:
        records: Records of the runs so far.
    """

    def __init__(self, engine: Engine, cluster: Cluster, num_ranks: int) -> None:
        self._engine = engine
        self._cluster = cluster
        self.engine = engine.name
        self.num_ranks = num_ranks
        self.is_main_process = True
        self.is_local = True
        # Timings do not depend on tensor values, so use meta tensors if the engine supports them.
        self._meta = "meta" in engine.capabilities
        self.has_virtual_clock = "virtual_time" in engine.capabilities
        self.has_shaped_links = self.has_virtual_clock or "real_network" in engine.capabilities
        self.records: list[RunRecord] = []

    def run(self, program: RankBenchmarkFn) -> list[Any]:
        record = self._engine.run(program, self._cluster, workers=self.num_ranks, meta=self._meta)
        if record.interrupted:
            raise KeyboardInterrupt(record.interrupted)
        self.records.append(record)
        return record.results


class LauncherBenchmarkRunner(BenchmarkRunner):
    """Runs benchmarks inside a job started by a launcher such as torchrun; this process is one rank."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.engine = "real"
        self.num_ranks = ctx.num_workers
        self.has_virtual_clock = False
        self.is_main_process = ctx.rank == 0
        self.is_local = False
        self.has_shaped_links = False

    def run(self, program: RankBenchmarkFn) -> list[Any]:
        results: list[Any] = [None] * self.num_ranks
        with serialize_objects_with(encode_message, decode_message):
            dist.all_gather_object(results, program(self._ctx), group=self._ctx.workers)
        return results
