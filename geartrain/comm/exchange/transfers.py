"""The collectives that exchanges are made of."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME, get_all_reduce
from geartrain.common.torch_compat import all_gather_single
from geartrain.core.context import Context
from geartrain.core.membership import Members


class Transfer(ABC):
    """One collective, with its tensors."""

    @property
    def nbytes(self) -> int:
        """The size of its tensors."""
        return sum(value.nbytes for value in vars(self).values() if isinstance(value, Tensor))

    @abstractmethod
    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        """Start the collective and return what to wait for. One built from sends and receives blocks instead."""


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


@dataclass(frozen=True, eq=False)
class Max(Transfer):
    """Replaces `tensor` with its elementwise maximum over the workers."""

    tensor: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        return [start_all_reduce(self.tensor, members.group, dist.ReduceOp.MAX)]


@dataclass(frozen=True, eq=False)
class Gather(Transfer):
    """Fills `out` with every worker's `local`, in rank order."""

    out: Tensor
    local: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        work = all_gather_single(self.out.view(-1), self.local, group=members.group, async_op=True)
        assert work is not None, "every member is in the group"
        return [work]


@dataclass(frozen=True, eq=False)
class Transpose(Transfer):
    """An all-to-all: sends row r of `rows` to rank r, and receives row r of `out` from it."""

    out: Tensor
    rows: Tensor

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        work = dist.all_to_all_single(self.out.view(-1), self.rows.view(-1), group=members.group, async_op=True)
        assert work is not None, "every member is in the group"
        return [work]


def start_all_reduce(tensor: Tensor, group: dist.ProcessGroup, op: dist.ReduceOp.RedOpType) -> dist.Work:
    """Start an asynchronous backend all-reduce and return its work handle."""
    work: dist.Work | None = dist.all_reduce(tensor, op, group=group, async_op=True)
    assert work is not None, "every worker is in the group"
    return work
