"""The simulated engine: ranks are threads under a virtual clock, tensors are real, time is computed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Literal

import torch
import torch.distributed as dist

from geartrain.checkpoint.files import read_checkpoint_metadata
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import Store, add_group_to_world, make_local_store, set_default_group
from geartrain.common.usercode.exit_guard import describe_exit_status, intercept_os_exit
from geartrain.core.context import BackgroundTask, Context, NodeSemaphore, Queue, WorkerFactory
from geartrain.core.datagrams import DatagramEndpoint
from geartrain.core.services import ServicePlacement
from geartrain.core.sync.requests import saves_on_preemption
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import including_generator_of
from geartrain.core.trace.rank_log import RunRecord, Span, StepLogEntry
from geartrain.core.worker import Service, Worker
from geartrain.runtime.launch.signals import save_on_signals
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT
from geartrain.runtime.thread_ranks import set_thread_rank_lookup
from geartrain.simulator.cluster.fault_schedule import FaultSchedule
from geartrain.simulator.cluster.fault_targets import resolve_fault_targets
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.engine import Engine
from geartrain.simulator.simulated.accelerator import (
    AcceleratorOpCosts,
    AcceleratorPool,
    AcceleratorRngState,
    check_device,
    open_device,
)
from geartrain.simulator.simulated.availability import SimulatedAvailability
from geartrain.simulator.simulated.background_tasks import (
    QueueNotifier,
    SimulatedBackgroundTask,
    SimulatedQueue,
    SimulatedSemaphore,
)
from geartrain.simulator.simulated.compute_pool import ComputePool, default_num_cores
from geartrain.simulator.simulated.control_plane import SimulatedControlPlane
from geartrain.simulator.simulated.datagrams import SimulatedDatagrams
from geartrain.simulator.simulated.discrete_event.scheduler import current_sim_thread
from geartrain.simulator.simulated.failure_reports import FailureExplainer
from geartrain.simulator.simulated.host_gpus import host_gpus_hidden
from geartrain.simulator.simulated.node_faults import check_no_late_nodes, inject_node_faults
from geartrain.simulator.simulated.process_group import BACKEND, SimulatedGroup, make_group
from geartrain.simulator.simulated.rank_threads import (
    PerThreadGlobalState,
    PythonNumpyRngState,
    RankThreads,
    configure_process_for_simulation,
    run_and_collect_logs,
)
from geartrain.simulator.simulated.replay import (
    RecordedTraining,
    ReplayedLoop,
    TapePlayer,
    recorded_training,
    retimed_record,
)
from geartrain.simulator.simulated.state import RankState, SimulationState
from geartrain.simulator.simulated.tape import MarkSpan, MarkStep, RankTape
from geartrain.simulator.timing_only.binding import bind_timing_only
from geartrain.trainer.loop.trainer import Trainer


def _current_rank_context() -> Context | None:
    thread = current_sim_thread()
    if thread is None:
        return None
    context: Context = thread.state.rank.context
    return context


set_thread_rank_lookup(_current_rank_context)


class SimulatedEngine(Engine):
    """Engine that runs `main(ctx)` on every rank under a virtual clock.

    Args:
        compute: Estimates operator times. With None, computation takes no time.
        cores: The most cores to compute on, which changes no result. Default: as many as PyTorch would use.
        device: Where all ranks compute: "cpu", "cuda" or "mps". A GPU has its own operators, rounding and random
            numbers, so results and times differ somewhat from those on the CPU.
        timeout: Seconds of real time without progress before raising `RankFailed`. A deadlock is reported at once.
    """

    name: ClassVar[str] = "simulated"

    def __init__(
        self,
        compute: ComputeModel | None = None,
        *,
        cores: int | None = None,
        device: str = "cpu",
        timeout: float = DEFAULT_TIMEOUT,
    ) -> None:
        check_device(device)
        self._timeout = timeout
        self._cores = cores
        self._device = device
        self._compute = compute

    def with_compute(self, compute: ComputeModel) -> SimulatedEngine:
        """Return this engine with another estimate of operator times."""
        return SimulatedEngine(compute, cores=self._cores, device=self._device, timeout=self._timeout)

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
        placement = Placement(cluster, workers, services)
        if isinstance(main, Trainer) and cluster.events and main.client_plan(workers).residents is None:
            _check_events_name_workers(placement)
        if meta or not cluster.events or not isinstance(main, Trainer):
            subject = "a timing-only run" if meta else "this program"
            return self._run(main, placement, seed, meta, partial(inject_node_faults, subject=subject))
        if main.has_changing_members and FaultSchedule(cluster, placement.num_nodes, seed).changes_membership:
            return self._run_with_changing_members(main, placement, seed)
        return self._run_with_fixed_members(main, placement, seed)

    def record(self, trainer: Trainer, cluster: Cluster, *, workers: int) -> tuple[RunRecord, RecordedTraining | None]:
        """Train on a cluster without injected faults. Also return a recording, if it holds for other networks."""
        simulations = []

        def start_recording(simulation: SimulationState) -> None:
            simulation.tapes = [RankTape() for _ in range(simulation.placement.num_ranks)]
            simulations.append(simulation)

        placement = Placement(cluster, workers, tuple(trainer.services(workers)))
        record = self._run(trainer, placement, trainer.seed, False, start_recording)
        return record, recorded_training(trainer, record, simulations[0])

    def replay(self, recording: RecordedTraining, cluster: Cluster, *, workers: int) -> RunRecord | None:
        """Return what the recorded training gives on `cluster`, or None if it would train differently there.

        The cluster must have the same machines as the recorded one, and no injected faults.
        """
        placement = Placement(cluster, workers, tuple(recording.trainer.services(workers)))
        if placement.nodes != recording.nodes:
            return None
        simulations: list[SimulationState] = []

        def play(ctx: Context) -> ReplayedLoop:
            return TapePlayer(ctx, simulations[0]).play(recording.tapes[ctx.rank])

        replayed = self._run(play, placement, recording.trainer.seed, True, simulations.append)
        if replayed.interrupted:
            return replayed
        return retimed_record(recording, replayed, simulations[0])

    def _run_with_changing_members(self, main: Trainer, placement: Placement, seed: int) -> RunRecord:
        """Train while nodes leave and join; see `Roster`."""
        followed = []

        def follow_events(simulation: SimulationState) -> None:
            availability = SimulatedAvailability(simulation)
            simulation.availability = availability
            followed.append(availability)

        record = self._run(main, placement, seed, False, follow_events)
        return replace(record, lost=followed[0].lost_workers())

    def _run_with_fixed_members(self, main: Trainer, placement: Placement, seed: int) -> RunRecord:
        """Train with a strategy that cannot add workers, and may or may not survive the loss of one."""
        start_time = 0.0
        if main.checkpoints is not None and main.checkpoints.resume is not None:
            start_time = read_checkpoint_metadata(main.checkpoints.resume).time
        subject = str(main.strategy)
        if main.task.sync_batch_norm:
            subject += " with sync_batch_norm"
        check_no_late_nodes(placement, seed, subject)
        survives = main.strategy.on_lost_worker == "survives"
        inject = partial(inject_node_faults, subject=subject, survives=survives, start_time=start_time)
        return self._run(main, placement, seed, False, inject)

    def _run(
        self,
        main: Callable[[Context], Any],
        placement: Placement,
        seed: int,
        meta: bool,
        prepare: Callable[[SimulationState], None],
    ) -> RunRecord:
        """Simulate `main` on all ranks of `placement`. `prepare` sets up faults or a recording."""
        explain = FailureExplainer()
        simulation = explain.simulation = SimulationState(placement, explain, self._compute)
        swappables: list[PerThreadGlobalState] = [] if meta else [PythonNumpyRngState(seed)]
        accelerator_costs = None
        if meta:
            device = torch.device("meta")
        elif self._device == "cpu":
            device = torch.device("cpu")
            simulation.compute_pool = ComputePool(self._cores or default_num_cores())
        else:
            device = open_device(self._device)
            simulation.compute_pool = AcceleratorPool(device)
            swappables.append(AcceleratorRngState(device, seed))
            accelerator_costs = AcceleratorOpCosts()
        ranks = RankThreads(simulation, seed, self._compute, swappables, accelerator_costs)
        store = make_local_store()
        explain.set_timeout(self._timeout)
        prepare(simulation)

        def body(rank: int) -> Callable[[], Any]:
            def run_main() -> Any:
                _init_default_group(simulation, store, rank)
                ctx = SimulatedContext(ranks, rank, seed, device)
                try:
                    return main(ctx)
                except SystemExit as system_exit:
                    raise ctx.early_exit_error(system_exit) from system_exit

            return run_main

        with (
            configure_process_for_simulation(),
            host_gpus_hidden() if accelerator_costs is None else including_generator_of(device),
            intercept_os_exit(lambda: current_sim_thread() is not None),
            save_on_signals(simulation.preemption.request_save) if saves_on_preemption(main) else nullcontext(),
        ):
            for rank in range(simulation.placement.num_ranks):
                ranks.start(rank, simulation.placement.role(rank), body(rank))
            record = run_and_collect_logs(simulation, ranks.run)
        if simulation.preemption.is_ctrl_c:
            record.interrupted = "SIGINT"
        if accelerator_costs is not None:
            record.notes.extend(accelerator_costs.notes())
        return record


def _check_events_name_workers(placement: Placement) -> None:
    """With more clients than workers, raise `ConfigurationError` for an event that is meant for a client's own node."""
    cluster = placement.cluster
    for event in cluster.events:
        if next(resolve_fault_targets(cluster, event, placement.num_nodes), None) is None:
            raise ConfigurationError(
                f"an event names {event.link if event.node is None else event.node!r}, but the run has only "
                f"{placement.num_nodes} nodes, whose workers run a new client in each round.\n"
                "  to give each client its own node, use one worker per client"
            )


