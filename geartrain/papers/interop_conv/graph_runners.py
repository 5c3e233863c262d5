"""Executes a scheduled operator graph on CPU threads or CUDA streams."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx

from geartrain.common.tensor_trees import tensors_in
from geartrain.core.context import Context, Queue
from geartrain.papers.interop_conv.kernel_scheduling import ScheduledKernel
from geartrain.papers.interop_conv.operator_graph import OperatorGraph


class GraphExecution:
    """The live tensors of one execution of an `OperatorGraph`. Independent operators may run in different threads."""

    def __init__(self, graph: OperatorGraph, inputs: Sequence[Tensor]) -> None:
        self.graph = graph
        tensors = graph.captured | dict(zip(graph.inputs, inputs, strict=True))
        self.values: dict[fx.Node, Any] = {node: tensor.detach() for node, tensor in tensors.items()}
        self._pending_users = {op.node: set(op.node.users) for op in graph.operators}
        fx.map_arg(graph.outputs, self._keep_output_alive)

    def _keep_output_alive(self, node: fx.Node) -> None:
        self._pending_users.pop(node, None)

    def run_operator(self, index: int) -> None:
        """Run an operator whose dependencies have finished, and free the tensors that it was the last to read."""
        node: Any = self.graph.operators[index].node
        args, kwargs = fx.map_arg((node.args, node.kwargs), self.values.__getitem__)
        self.values[node] = node.target(*args, **kwargs)
        for source in (*node.all_input_nodes, node):
            users = self._pending_users.get(source)
            if users is None:  # an input or an output of the graph
                continue
            users.discard(node)
            if not users:
                self.values.pop(source, None)

    def outputs(self) -> Any:
        """Return the recorded function's result, once all operators have run."""
        return fx.map_arg(self.graph.outputs, self.values.__getitem__)


class ThreadedGraphRunner:
    """Runs each stream of a schedule in its own thread. Stream 0 uses the calling thread."""

    def __init__(self, ctx: Context, num_streams: int) -> None:
        self._ctx = ctx
        self._jobs = [ctx.queue() for _ in range(num_streams - 1)]
        self._errors = ctx.queue()
        for stream, jobs in enumerate(self._jobs, start=1):
            ctx.spawn(partial(_worker_thread_loop, jobs), f"stream-{stream}", daemon=True)

    def run(self, execution: GraphExecution, schedule: Sequence[ScheduledKernel]) -> None:
        """Run all operators and wait for them. Re-raises the exception of a failed operator."""
        inboxes = [self._ctx.queue() for _ in range(len(self._jobs) + 1)]
        waiting_streams = _dependent_streams_by_operator(execution, schedule)
        run_stream = partial(self._run_stream, execution, schedule, waiting_streams, inboxes)
        for stream, jobs in enumerate(self._jobs, start=1):
            jobs.put(partial(run_stream, stream))
        run_stream(0)
        # Each stream reports once. Collect all reports before raising, so that none is left for the next step.
        errors = [self._errors.get() for _ in inboxes]
        for error in errors:
            if error is not None:
                raise error

    def _run_stream(
        self,
        execution: GraphExecution,
        schedule: Sequence[ScheduledKernel],
        waiting_streams: Sequence[set[int]],
        inboxes: Sequence[Queue],
        stream: int,
    ) -> None:
        """Run one stream's operators. Its inbox receives the indices of finished operators, or an exception."""
        finished: set[int] = set()
        own_operators = [kernel.index for kernel in schedule if kernel.stream == stream]
        try:
            for index in own_operators:
                while not finished.issuperset(execution.graph.operators[index].dependencies):
                    message = inboxes[stream].get()
                    if isinstance(message, Exception):
                        raise message
                    finished.add(message)
                execution.run_operator(index)
                finished.add(index)
                for other in waiting_streams[index]:
                    inboxes[other].put(index)
        except Exception as error:
            # Wake the other streams, which would wait forever for this one's operators.
            for queue in (*inboxes, self._errors):
                queue.put(error)
        else:
            self._errors.put(None)


def _worker_thread_loop(jobs: Queue) -> None:
    while True:
        job = jobs.get()
        job()


class CudaStreamGraphRunner:
    """Launches each stream of a schedule on a CUDA stream, with events for the dependencies between streams."""

    def __init__(self, device: torch.device, num_streams: int) -> None:
        self._streams = [torch.Stream(device=device) for _ in range(num_streams)]

    def run(self, execution: GraphExecution, schedule: Sequence[ScheduledKernel]) -> None:
        """Launch all operators after the current stream's work, and make the current stream wait for them."""
        current = torch.accelerator.current_stream()
        waiting_streams = _dependent_streams_by_operator(execution, schedule)
        events: dict[int, torch.Event] = {}
        for stream in self._streams:
            stream.wait_stream(current)
        for kernel in schedule:
            stream = self._streams[kernel.stream]
            op = execution.graph.operators[kernel.index]
            for earlier in op.dependencies:
                if kernel.stream in waiting_streams[earlier]:
                    stream.wait_event(events[earlier])
            _mark_used_on_stream([execution.values[node] for node in op.node.all_input_nodes], stream)
            with stream:
                execution.run_operator(kernel.index)
            if waiting_streams[kernel.index]:
                events[kernel.index] = stream.record_event()
        for stream in self._streams:
            current.wait_stream(stream)
        _mark_used_on_stream(execution.outputs(), current)


def _mark_used_on_stream(values: Any, stream: torch.Stream) -> None:
    """Keep the caching allocator from reusing the tensors' memory while `stream` may still read it."""
    for tensor in tensors_in(values):
        if tensor.is_cuda:
            tensor.record_stream(stream)


def _dependent_streams_by_operator(execution: GraphExecution, schedule: Sequence[ScheduledKernel]) -> list[set[int]]:
    """Return, for each operator, the other streams that have an operator which depends on it."""
    waiting: list[set[int]] = [set() for _ in schedule]
    # In reverse, an operator's set is complete when it is reached, and its own stream can be removed.
    for kernel in reversed(schedule):
        waiting[kernel.index].discard(kernel.stream)
        for earlier in execution.graph.operators[kernel.index].dependencies:
            waiting[earlier].add(kernel.stream)
    return waiting
