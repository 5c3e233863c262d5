"""The collectives that exchanges are made of. Each can be launched, and knows its cost."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME, get_all_reduce
from geartrain.common.torch_compat import all_gather_single
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeTimeFn
from geartrain.simulator.network import p2p_collectives
from geartrain.simulator.network.transfer_times import native_collective_cost, transfer_time
from geartrain.simulator.step_cost import Traffic
from geartrain.training.core.context import Context
from geartrain.training.core.membership import Members

TransferCost = tuple[float, tuple[Traffic, ...]]
"""Seconds from a simultaneous start until all data has arrived, and each worker's traffic."""


class Transfer(ABC):
    """One collective, with its tensors."""

    @abstractmethod
    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        """Start the collective and return what to wait for. One built from sends and receives blocks instead."""

    @abstractmethod
    def cost(self, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
        """Estimate the cost among all workers of `placement`. Byte and message counts are exact."""


@dataclass(frozen=True, eq=False)
class Sum(Transfer):
    """Sums the 1-D `tensor` in place with an algorithm of `geartrain.comm.collectives.registry`."""

    tensor: Tensor
    algorithm: str = NATIVE_ALGORITHM_NAME

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        if self.algorithm == NATIVE_ALGORITHM_NAME:
            return [start_all_reduce(self.tensor, members.group, dist.ReduceOp.SUM)]
        get_all_reduce(self.algorithm, members.nodes)(self.tensor, members.group)
        return []

    def cost(self, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
        element_size = self.tensor.element_size()
        if self.algorithm == NATIVE_ALGORITHM_NAME:
            return native_collective_cost(placement, "all_reduce", self.tensor.nbytes, element_size)
        nodes = placement.nodes[: placement.num_workers]
        call = ("all_reduce", self.algorithm, self.tensor.numel(), element_size, nodes)
        seconds = 0.0
        for phase in p2p_collectives.p2p_phases(*call):
            phase_time = transfer_time(placement, phase.messages)
            if phase.reduces:
                largest = max((nbytes for _, _, nbytes in phase.messages), default=0)
                phase_time += _addition_time(largest // element_size, self.tensor.dtype, estimate_time)
            seconds += phase.count * phase_time
        return seconds, p2p_collectives.p2p_traffic(*call)


@dataclass(frozen=True, eq=False)
class Max(Transfer):
    """Replaces `tensor` with its elementwise maximum over the workers."""

    tensor: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        return [start_all_reduce(self.tensor, members.group, dist.ReduceOp.MAX)]

    def cost(self, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
        return native_collective_cost(placement, "all_reduce", self.tensor.nbytes, self.tensor.element_size())


@dataclass(frozen=True, eq=False)
class Gather(Transfer):
    """Fills `out` with every worker's `local`, in rank order."""

    out: Tensor
    local: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        work = all_gather_single(self.out.view(-1), self.local, group=members.group, async_op=True)
        assert work is not None, "every member is in the group"
        return [work]

    def cost(self, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
        return native_collective_cost(placement, "all_gather", self.out.nbytes)


@dataclass(frozen=True, eq=False)
class Transpose(Transfer):
    """An all-to-all: sends row r of `rows` to rank r, and receives row r of `out` from it."""

    out: Tensor
    rows: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        work = dist.all_to_all_single(self.out.view(-1), self.rows.view(-1), group=members.group, async_op=True)
        assert work is not None, "every member is in the group"
        return [work]

    def cost(self, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
        return native_collective_cost(placement, "all_to_all", self.rows.nbytes)


def start_all_reduce(tensor: Tensor, group: dist.ProcessGroup, op: dist.ReduceOp.RedOpType) -> dist.Work:
    """Start an asynchronous backend all-reduce and return its work handle."""
    work: dist.Work | None = dist.all_reduce(tensor, op, group=group, async_op=True)
    assert work is not None, "every worker is in the group"
    return work


def _addition_time(numel: int, dtype: torch.dtype, estimate_time: ComputeTimeFn) -> float:
    target = torch.empty(numel, dtype=dtype, device="meta")
    incoming = torch.empty_like(target)
    return estimate_time(record_op_costs(lambda: target.add_(incoming), "add a message", numel, dtype))
