"""Run blocking collectives in a background task to overlap them with compute."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.registry import Collective
from geartrain.common.devices import is_single_threaded
from geartrain.core.context import BackgroundTask, Context


class BackgroundCollectives:
    """Runs collectives in a background task, in the order they were started.

    Gloo receives can be waited for but not polled, so a point-to-point collective needs a task that can block and a
    dedicated process group. Tensors are not copied.

    On a GPU, waiting blocks only a stream, so a side stream replaces the task. The caller then launches everything,
    which gives NCCL the same order on all ranks.

    Args:
        ctx: This rank's context.
        group: Process group used by nothing else.
        function: Default collective. See `geartrain.comm.collectives.registry`.
        name: Name of the background task.
        blocks_host: Whether the collectives block the host even on a GPU, as gloo's do, and so need the task. It
            runs them on the side stream, since a new thread's stream is not ordered with the caller's.
        uses_device: False if the collectives touch only host memory. On a device that allows only one thread, others
            run at once in `start`.

    Example:
        collective = BackgroundCollectives(ctx, group, ring_all_reduce)
        collective.start(flat)
        ...  # compute
        collective.wait()
    """

    def __init__(
        self,
        ctx: Context,
        group: dist.ProcessGroup,
        function: Collective,
        name: str = "collectives",
        *,
        blocks_host: bool = False,
        uses_device: bool = True,
    ) -> None:
        self._group = group
        self._function = function
        self._requests = ctx.queue()
        self._completions = ctx.queue()
        self._num_pending = 0
        self._stream = torch.cuda.Stream(ctx.device, priority=-1) if ctx.has_own_gpu and uses_device else None
        self._task: BackgroundTask | None = None
        # Simulated ranks are threads anyway, and wait for each other.
        may_use_thread = not uses_device or not is_single_threaded(ctx.device) or ctx.control_plane.has_virtual_clock
        if may_use_thread and (self._stream is None or blocks_host):
            # A daemon task does not keep this rank alive while it waits for a peer that has died.
            self._task = ctx.spawn(self._loop, name, daemon=True, uses_device=uses_device)

    def _loop(self) -> None:
        while True:
            request = self._requests.get()
            if request is None:  # Sent by `close`.
                return
            function, tensors, inputs_ready = request
            self._run(function, tensors, inputs_ready)
            self._completions.put(tensors)

    def _run(self, function: Collective, tensors: Sequence[Tensor], inputs_ready: torch.cuda.Event | None) -> None:
        if self._stream is None:
            function(*tensors, self._group)
            return
        assert inputs_ready is not None, "`start` has recorded it"
        self._stream.wait_event(inputs_ready)
        for tensor in tensors:
            tensor.record_stream(self._stream)
        with torch.cuda.stream(self._stream):
            function(*tensors, self._group)

    def start(self, *tensors: Tensor, function: Collective | None = None) -> None:
        """Enqueue a collective. Do not use its tensors until `wait` returns.

        Args:
            tensors: Tensor arguments of the collective.
            function: Collective to run instead of the default.
        """
        function = function or self._function
        inputs_ready = None if self._stream is None else torch.cuda.current_stream().record_event()
        if self._task is None:
            self._run(function, tensors, inputs_ready)
            return
        self._num_pending += 1
        self._requests.put((function, tensors, inputs_ready))

    def wait(self) -> None:
        """Block the caller, or on a GPU its stream, until all enqueued collectives have completed."""
        while self._num_pending:
            self._completions.get()
            self._num_pending -= 1
        if self._stream is not None:
            torch.cuda.current_stream().wait_stream(self._stream)

    def ready(self) -> bool:
        """Return whether all enqueued collectives have completed, without blocking."""
        while self._num_pending and self._completions.ready():
            self._completions.get()
            self._num_pending -= 1
        return self._num_pending == 0 and (self._stream is None or self._stream.query())

    def close(self) -> None:
        """Stop the background task."""
        self._requests.put(None)
        # A collective that is still pending waits for a missing peer, so joining would hang.
        if self._task is not None and self._num_pending == 0:
            self._task.join()


class HostTransfers:
    """Postpones functions that copy GPU tensors to the host and back, and runs them on a side stream.

    Such a copy blocks the host until the GPU has produced the tensor. If it ran at once, the GPU would then be idle,
    because the host has launched nothing that follows.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device, priority=-1)
        self._pending: deque[tuple[torch.cuda.Event, Callable[[], None]]] = deque()

    def add(self, function: Callable[[], None]) -> None:
        """Queue a function whose inputs the current stream has launched. They must stay allocated until `wait`."""
        self._pending.append((torch.cuda.current_stream().record_event(), function))

    def run_ready(self) -> None:
        """Run the functions whose inputs the GPU has finished."""
        while self._pending and self._pending[0][0].query():
            self._run_next()

    def run_all(self) -> None:
        """Run all queued functions, each as soon as the GPU has finished its inputs."""
        while self._pending:
            self._run_next()

    def wait(self) -> None:
        """Run all queued functions, and make the current stream wait for their results."""
        self.run_all()
        torch.cuda.current_stream().wait_stream(self._stream)

    def _run_next(self) -> None:
        event, function = self._pending.popleft()
        self._stream.wait_event(event)
        with torch.cuda.stream(self._stream):
            function()
