"""Averages the gradients of `sparse=True` embeddings, of which only the touched rows are sent.

After the dense buckets, the members all-gather how many rows they have of each table, and then the indices and values,
padded to the largest count. NCCL cannot reduce sparse tensors, so these are ordinary collectives.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.devices import float64_device
from geartrain.common.torch_compat import all_gather_single
from geartrain.core.gradients.buckets import BucketLayout
from geartrain.core.gradients.finite import UpdateNorms
from geartrain.core.membership import Members

_NO_GRADIENT = -1


@dataclass(frozen=True)
class _Header:
    """What a member announces before it sends its rows.

    Attributes:
        weight: Its weight in the mean.
        signal: NaN if its loss was not finite, and otherwise 0.
        counts: The number of rows of each table, or `_NO_GRADIENT`.
        are_dense: Whether each gradient is dense, as when the loss also uses the table in another way.
    """

    weight: float
    signal: float
    counts: list[int]
    are_dense: list[bool]


class SparseRows:
    """Keeps the `tables` out of the buckets, and leaves the mean of their gradients as coalesced sparse tensors.

    Args:
        tables: The parameters with sparse gradients, including frozen ones.
        row_dtype: The precision in which rows are sent, or None for their own.
    """

    def __init__(self, tables: Collection[nn.Parameter], row_dtype: torch.dtype | None) -> None:
        self._all_tables = set(tables)
        self._row_dtype = row_dtype
        self._tables: list[nn.Parameter] = []  # those that are trained
        self._signal: tuple[nn.Parameter, Tensor] | None = None
        self._means: dict[nn.Parameter, Tensor | None] = {}  # until the round has succeeded on all members

    def __contains__(self, parameter: nn.Parameter) -> bool:
        return parameter in self._all_tables

    def take_tables(self, layouts: Sequence[BucketLayout]) -> list[BucketLayout]:
        """Reduce the tables in `layouts` from now on, and return the layouts of the other parameters."""
        self._tables = []
        dense_layouts = []
        for layout in layouts:
            self._tables += [parameter for parameter in layout.parameters if parameter in self._all_tables]
            dense = tuple(parameter for parameter in layout.parameters if parameter not in self._all_tables)
            if dense:
                dense_layouts.append(BucketLayout(dense, boundaries=(0, sum(p.numel() for p in dense))))
        return dense_layouts

    def signal_nonfinite_loss(self, table: nn.Parameter, value: Tensor) -> None:
        """See `StepHooks.signal_nonfinite_loss`."""
        self._signal = (table, value)

    def commit(self, optimizer: Optimizer) -> None:
        """Replace the tables' gradients with the result of the last `reduce`."""
        for table, mean in self._means.items():
            table.grad = mean
        self._means = {}
        self._signal = None
        # On a GPU, SGD's momentum would grow with every step. And its sums must round as on a worker that has rejoined.
        for table in self._tables:
            state = optimizer.state.get(table, {})
            for key, value in state.items():
                if isinstance(value, Tensor) and value.is_sparse:
                    state[key] = value.coalesce()

    @staticmethod
    def pack_optimizer_state(shared: dict[str, Any]) -> None:
        """Split the sparse tensors of `shared["optimizer"]` into dense ones, which `SharedState` requires."""
        states = shared["optimizer"]["state"]
        shared["sparse_state"] = []
        for index, state in states.items():
            states[index] = dict(state)
            for key, value in state.items():
                if isinstance(value, Tensor) and value.is_sparse:
                    rows = states[index].pop(key).coalesce()
                    shared["sparse_state"].append([index, key, rows.indices()[0], rows.values(), list(rows.shape)])

    @staticmethod
    def unpack_optimizer_state(state: dict[str, Any]) -> None:
        """Undo `pack_optimizer_state`."""
        for index, key, indices, values, shape in state["sparse_state"]:
            state["optimizer"]["state"][index][key] = _sparse_tensor(indices, values, shape)

    def reduce(self, members: Members, weight: float, *, applied_weight: float, normalizes_weights: bool) -> None:
        """Compute the members' weighted mean. The gradients stay unchanged until `commit`, so it can be repeated.

        Args:
            weight, applied_weight, normalizes_weights: See `Reduction`.
        """
        if not self._tables:
            return
        own_rows = [_touched_rows(table.grad) if weight else None for table in self._tables]
        headers = self._gather_headers(weight, own_rows, members.group)
        scale = weight / applied_weight if weight else 0.0
        if normalizes_weights and weight:
            scale /= sum(header.weight for header in headers)

        for index, (table, rows) in enumerate(zip(self._tables, own_rows, strict=True)):
            counts = [header.counts[index] for header in headers]
            mean = self._sum_rows(table, rows, scale, counts, members.group)
            is_flag = self._signal is not None and self._signal[0] is table
            if is_flag and any(math.isnan(header.signal) for header in headers):
                mean = _nan_in_first_row(table)
            if mean is not None and any(header.are_dense[index] for header in headers):
                mean = mean.to_dense()
            self._means[table] = mean
            if members.norms is not None:
                self._add_norms(members.norms, rows, mean)
        if members.norms is not None and math.isnan(headers[members.group.rank()].signal):
            members.norms.reject_contribution()

    @staticmethod
    def _add_norms(norms: UpdateNorms, rows: Tensor | None, mean: Tensor | None) -> None:
        if rows is not None:
            norms.add_contribution(rows)
        if mean is not None:
            norms.add_result(mean)

    def _gather_headers(
        self, weight: float, own_rows: Sequence[Tensor | None], group: dist.ProcessGroup
    ) -> list[_Header]:
        signal = float(self._signal[1]) if self._signal is not None and weight else 0.0
        counts = [_NO_GRADIENT if rows is None else len(rows.values()) for rows in own_rows]
        are_dense = [table.grad is not None and not table.grad.is_sparse for table in self._tables]
        device = float64_device(self._tables[0].device)
        own = torch.tensor([weight, signal, *counts, *are_dense], dtype=torch.float64, device=device)
        headers = []
        for their_weight, their_signal, *numbers in _all_gather(own, group).tolist():
            their_counts = [int(number) for number in numbers[: len(counts)]]
            their_flags = [bool(number) for number in numbers[len(counts) :]]
            headers.append(_Header(their_weight, their_signal, their_counts, their_flags))
        return headers

    def _sum_rows(
        self, table: nn.Parameter, rows: Tensor | None, scale: float, counts: Sequence[int], group: dist.ProcessGroup
    ) -> Tensor | None:
        """Return the sum of the members' scaled `rows`, bitwise equal on all, or None if none has a gradient."""
        largest = max(counts)
        if largest == _NO_GRADIENT:
            return None
        indices = torch.zeros(largest, dtype=torch.int64, device=table.device)
        values = table.new_zeros((largest, *table.shape[1:]), dtype=self._row_dtype or table.dtype)
        if rows is not None:
            count = len(rows.values())
            indices[:count] = rows.indices()[0]
            values[:count] = rows.values() * scale
        if largest:
            indices = _without_padding(_all_gather(indices, group), counts)
            values = _without_padding(_all_gather(values, group), counts)
        return _sparse_tensor(indices, values.to(table.dtype), table.shape)


def _touched_rows(gradient: Tensor | None) -> Tensor | None:
    if gradient is None:
        return None
    return gradient.coalesce() if gradient.is_sparse else gradient.to_sparse(1)


def _all_gather(tensor: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Return the members' tensors, stacked in rank order."""
    gathered = tensor.new_empty((group.size(), *tensor.shape))
    all_gather_single(gathered.view(-1), tensor.view(-1), group=group)
    return gathered


def _without_padding(gathered: Tensor, counts: Sequence[int]) -> Tensor:
    return torch.cat([part[: max(count, 0)] for part, count in zip(gathered, counts, strict=True)])


def _sparse_tensor(indices: Tensor, values: Tensor, shape: Sequence[int]) -> Tensor:
    return torch.sparse_coo_tensor(indices[None], values, tuple(shape), check_invariants=False).coalesce()


def _nan_in_first_row(table: nn.Parameter) -> Tensor:
    """Return a gradient that stops the run; see `StepHooks.signal_nonfinite_loss`."""
    indices = torch.zeros(1, dtype=torch.int64, device=table.device)
    return _sparse_tensor(indices, torch.full_like(table[:1], math.nan), table.shape)
