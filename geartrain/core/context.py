"""`Context`, the engine-independent interface between a rank's code and its environment.

Strategies get their rank, process groups, time and threads from the context, never from global state. Each engine
subclasses `Context` and supplies a few primitives (queues, background tasks, groups, a clock). Everything built on
those is implemented here.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, Protocol

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from geartrain.common.errors import ConfigurationError
from geartrain.common.seeding import derive_seed
from geartrain.core.adaptation import ExchangeAdapter
from geartrain.core.clock import Clock, Stopwatch
from geartrain.core.control_plane import ControlPlane
from geartrain.core.datagrams import DatagramEndpoint
from geartrain.core.membership import AllWorkers, Members, Membership, MemberSource, SharedState
from geartrain.core.node_role import NodeRole

if TYPE_CHECKING:
    from geartrain.core.elastic import ElasticNode
    from geartrain.core.hooks import StepHooks, TrainingLoop
    from geartrain.core.task.definition import Task
    from geartrain.core.worker import Service, Worker

Role = str
"""The role of a rank: `"worker"`, or a service name such as `"server"`."""


class Trace(Protocol):
    """Records a rank's spans and counters for `steps.jsonl` and `trace.json.gz`."""

    def span(self, name: str) -> AbstractContextManager[None]: ...

    def count(self, name: str, value: float) -> None: ...


class Queue(ABC):
    """An unbounded FIFO queue shared by the threads of one rank."""

    @abstractmethod
    def put(self, item: Any) -> None: ...

    @abstractmethod
    def get(self, deadline: float | None = None) -> Any:
        """Block until an item is available and return it.

        Raises `TimeoutError`, without consuming an item, when `ctx.clock` reaches `deadline`.
        """

    @abstractmethod
    def ready(self) -> bool: ...


class NodeSemaphore(ABC):
    """A counting semaphore between the workers of one machine, which starts at 0.

    What a worker wrote to shared memory before `release` is visible to the worker whose `acquire` that allows.
    """

    @abstractmethod
    def acquire(self) -> None:
        """Block until the count is positive, and decrement it."""

    @abstractmethod
    def release(self) -> None:
        """Increment the count."""


class BackgroundTask(ABC):
    """A function that runs concurrently with a rank's main thread. If it raises, the rank fails."""

    name: str

    @abstractmethod
    def join(self) -> None:
        """Wait for the task to finish, and re-raise its exception if it failed."""


class WorkerFactory(Protocol):
    """A `Strategy`, as far as `Context.bind` needs it."""

    def bind(self, ctx: Context, task: Task) -> Worker | Service: ...


class AttachableAdapter(ExchangeAdapter, Protocol):
    """An `ExchangeAdapter` that creates a worker's step hooks in place of the strategy."""

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        """See `Strategy.attach`. The hooks call `loop.on_hooks_changed` after each change."""


class AdapterFactory(Protocol):
    """Creates a worker's adapter. It must be picklable."""

    def __call__(self, ctx: Context) -> AttachableAdapter: ...


