"""Asynchronous collectives along mesh axes, either flat or in two levels: within groups of ranks and across them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.nn import functional as F

from geartrain.comm.collectives.native import start_reduce_scatter
from geartrain.common.torch_compat import all_gather_single
from geartrain.core.layout import CollectiveKind, MeshAxes
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups
from geartrain.strategies.model_parallel.layout.two_level_collectives import two_level_chunk_sizes, two_level_phases

_PendingTensor = Callable[[], Tensor]
"""Waits for a collective and returns its result. It may be called only once."""


class CallbackWork(dist.Work):
    """A `Work` whose first `wait` calls the given functions in order."""

    def __init__(self, *callbacks: Callable[[], object]) -> None:
        super().__init__()
        self._callbacks = deque(callbacks)

    def wait(self, timeout: Any = None) -> bool:
        while self._callbacks:
            self._callbacks.popleft()()
        return True


class MeshAxisCollective:
    """An all-gather, reduce-scatter or all-reduce along mesh axes, in two levels if the layout asks for that.

    All ranks must construct it at the same point, because it creates process groups.

    Args:
        purpose: See `MeshProcessGroups.group`.
    """

    def __init__(self, mesh: MeshProcessGroups, kind: CollectiveKind, axes: MeshAxes, purpose: str = "") -> None:
        self._mesh = mesh
        self._kind = kind
        self._axes = axes
        self.group = mesh.group(axes, purpose)
        # Each phase has a process group of its own, so that different chunks can be in different phases at once.
        self._phases: list[tuple[CollectiveKind, dist.ProcessGroup]] = []
        if mesh.layout.overlap.two_level_chunks and len(axes) > 1:
            for phase, level in two_level_phases(kind, axes):
                self._phases.append((phase, mesh.group(level, f"{purpose} {kind} {phase}")))

    def start(self, output: Tensor, input: Tensor) -> Any:
        """Start the collective on 1-D tensors and return its `Work`. An all-reduce takes the same tensor twice."""
        layout = self._mesh.layout
        sizes = two_level_chunk_sizes(layout, self._axes, max(input.numel(), output.numel()), input.element_size())
        if not sizes:
            return _start_flat_collective(self._kind, output, input, self.group)
        if self._kind == "all_reduce":  # it starts with a reduce-scatter, which needs equal shards
            input = F.pad(input, (0, -input.numel() % self.group.size()))
        pending: list[_PendingTensor] = [chunk.flatten for chunk in self._split_into_chunks(input, sizes)]
        for kind, group in self._phases:
            pending = [self._start_hierarchical_phase(kind, group, previous) for previous in pending]
        return CallbackWork(partial(self._wait_and_copy_to_output, output, pending, sizes))

    def _split_into_chunks(self, flat: Tensor, sizes: list[int]) -> tuple[Tensor, ...]:
        """Split a collective's buffer into views, shaped `(rank in group, group, chunk size)` if it is unsharded."""
        if flat.numel() > sum(sizes):
            flat = flat.view(self._mesh.layout.size(self._axes[:1]), -1, sum(sizes)).transpose(0, 1)
        return flat.split_with_sizes(sizes, dim=-1)

    def _start_hierarchical_phase(
        self, kind: CollectiveKind, group: dist.ProcessGroup, previous: _PendingTensor
    ) -> _PendingTensor:
        if self._mesh.ctx.has_own_gpu:  # waiting blocks only a stream
            return _start_out_of_place_collective(kind, previous(), group)
        result = self._mesh.ctx.queue()

        def run_phase() -> None:
            wait = _start_out_of_place_collective(kind, previous(), group)
            result.put(wait())

        self._mesh.run_in_background(group, run_phase)
        return result.get

    def _wait_and_copy_to_output(self, output: Tensor, pending: list[_PendingTensor], sizes: list[int]) -> None:
        needs_padding = self._kind == "all_reduce" and output.numel() % self.group.size() != 0
        padded = output
        if needs_padding:
            padded = output.new_empty(sum(sizes) * self.group.size())
        for chunk, wait in zip(self._split_into_chunks(padded, sizes), pending, strict=True):
            chunk.copy_(wait().view_as(chunk))
        if needs_padding:
            output.copy_(padded[: output.numel()])


def _start_flat_collective(kind: CollectiveKind, output: Tensor, input: Tensor, group: dist.ProcessGroup) -> Any:
    if kind == "all_reduce":
        return dist.all_reduce(output, group=group, async_op=True)
    if kind == "all_gather":
        return all_gather_single(output, input, group=group, async_op=True)
    return start_reduce_scatter(output, input, group)


def _start_out_of_place_collective(kind: CollectiveKind, input: Tensor, group: dist.ProcessGroup) -> _PendingTensor:
    if kind == "all_reduce":
        output = input
    elif kind == "all_gather":
        output = input.new_empty(input.numel() * group.size())
    else:
        output = input.new_empty(input.numel() // group.size())
    work = _start_flat_collective(kind, output, input, group)

    def wait() -> Tensor:
        work.wait()
        return output

    return wait
