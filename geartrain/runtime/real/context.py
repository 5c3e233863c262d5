"""The `Context` of a rank that is a real process, with threads and wall-clock time."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.devices import is_single_threaded
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.seeding import derive_seed
from geartrain.core.clock import Stopwatch
from geartrain.core.context import BackgroundTask, Context, NodeSemaphore, Queue
from geartrain.core.datagrams import DatagramEndpoint
from geartrain.core.trace.rank_log import Span
from geartrain.runtime.launch.control_plane import RealControlPlane
from geartrain.runtime.launch.links import RunLinks
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.logging_process_group import RecordingGroup

_CLOSE_SECONDS = 1.0  # Only a receive from any rank takes longer; nothing wakes that, not even at the exit.


class RealClock:
    """Wall-clock time in seconds since all ranks were ready."""

    def __init__(self, recorder: RankLogRecorder, device: torch.device) -> None:
        self._device = device
        self._recorder = recorder

    def now(self) -> float:
        self._recorder.wait_for_device()
        if self._recorder.device_times is not None:
            return self._recorder.device_times.now()
        if self._device.type == "mps":
            torch.accelerator.synchronize()
        elif self._device.type == "cuda" and torch.cuda.is_initialized():
            torch.cuda.current_stream(self._device).synchronize()
        return self._recorder.now()

    def sleep(self, seconds: float) -> None:
        with self._recorder.record_blocked_time("sleep"):
            time.sleep(max(0.0, seconds))


class RealTraceRecorder:
    """Records named time intervals and counters in a rank's log, for profiling."""

    def __init__(self, recorder: RankLogRecorder) -> None:
        self._recorder = recorder
        self._lock = threading.Lock()

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        begin = self._recorder.now()
        try:
            yield
        finally:
            if self._recorder.recording:
                self._recorder.log.spans.append(Span(begin, self._recorder.now(), name, self._recorder.task_name))

    def count(self, name: str, value: float) -> None:
        counts = self._recorder.log.counts
        with self._lock:
            counts[name] = counts.get(name, 0.0) + value


class RealQueue(Queue):
    """Queue between a rank's threads."""

    def __init__(self, ctx: RealContext) -> None:
        self._ctx = ctx
        self._items = deque[Any]()

    def put(self, item: Any) -> None:
        self._ctx.recorder.wait_for_device()  # not with the lock held: it may take long
        with self._ctx.changed:
            self._items.append(item)
            self._ctx.changed.notify_all()

    def get(self, deadline: float | None = None) -> Any:
        self._ctx.recorder.wait_for_device()
        with self._ctx.changed:
            if not self._items and not self._ctx.wait_until(lambda: bool(self._items), deadline, "queue"):
                raise TimeoutError(f"the queue was still empty at t = {deadline:.3f} s")
            return self._items.popleft()

    def ready(self) -> bool:
        self._ctx.recorder.wait_for_device()  # Poll only once the device has caught up.
        return bool(self._items)


class RealBackgroundTask(BackgroundTask):
    """Background task on a daemon thread. The rank joins non-daemon tasks itself when it finishes."""

    def __init__(self, ctx: RealContext, fn: Callable[[], None], name: str, daemon: bool) -> None:
        self.name = name
        self.daemon = daemon
        self._ctx = ctx
        self._fn = fn
        self._num_threads = torch.get_num_threads()
        self._ended = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        ctx = self._ctx
        ctx.recorder.enter_background_task(self.name)
        torch.set_num_threads(self._num_threads)  # a new thread starts with the default of the node
        if ctx.device.type == "cuda":
            torch.cuda.set_device(ctx.device)
        try:
            self._fn()
        except BaseException as error:
            # Daemon tasks fail harmlessly at shutdown, and lost ranks are reported elsewhere.
            if not (self.daemon and (ctx.shutting_down or error is ctx.recorder.comm_error)):
                ctx.fail(error)
        with ctx.changed:
            self._ended = True
            ctx.changed.notify_all()

    def join(self) -> None:
        self._ctx.recorder.wait_for_device()
        with self._ctx.changed:
            self._ctx.wait_until(self.ready, None, f"background task {self.name}")

    def ready(self) -> bool:
        return self._ended


def _raise_store_unavailable(name: str) -> Any:
    raise ConfigurationError(
        "control logs and datagrams need a `Trainer`; they are not available in a script's own loop"
    )


@dataclass(frozen=True, kw_only=True)
class RankConfig:
    """A rank's identity and the callbacks that its engine provides.

    Attributes:
        rank, world_size, num_workers, role, device, seed, nodes, on_local_cluster: see `Context`.
        make_group: Creates and registers a group from `(name, global ranks, gloo)`. Returns None on non-members.
        make_store: Returns the run's store under a prefix, on a new connection. Required by `Trainer` and datagrams.
        exit_with_error: Terminates the rank with an error from any thread. Does not return.
        on_step: Called with the index of each step as it begins.
        links: Replace UDP, if the launcher has its own.
    """

    rank: int
    world_size: int
    num_workers: int
    role: str
    device: torch.device
    seed: int
    nodes: tuple[int, ...]
    on_local_cluster: bool = False
    make_group: Callable[[str, Sequence[int], bool], dist.ProcessGroup | None]
    exit_with_error: Callable[[BaseException], None]
    on_step: Callable[[int], None]
    make_store: Callable[[str], Any] = _raise_store_unavailable
    links: RunLinks | None = None