def _init_default_group(simulation: SimulationState, store: Store, rank: int) -> None:
    """Initialize the default process group, which contains all workers."""
    workers = simulation.worker_ranks
    if rank < len(workers):
        set_default_group(make_group(simulation, "workers", workers, rank), "workers", BACKEND, workers, store)


class SimulatedContext(Context):
    """Gives a simulated rank access to its process groups, virtual clock, RNGs and background tasks.

    Create it in the rank's thread, after the default process group.

    Args:
        ranks: The run's rank manager.
        rank, seed, device: See `Context`.
    """

    def __init__(self, ranks: RankThreads, rank: int, seed: int, device: torch.device) -> None:
        self._ranks = ranks
        self._simulation = ranks.simulation
        self._scheduler = ranks.simulation.scheduler
        placement = self._simulation.placement
        self._state: RankState = self._simulation.ranks[rank]
        self.rank = rank
        self.world_size = placement.num_ranks
        self.num_workers = placement.num_workers
        self.role = placement.role(rank)
        self.seed = seed
        self.uses_meta_tensors = device.type == "meta"
        self.nodes = placement.nodes
        self.on_local_cluster = placement.cluster.name == LOCAL_CLUSTER_NAME
        self.device = device
        self.clock = _SimulatedClock(self)
        self.trace = _SimulatedTraceRecorder(self)
        self._generators: dict[str, torch.Generator] = {}
        self.control_plane = SimulatedControlPlane(
            self, self._simulation, self._state, self._generators, ranks.speed_sampler(rank)
        )
        self._notifier = QueueNotifier(self._simulation)
        self._num_groups = self._num_datagrams = self._num_memories = 0
        if rank < placement.num_workers:
            world = dist.group.WORLD
            assert world is not None, "the default process group is initialized"
            self.workers = world
        self.everyone = self._register_group("everyone", self._simulation.all_ranks)
        self._state.context = self

    @property
    def has_own_gpu(self) -> bool:
        return False

    def bind(self, strategy: WorkerFactory, task: Task) -> Worker | Service:
        if self.uses_meta_tensors:
            return bind_timing_only(self, strategy, task)
        return super().bind(strategy, task)

    def early_exit_error(self, system_exit: SystemExit) -> RankFailed:
        """Return the error to raise when a rank calls `sys.exit` instead of returning, as for a real process."""
        step_suffix = "" if self._state.step is None else f" in step {self._state.step}"
        return RankFailed(
            f"rank {self.rank} ({self.role}) exited early{step_suffix}, with {describe_exit_status(system_exit.code)}; "
            "a rank must return from its program"
        )

    def _register_group(self, name: str, ranks: tuple[int, ...]) -> SimulatedGroup:
        group = make_group(self._simulation, name, ranks, ranks.index(self.rank))
        add_group_to_world(group, name, BACKEND, ranks)
        return group

    def rng(self, purpose: str) -> torch.Generator:
        generator = self._generators.get(purpose)
        if generator is None:
            generator = self._generators[purpose] = torch.Generator("cpu" if self.uses_meta_tensors else self.device)
            generator.manual_seed(derive_seed(self.seed, self.rank, purpose))
        return generator

    def group(self, ranks: Sequence[int], *, gloo: bool = False) -> dist.ProcessGroup | None:
        self._num_groups += 1
        name = f"group-{self._num_groups}"
        return self._register_group(name, tuple(ranks)) if self.rank in ranks else None

    def spawn(
        self, fn: Callable[[], None], name: str, *, daemon: bool = False, uses_device: bool = True
    ) -> BackgroundTask:
        now = self._scheduler.run_earlier_events().now
        thread = self._ranks.spawn_background_task(self._state, name, fn, daemon, now)
        return SimulatedBackgroundTask(self._simulation, thread)

    def queue(self) -> Queue:
        return SimulatedQueue(self._notifier)

    def recv_any(self, buffer: torch.Tensor, group: dist.ProcessGroup, tag: int = 0) -> int:
        work: Any = group.recv_anysource([buffer], tag)
        work.wait()
        return int(work.source_rank())

    def datagrams(self, size: int) -> DatagramEndpoint:
        self._scheduler.depends_on_timing = True
        self._num_datagrams += 1
        return SimulatedDatagrams(self._simulation, f"datagrams-{self._num_datagrams}", self.rank)

    def tensor_shared_within_node(self, like: torch.Tensor, *, whole_machine: bool = False) -> torch.Tensor:
        self._scheduler.depends_on_timing = True
        self._num_memories += 1
        key = (self._ranks_sharing_memory(whole_machine)[0], self._num_memories)
        with untimed():
            shared_tensor = self._simulation.shared_tensors.setdefault(key, torch.zeros_like(like))
            # Each rank needs its own tensor object, because autograd keeps a version counter per tensor.
            alias = torch.empty_like(like)
            alias.set_(shared_tensor.untyped_storage(), 0, shared_tensor.shape, shared_tensor.stride())
            return alias

    def semaphores(self, count: int) -> Sequence[NodeSemaphore]:
        self._scheduler.depends_on_timing = True
        self._num_memories += 1
        key = ("semaphores", self._num_memories)
        shared_values = self._simulation.shared_values
        if key not in shared_values:
            shared_values[key] = [SimulatedSemaphore(self._simulation) for _ in range(count)]
        semaphores: list[SimulatedSemaphore] = shared_values[key]
        return semaphores

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        thread = self._scheduler.current_thread()
        if phase == "end" and self._state.overlap.factor:
            # Only the rank's own transfers slow it down. Without any, it continues while its tensors are in the cache.
            shares_memory = self._state.has_spawned or bool(self._simulation.shared_tensors)
            if shares_memory or self._state.has_pending_communication():
                self._scheduler.run_earlier_events()
            thread.now += self._state.overlap.pop_compute_delay()
        if thread.tape is not None:
            thread.tape.add(MarkStep(step, phase))
        now = thread.now
        steps = self._state.log.steps
        if phase == "begin":
            self._state.limit_log(now)
            self._ranks.speed_sampler(self.rank).resample()
            self._state.step = step
            if self.role == "worker":  # whose host does not run ahead during an evaluation or a checkpoint
                thread.host_time = now
            steps.append(StepLogEntry(step, now, values=dict(values)))
        else:
            thread.host_time = now
            steps[-1].end = now
            steps[-1].values.update(values)


class _SimulatedClock:
    def __init__(self, ctx: SimulatedContext) -> None:
        self._simulation = ctx._simulation

    def now(self) -> float:
        return self._simulation.scheduler.thread_time()

    def sleep(self, seconds: float) -> None:
        self._simulation.sleep(seconds)


class _SimulatedTraceRecorder:
    def __init__(self, ctx: SimulatedContext) -> None:
        self._scheduler = ctx._scheduler
        self._log = ctx._state.log

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        thread = self._scheduler.current_thread()
        begin = thread.now
        if thread.tape is not None:
            thread.tape.add(MarkSpan(name, "begin"))
        try:
            yield
        finally:
            if thread.tape is not None:
                thread.tape.add(MarkSpan(name, "end"))
            self._log.spans.append(Span(begin, thread.now, name, thread.name))

    def count(self, name: str, value: float) -> None:
        self._log.counts[name] = self._log.counts.get(name, 0.0) + value