class Context(ABC):
    """A rank's access to its process groups, device, clock and random number generators.

    Attributes:
        rank: Global rank in `[0, world_size)`. Workers come first, then services.
        world_size: Number of ranks, including services.
        num_workers: Number of ranks that train.
        role: "worker", or the name of the service that this rank runs.
        device: Device for this rank's tensors.
        workers: Process group of the workers, in rank order. None on a service.
        everyone: Process group of all ranks, in which the group rank equals `rank`.
        seed: Seed of the run, the same on all ranks.
        nodes: Node index of each global rank. It follows the cluster description even if a real run puts all ranks on
            one machine, so every engine runs the same algorithm.
        on_local_cluster: Whether the cluster is "local", whose nodes are the cores of one machine.
        uses_meta_tensors: Whether the run uses meta tensors. If so, `device` is the meta device.
        control_plane: Coordination for the trainer and checkpointing. Strategies should not use it.
        has_clients: Whether the task's data belongs to clients.
        changes_clients: Whether this worker runs another client in each round.
        holds_shard: Whether the workers are the ranks that hold the same shard in each replica of a sharded model.
        roster: Chooses the members among the workers, unless all take part in every round. For `membership`.
        elastic: This node's place in an elastic job, or None. All else here describes this node alone.
        adapter: Supplies the step hooks of a task whose exchange may change during the run.
    """

    rank: int
    world_size: int
    num_workers: int
    role: Role
    device: torch.device
    workers: dist.ProcessGroup
    everyone: dist.ProcessGroup
    seed: int
    nodes: tuple[int, ...]
    uses_meta_tensors: bool
    clock: Clock
    trace: Trace
    control_plane: ControlPlane
    on_local_cluster = False
    has_clients = False
    changes_clients = False
    holds_shard = False
    roster: MemberSource | None = None
    elastic: ElasticNode | None = None
    adapter: AttachableAdapter | None = None

    @cached_property
    def num_clients(self) -> int:
        """The number of the task's clients, whether they are drawn or not. Without clients, that of the replicas."""
        return self.num_workers

    @property
    def has_own_gpu(self) -> bool:
        """Whether this rank has a CUDA device to itself, with streams and NCCL. Simulated ranks at most share one."""
        return self.device.type == "cuda"

    @property
    def workers_share_machine(self) -> bool:
        """Whether all workers are on one machine, so that they can share tensors and semaphores."""
        return self.on_local_cluster or len(set(self.nodes[: self.num_workers])) == 1

    @property
    def node_role(self) -> NodeRole:
        """What this launch is in its job."""
        if self.elastic is None:
            return NodeRole.FIXED
        return NodeRole.MAIN if self.elastic.is_main else NodeRole.HELPER

    @property
    def node_seed(self) -> int:
        """The seed for random numbers that must differ between all workers. Every elastic node has a rank 0."""
        return self.seed if self.elastic is None else self.elastic.seed

    @property
    def members_can_change(self) -> bool:
        """Whether a round may have other members than the `num_workers` workers, even if there is only one of those."""
        return self.roster is not None or self.elastic is not None

    def bind(self, strategy: WorkerFactory, task: Task) -> Worker | Service:
        """Create this rank's worker or service with `Strategy.bind`. A timing-only run may substitute its own."""
        return strategy.bind(self, task)

    def membership(self, shared_state: SharedState) -> Membership:
        """Return what decides who takes part in each round. All workers call this once, at the same point.

        Args:
            shared_state: What a worker that was away gets from a member.
        """
        if self.roster is not None:
            return self.roster.membership(shared_state)
        if self.elastic is not None:
            return self.elastic.membership(shared_state, self.local_members())
        return AllWorkers(Members(group=self.workers, nodes=self.nodes[: self.num_workers]))

    def local_members(self) -> Members:
        """Return this launch's workers in a new process group. All workers call this at the same point."""
        group = self.group(range(self.num_workers))
        assert group is not None, "this rank is a worker"
        return Members(group=group, nodes=self.nodes[: self.num_workers])

    def stopwatch(self, device: torch.device | None = None) -> Stopwatch:
        """Return a new stopwatch for the work on `device`, by default this rank's."""
        return Stopwatch(self.clock.now)

    @abstractmethod
    def rng(self, purpose: str) -> torch.Generator:
        """Return this rank's random number generator for `purpose`.

        It is seeded from `(seed, rank, purpose)`. Repeated calls return the same object.
        """

    def shared_rng(self, purpose: str) -> torch.Generator:
        """Return a new CPU generator that draws the same numbers on all ranks, without communication.

        It is seeded from `(seed, purpose)` alone. Put the step into `purpose`, as in `f"mask {step}"`, to get new
        numbers in each step that are also the same after a resume, and on a worker that joins later.

        Draw on the CPU, and move the result to `device`. A GPU's own generator would give other numbers.
        """
        # The rank -1 belongs to no worker, so this stream differs from every worker's own.
        return torch.Generator("cpu").manual_seed(derive_seed(self.seed, -1, purpose))

    @abstractmethod
    def group(self, ranks: Sequence[int], *, gloo: bool = False) -> dist.ProcessGroup | None:
        """Create a process group of the given global ranks. Returns None on non-members.

        All ranks must call this in the same order. With `gloo`, the group does not use NCCL on GPUs either: it takes
        CPU tensors too, needs no common launch order with other groups, and raises if a peer is lost.
        """

    @abstractmethod
    def spawn(
        self, fn: Callable[[], None], name: str, *, daemon: bool = False, uses_device: bool = True
    ) -> BackgroundTask:
        """Run `fn` as a background task on this rank.

        The task sees the rank's process groups but should communicate on a dedicated one. A daemon task may block
        forever; it ends with its rank. On Apple's GPU, a task that `uses_device` raises `ConfigurationError`.
        """

    @abstractmethod
    def queue(self) -> Queue:
        """Create a queue for passing items between this rank's threads."""
        ...

    @abstractmethod
    def recv_any(self, buffer: torch.Tensor, group: dist.ProcessGroup, tag: int = 0) -> int:
        """Receive into `buffer` from any rank that sends with `tag`, and return the sender's group rank.

        NCCL cannot do this, so on a GPU the tag must not be 0.
        """

    @abstractmethod
    def datagrams(self, size: int) -> DatagramEndpoint:
        """Create an endpoint for packets of at most `size` bytes.

        All ranks, including services, must call this in the same order.
        """

    @abstractmethod
    def tensor_shared_within_node(self, like: torch.Tensor, *, whole_machine: bool = False) -> torch.Tensor:
        """Return a zero-initialized tensor, shaped as `like`, that all workers on this node share.

        Access is neither locked nor ordered. All workers must call this in the same order.

        Args:
            whole_machine: Share it among all workers, also on the cluster "local". Needs `workers_share_machine`.
        """

    def _ranks_sharing_memory(self, whole_machine: bool) -> list[int]:
        workers = range(self.num_workers)
        return [rank for rank in workers if whole_machine or self.nodes[rank] == self.nodes[self.rank]]

    @abstractmethod
    def semaphores(self, count: int) -> Sequence[NodeSemaphore]:
        """Return `count` semaphores that all workers share. Needs `workers_share_machine`.

        They take microseconds, where a collective on the CPU takes a tenth of a millisecond or more. All workers must
        call this in the same order.
        """

    @abstractmethod
    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        """Record the beginning or end of a step. At the end, `values` holds the loss, sample count, etc."""

    def mesh(self, *dimensions: tuple[str, int]) -> DeviceMesh:
        """Return a `DeviceMesh` of the workers, for `fully_shard`, `parallelize_module` and similar APIs.

        Ranks that are adjacent in the last dimension are physically closest. All workers must call this in the same
        order.

        Args:
            dimensions: `(name, size)` pairs, outermost first. The sizes must multiply to the number of workers.

        Example:
            mesh = ctx.mesh(("replica", 4), ("shard", 8))    # on nodes of eight devices, each node is a row
            group = mesh.get_group("shard")
        """
        names = tuple(name for name, _ in dimensions)
        sizes = tuple(size for _, size in dimensions)
        if math.prod(sizes) != self.num_workers or min(sizes, default=0) < 1:
            shape_text = " x ".join(f"{name} {size}" for name, size in dimensions)
            mesh_size = math.prod(sizes) if sizes else 0
            raise ConfigurationError(
                f"a mesh of {shape_text or 'no dimensions'} has {mesh_size} rank(s), "
                f"but there are {self.num_workers} worker(s); "
                "the product of the sizes must equal the number of workers"
            )
        grid = torch.arange(self.num_workers, dtype=torch.int).view(sizes)
        groups = [self._group_along_dim(grid, dimension) for dimension in range(len(sizes))]
        device = "cpu" if self.uses_meta_tensors else self.device.type
        if len(groups) == 1:
            return DeviceMesh.from_group(groups[0], device, mesh_dim_names=names)
        return DeviceMesh.from_group(groups, device, mesh=grid, mesh_dim_names=names)

    def _group_along_dim(self, grid: torch.Tensor, dimension: int) -> dist.ProcessGroup:
        """Create the process groups along one mesh dimension and return this worker's."""
        if grid.shape[dimension] == self.num_workers:
            return self.workers
        rows = grid.movedim(dimension, -1).reshape(-1, grid.shape[dimension]).tolist()
        own_group = None
        for row in rows:  # every rank takes part in creating every group
            group = self.group(row)
            if group is not None:
                own_group = group
        assert own_group is not None, "each worker is in one row"
        return own_group
