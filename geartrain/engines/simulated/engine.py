"""The simulated engine: ranks are threads under a virtual clock, tensors are real, time is computed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, ClassVar, Literal

import torch
import torch.distributed as dist

from geartrain.common.errors import RankFailed, RunError
from geartrain.common.seeding import stream_seed
from geartrain.common.torch_compat import enter_default_group, enter_group
from geartrain.common.usercode.exit_guard import exit_status, exits_raise
from geartrain.engines.base import Engine
from geartrain.engines.elastic import ElasticRun, Ended
from geartrain.engines.simulated.control_plane import SimulatedControlPlane
from geartrain.engines.simulated.core.scheduler import Activity, current_activity
from geartrain.engines.simulated.datagrams import SimulatedDatagrams
from geartrain.engines.simulated.explain import Explainer
from geartrain.engines.simulated.fabric import Fabric, RankState
from geartrain.engines.simulated.hang_detector import Hangs
from geartrain.engines.simulated.lanes import Changes, SimulatedLane, SimulatedQueue
from geartrain.engines.simulated.ledger import page_of
from geartrain.engines.simulated.planned_machines import end_without, lose, lost_machine, plan_machines
from geartrain.engines.simulated.process_group import BACKEND, SimulatedGroup, make_group
from geartrain.engines.simulated.ranks import Ranks, run_ranks, simulated_process
from geartrain.engines.simulated.store import SimulatedStore
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.cluster.fault_schedule import Change, Timetable
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.contention import contention
from geartrain.perf.trace.log import RunRecord, Span, StepMark
from geartrain.training.core.context import Context, Lane, Pending, Queue
from geartrain.training.core.control_plane import CHANGE, PROGRESS
from geartrain.training.core.datagrams import Datagrams
from geartrain.training.trainer import Training


class SimulatedEngine(Engine):
    """Runs `main(ctx)` under the virtual clock.

    Args:
        compute: prices operations; None makes compute free.
        algorithms: collective kind -> algorithm, instead of the choice by size.
    """

    name: ClassVar[str] = "simulated"
    capabilities: ClassVar[frozenset[str]] = frozenset({"virtual_time", "meta"})

    def __init__(self, compute: ComputeModel | None = None, algorithms: dict[str, str] | None = None) -> None:
        self._compute, self._algorithms = compute, dict(algorithms or {})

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
        timetable = Timetable(cluster, Placement(cluster, workers, services).num_nodes, seed)
        if isinstance(main, Training) and timetable.changes_membership and not meta:

            def once(part: Training, place: Placement, since: float) -> Ended:
                return self._generation(part, place, seed, since)

            return ElasticRun(main, cluster, workers, seed, once).run()
        return self._run(main, Placement(cluster, workers, services), seed, meta, end_without)

    def _generation(self, main: Training, place: Placement, seed: int, since: float) -> Ended:
        """Train until all is done, or machines go or come."""
        lost: list[Change] = []

        def plan(fabric: Fabric) -> None:
            fabric.elastic = True
            plan_machines(fabric, since, partial(_take_part, fabric, main, lost))

        try:
            return Ended(self._run(main, place, seed, False, plan))
        except RunError as error:
            if not lost:
                raise
            assert isinstance(error.record, RunRecord), "a simulated run keeps it"
            return Ended(error.record, lost[0])

    def _run(
        self, main: Callable[[Context], Any], place: Placement, seed: int, meta: bool, plan: Callable[[Fabric], None]
    ) -> RunRecord:
        """Run on the machines of a placement; `plan` says what happens when one goes or comes."""
        explain = Explainer()
        fabric = explain.fabric = Fabric(place, self._algorithms, explain)
        ranks = Ranks(fabric, seed, self._compute and contention(self._compute, fabric.placement))
        store = SimulatedStore(fabric)
        fabric.kernel.worked = Hangs(fabric)
        plan(fabric)

        def body(rank: int) -> Callable[[], Any]:
            def run_main() -> Any:
                _make_world(fabric, store, rank)
                ctx = SimulatedContext(ranks, rank, seed, meta)
                try:
                    return main(ctx)
                except SystemExit as leaving:
                    raise ctx.left_early(leaving) from leaving

            return run_main

        with simulated_process(), exits_raise(lambda: current_activity() is not None):
            for rank in range(fabric.placement.num_ranks):
                ranks.start(rank, fabric.placement.role(rank), body(rank))
            return run_ranks(ranks)


def _take_part(fabric: Fabric, main: Training, lost: list[Change], change: Change) -> None:
    """A machine goes or comes while a task is trained, and ranks that are lost already stay so."""
    place = fabric.placement
    ranks = [rank for rank in range(place.num_ranks) if place.node(rank) == change.node and rank not in fabric.lost]
    if change.how == "dies" and _survives(fabric, main, ranks):
        lose(fabric, change, ranks, place.cluster.recovery.detect / place.cluster.event_time_scale)
    elif change.how == "dies" and ranks:
        lost.append(change)
        fabric.kernel.stop(lost_machine(place.cluster.node_name(change.node), change, ranks[0]))
    elif bool(ranks) == (change.how == "leaves") and (ranks or main.strategy.on_resize != "refused"):
        page_of(fabric, PROGRESS).add(fabric.kernel, [CHANGE])


def _survives(fabric: Fabric, main: Training, ranks: Sequence[int]) -> bool:
    """Whether the others train on when these ranks are lost: workers, and not the last ones."""
    workers = fabric.placement.num_workers
    return main.on_lost_worker == "survives" and bool(ranks) and max(ranks) < workers > len(fabric.lost) + len(ranks)


def _make_world(fabric: Fabric, store: SimulatedStore, rank: int) -> None:
    """The default group: all workers."""
    workers = tuple(range(fabric.placement.num_workers))
    if rank in workers:
        enter_default_group(make_group(fabric, "workers", workers, rank), "workers", BACKEND, workers, store)


class SimulatedContext(Context):
    """A rank's world under the virtual clock. Made in the rank's own thread, whose default group is there already.

    Args:
        ranks: of the run.
        rank, seed, meta: see `Context`.
        scope: before the names of its groups, so that they cannot meet those of a script.
    """

    def __init__(self, ranks: Ranks, rank: int, seed: int, meta: bool, scope: str = "") -> None:
        self._ranks, self._fabric, self._kernel = ranks, ranks.fabric, ranks.fabric.kernel
        placement = self._fabric.placement
        self._state: RankState = self._fabric.ranks[rank]
        self.rank, self.world_size, self.num_workers = rank, placement.num_ranks, placement.num_workers
        self.role, self.seed, self.meta = placement.role(rank), seed, meta
        self.nodes = placement.nodes
        self.device = torch.device("meta" if meta else "cpu")
        self.clock = _Clock(self)
        self.trace = _Trace(self)
        self._generators: dict[str, torch.Generator] = {}
        self.control_plane = SimulatedControlPlane(self, self._fabric, self._state, self._generators, ranks.pacer(rank))
        self._shared: dict[str, torch.Tensor] = {}
        self._changes = Changes(self._fabric)
        self._num_groups = self._num_datagrams = self._num_memories = 0
        if rank < placement.num_workers:
            world = dist.group.WORLD
            assert world is not None, "it is there already"
            self.workers = world
        self._scope = scope
        self.everyone = self._enter("everyone", tuple(range(self.world_size)))
        self._state.context = self

    def left_early(self, leaving: SystemExit) -> RankFailed:
        """What an exit of this rank's program is: an error, as on the real engine."""
        during = "" if self._state.step is None else f" in step {self._state.step}"
        return RankFailed(
            f"rank {self.rank} ({self.role}) left early{during}, with {exit_status(leaving.code)}; "
            "a rank must return from its program"
        )

    def _enter(self, name: str, ranks: tuple[int, ...]) -> SimulatedGroup:
        group = make_group(self._fabric, self._scope + name, ranks, ranks.index(self.rank))
        enter_group(group, self._scope + name, BACKEND, ranks)
        return group

    def rng(self, purpose: str) -> torch.Generator:
        generator = self._generators.get(purpose)
        if generator is None:
            generator = self._generators[purpose] = torch.Generator()
            generator.manual_seed(stream_seed(self.seed, self.rank, purpose))
        return generator

    def group(self, ranks: Sequence[int]) -> dist.ProcessGroup | None:
        self._num_groups += 1
        name = f"group-{self._num_groups}"
        return self._enter(name, tuple(ranks)) if self.rank in ranks else None

    def spawn(self, fn: Callable[[], None], name: str, *, daemon: bool = False) -> Lane:
        now = self._kernel.sync().now

        def start(ended: Callable[[], None]) -> Activity:
            def body() -> None:
                fn()
                ended()

            return self._ranks.spawn(self._state, name, body, daemon, now)

        return SimulatedLane(self._changes, name, start)

    def queue(self) -> Queue:
        return SimulatedQueue(self._changes)

    def wait_any(self, pending: Sequence[Pending], deadline: float | None = None) -> int | None:
        return self._changes.wait_any(pending, deadline)

    def recv_any(self, buffer: torch.Tensor, group: dist.ProcessGroup, tag: int = 0) -> int:
        work: Any = group.recv_anysource([buffer], tag)
        work.wait()
        return int(work.source_rank())

    def datagrams(self, size: int) -> Datagrams:
        self._num_datagrams += 1
        return SimulatedDatagrams(self._fabric, f"{self._scope}datagrams-{self._num_datagrams}", self.rank)

    def shared(self, name: str, like: torch.Tensor) -> torch.Tensor:
        if name not in self._shared:
            self._shared[name] = like.detach().clone()
        return self._shared[name]

    def machine_memory(self, like: torch.Tensor) -> torch.Tensor:
        self._num_memories += 1
        key = (self._scope, self.nodes[self.rank], self._num_memories)
        with uncharged():
            whole = self._fabric.memories.setdefault(key, torch.zeros_like(like))
            # An object of its own for each rank: autograd counts the changes that are made through one.
            own = torch.empty_like(like)
            own.set_(whole.untyped_storage(), 0, whole.shape, whole.stride())
            return own

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        activity = self._kernel.me()
        now = activity.now
        steps = self._state.log.steps
        if phase == "begin":
            self._ranks.new_step(self.rank)
            self._state.step = step
            steps.append(StepMark(step, now, values=dict(values)))
        else:
            activity.host = now
            steps[-1].end = now
            steps[-1].values.update(values)


class _Clock:
    def __init__(self, ctx: SimulatedContext) -> None:
        self._fabric = ctx._fabric

    def now(self) -> float:
        return self._fabric.kernel.own_time()

    def sleep(self, seconds: float) -> None:
        self._fabric.sleep(seconds)


class _Trace:
    def __init__(self, ctx: SimulatedContext) -> None:
        self._kernel, self._log = ctx._kernel, ctx._state.log

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        activity = self._kernel.me()
        begin = activity.now
        try:
            yield
        finally:
            self._log.spans.append(Span(begin, activity.now, name, activity.name))

    def count(self, name: str, value: float) -> None:
        self._log.counts[name] = self._log.counts.get(name, 0.0) + value