class RealContext(Context):
    """Gives a rank that runs as a real process access to its process groups, clock, RNGs and background threads.

    Attributes:
        changed: Condition notified when a queue gets an item or a background task ends.
        shutting_down: Whether this rank has finished its work.
    """

    def __init__(
        self,
        config: RankConfig,
        recorder: RankLogRecorder,
        workers: dist.ProcessGroup | None,
        everyone: dist.ProcessGroup,
    ) -> None:
        self.rank = config.rank
        self.world_size = config.world_size
        self.num_workers = config.num_workers
        self.role = config.role
        self.device = config.device
        self.seed = config.seed
        self.uses_meta_tensors = False
        self.nodes = config.nodes
        self.on_local_cluster = config.on_local_cluster
        if workers is not None:
            self.workers = workers
        self.everyone = everyone
        self.recorder = recorder
        self.clock = RealClock(recorder, config.device)
        self.trace = RealTraceRecorder(recorder)
        self.fail = config.exit_with_error
        self.changed = threading.Condition()
        self.shutting_down = False
        self._config = config
        self._rngs: dict[str, torch.Generator] = {}
        self.control_plane: RealControlPlane = RealControlPlane(self, recorder, self._rngs, config.make_store)
        self._tasks: list[RealBackgroundTask] = []
        self._groups = WeakSet(group for group in (workers, everyone) if group is not None)
        self._is_closed = False
        self._num_groups = 0
        self._num_datagrams = 0
        self._num_memories = 0
        self._lock = threading.Lock()

    def stopwatch(self, device: torch.device | None = None) -> Stopwatch:
        device = device or self.device
        if device.type == "cuda":
            from geartrain.runtime.launch.cuda_timestamps import StreamMark

            return Stopwatch(lambda: StreamMark(device))
        if device.type != self.device.type:  # a script may keep its model elsewhere than its collectives
            return Stopwatch(RealClock(self.recorder, device).now)
        return super().stopwatch()

    def rng(self, purpose: str) -> torch.Generator:
        with self._lock:
            if purpose not in self._rngs:
                generator = torch.Generator(self.device)
                seed = self.node_seed
                self._rngs[purpose] = generator.manual_seed(derive_seed(seed, self.rank, purpose))
            return self._rngs[purpose]

    def group(self, ranks: Sequence[int], *, gloo: bool = False) -> dist.ProcessGroup | None:
        name = f"group-{self._num_groups}"
        self._num_groups += 1
        group = self._config.make_group(name, tuple(ranks), gloo)
        if group is not None:
            self._groups.add(group)
        return group

    def spawn(
        self, fn: Callable[[], None], name: str, *, daemon: bool = False, uses_device: bool = True
    ) -> BackgroundTask:
        if uses_device and is_single_threaded(self.device):
            raise ConfigurationError(
                "the thread {!r} of this strategy would crash on {}\n  give {}, or another strategy",
                name,
                self.device.type,
                Option("device", "cpu"),
            )
        task = RealBackgroundTask(self, fn, name, daemon)
        self._tasks.append(task)
        return task

    def queue(self) -> Queue:
        return RealQueue(self)

    def recv_any(self, buffer: Tensor, group: dist.ProcessGroup, tag: int = 0) -> int:
        source = dist.recv(buffer, group=group, tag=tag)
        return dist.get_group_rank(group, source)

    def datagrams(self, size: int) -> DatagramEndpoint:
        from geartrain.runtime.real.datagrams import RealDatagrams

        name = f"datagrams-{self._num_datagrams}"
        self._num_datagrams += 1
        if self._config.links is not None:
            return self._config.links.datagrams(name, self.recorder, size)
        return RealDatagrams(name, self._config.make_store(name), self.recorder, self.rank, self.world_size, size)

    def tensor_shared_within_node(self, like: Tensor, *, whole_machine: bool = False) -> Tensor:
        from geartrain.runtime.real.shared_memory import create_shared_tensor

        name = f"memory-{self._num_memories}"
        self._num_memories += 1
        local_ranks = self._ranks_sharing_memory(whole_machine)
        return create_shared_tensor(self._config.make_store(name), self.rank, local_ranks, like)

    def semaphores(self, count: int) -> Sequence[NodeSemaphore]:
        from geartrain.runtime.real.shared_memory import create_semaphores

        name = f"memory-{self._num_memories}"
        self._num_memories += 1
        return create_semaphores(self._config.make_store(name), self.rank, self.num_workers, count, self.recorder)

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        if phase == "begin" and self.recorder.recording:
            self._config.on_step(step)
        self.recorder.mark_step(step, phase, values)

    def wait_until(self, condition: Callable[[], bool], deadline: float | None, reason: str) -> bool:
        """Block until `condition()` is true, or return False at `deadline`.

        The caller must hold the lock of the condition variable `self.changed`.
        """
        if condition():
            return True
        with self.recorder.record_blocked_time(reason):
            while not condition():
                if self._is_closed:
                    raise EOFError("the run has ended")
                timeout = None
                if deadline is not None:
                    timeout = deadline - self.recorder.now()
                    if timeout <= 0:
                        return False
                self.changed.wait(timeout)
        self.recorder.arrivals += 1
        return True

    def finish(self) -> None:
        """Join the non-daemon tasks. Errors in daemon tasks are ignored from then on."""
        for task in self._tasks:
            if not task.daemon:
                task.join()
        self.shutting_down = True

    def end_daemon_tasks(self) -> None:
        """Make the waits of the remaining tasks fail, in a process that outlives its rank. All must have finished.

        A task that woke up in native code while the interpreter exits would abort the process.
        """
        if all(task.ready() for task in self._tasks):
            return
        self.control_plane.close_logs()
        for group in self._groups:
            if isinstance(group, RecordingGroup):
                group.disconnect()
        with self.changed:
            self._is_closed = True
            self.changed.notify_all()
            self.changed.wait_for(lambda: all(task.ready() for task in self._tasks), _CLOSE_SECONDS)
