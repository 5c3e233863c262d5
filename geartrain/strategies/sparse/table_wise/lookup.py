"""Lookups in embedding tables that live on other ranks.

A table's forward pass only queues its indices. The first use of any result runs all queued lookups together, so that
the owners work at the same time although the model calls its tables one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional as F

from geartrain.perf.capture.compute_accounting import pause_op_cost_cache
from geartrain.perf.capture.memory_tracker import map_tensors
from geartrain.training.core.buckets import is_gradient_unused
from geartrain.training.strategy_api import Context, StrategyError

NUM_REQUEST_PARTS = 3
"""A request consists of bag lengths, indices and per-sample weights, all with 8-byte elements."""

_DIRECT_READ_MESSAGE = (
    "the loss reads an embedding table's weight directly, but with table_wise only one rank has it.\n"
    "  only call the table, and replace a penalty by the optimizer's weight_decay; or use ddp"
)
_EARLY_READ_MESSAGE = (
    "TorchScript or a C++ extension read an embedding table's result before table_wise had fetched it.\n"
    "  call .clone() on the result first"
)


class RemoteEmbeddingBag(nn.EmbeddingBag):
    """An `nn.EmbeddingBag` without a local weight, because its table is stored on another rank."""

    def __getattr__(self, name: str) -> Any:
        if name == "weight":
            raise StrategyError(_DIRECT_READ_MESSAGE)
        return super().__getattr__(name)


class _PendingLookup(Tensor):
    """The lazy result of an embedding lookup, which is computed when an operator first uses it."""

    wait: Callable[[], Tensor]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = map_tensors((args, kwargs or {}), lambda t: t.wait() if isinstance(t, cls) else t)
        return func(*args, **kwargs)


@dataclass(frozen=True)
class _LookupRequest:
    """One embedding lookup. The model gets `result`, of shape `(bags, width)`; `leaf` collects its gradient."""

    parts: tuple[Tensor, Tensor, Tensor]
    leaf: Tensor
    result: Tensor


class ShardedTableLookups:
    """Runs the forward and backward passes of `tables`, of which table i has its weight only on rank `owners[i]`."""

    def __init__(
        self, ctx: Context, tables: Sequence[nn.EmbeddingBag], owners: Sequence[int], dtype: torch.dtype
    ) -> None:
        self._ctx = ctx
        self._tables = tables
        self._dtype = dtype
        self._tables_by_rank = [[i for i, owner in enumerate(owners) if owner == r] for r in range(ctx.num_workers)]
        self._queued: dict[int, _LookupRequest] = {}
        # For each exchange: this rank's requests by owner, and its tables' outputs by requesting rank.
        self._completed: list[tuple[list[list[_LookupRequest]], list[list[Tensor]]]] = []

    def queue_lookup(
        self, index: int, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None
    ) -> Tensor:
        """Return the result of `nn.EmbeddingBag.forward` for table `index`, which is computed on first use."""
        if index in self._queued:
            self._run_queued_lookups()
        parts = _encode_request(self._tables[index], input, offsets, per_sample_weights)
        leaf = input.new_zeros(len(parts[0]), self._tables[index].embedding_dim, dtype=self._dtype).requires_grad_()
        # Compiled code can read the result without triggering the lookup. It must not get plausible values.
        request = self._queued[index] = _LookupRequest(parts, leaf, leaf + torch.nan)

        def wait_for_result() -> Tensor:
            if self._queued.get(index) is request:
                self._run_queued_lookups()
            return request.result

        pending = request.result.as_subclass(_PendingLookup)
        pending.wait = wait_for_result
        return pending

    def _run_queued_lookups(self) -> None:
        queued = self._queued
        self._queued = {}
        requests = [[queued[i] for i in tables if i in queued] for tables in self._tables_by_rank]
        # The hooks hide the lookups from activation checkpointing, which would repeat them on the owners alone.
        with pause_op_cost_cache(), torch.enable_grad(), saved_tensors_hooks(Tensor.detach, Tensor.detach):
            outputs = self._run_local_embedding_bags(self._exchange_requests(queued))
            sizes = [[request.leaf.numel() for request in row] for row in requests]
            for row, vectors in zip(requests, self._all_to_all(outputs, sizes, self._dtype), strict=True):
                for request, values in zip(row, vectors, strict=True):
                    request.result.data.copy_(values.view_as(request.leaf))
        self._completed.append((requests, outputs))

    def _exchange_requests(self, queued: dict[int, _LookupRequest]) -> list[Sequence[Tensor]]:
        """Exchange embedding lookup indices by all-to-all, and return each rank's requests to the local tables."""
        empty = torch.empty(0, dtype=torch.long, device=self._ctx.device)
        parts = [
            [part for i in tables for part in (queued[i].parts if i in queued else [empty] * NUM_REQUEST_PARTS)]
            for tables in self._tables_by_rank
        ]
        headers = [[empty.new_tensor([len(part) for part in row])] for row in parts]
        sizes = self._all_to_all(headers, [[len(parts[self._ctx.rank])]] * len(parts), torch.long)
        return self._all_to_all(parts, [header.tolist() for (header,) in sizes], torch.long)

    def _run_local_embedding_bags(self, received: Sequence[Sequence[Tensor]]) -> list[list[Tensor]]:
        """Run each local embedding table on the indices from all ranks, and return the pooled vectors by rank."""
        outputs: list[list[Tensor]] = [[] for _ in received]
        for position, index in enumerate(self._tables_by_rank[self._ctx.rank]):
            table = self._tables[index]
            start = position * NUM_REQUEST_PARTS
            lengths, indices, weights = (
                torch.cat([row[start + k] for row in received]) for k in range(NUM_REQUEST_PARTS)
            )
            if not len(lengths):
                continue
            offsets = F.pad(lengths.cumsum(0), (1, 0))[: len(lengths) + table.include_last_offset]
            scales = weights.view(torch.float64).to(self._dtype) if len(weights) else None
            pooled = nn.EmbeddingBag.forward(table, indices, offsets, scales)
            for row, vectors in zip(outputs, pooled.split_with_sizes([len(r[start]) for r in received]), strict=True):
                row.append(vectors)
        return outputs

    def backward_into_tables(self) -> None:
        """Send the gradients of the looked-up embeddings to the ranks that own the tables, and accumulate them."""
        if any(self._tables[index].weight.grad is not None for index in self._tables_by_rank[self._ctx.rank]):
            raise StrategyError(_DIRECT_READ_MESSAGE)
        if any(request.leaf.grad is not None for request in self._queued.values()):
            raise StrategyError(_EARLY_READ_MESSAGE)
        self._queued = {}
        while self._completed:
            requests, outputs = self._completed.pop()
            # As in gradient buckets, negative zeros mark a missing gradient.
            sent = [[-r.leaf.detach() if r.leaf.grad is None else r.leaf.grad + 0 for r in row] for row in requests]
            received = self._all_to_all(sent, [[output.numel() for output in row] for row in outputs], self._dtype)
            for vectors, grads in zip(zip(*outputs, strict=True), zip(*received, strict=True), strict=True):
                if not all(map(is_gradient_unused, grads)):
                    if not vectors[0].requires_grad:  # the simulator triggered the lookup from inside an operator
                        raise StrategyError(_EARLY_READ_MESSAGE)
                    torch.autograd.backward(vectors, list(map(Tensor.view_as, grads, vectors)))

    @torch.no_grad()
    def _all_to_all(
        self, tensors: Sequence[Sequence[Tensor]], sizes: Sequence[Sequence[int]], dtype: torch.dtype
    ) -> list[Sequence[Tensor]]:
        """Send `tensors[r]` to each rank r, and return the flat tensors of `sizes[r]` elements received from it."""
        totals = [sum(row) for row in sizes]
        received = torch.empty(sum(totals), dtype=dtype, device=self._ctx.device)
        sent = torch.cat([received[:0], *(tensor.flatten() for row in tensors for tensor in row)])
        send_totals = [sum(map(Tensor.numel, row)) for row in tensors]
        dist.all_to_all_single(received, sent, totals, send_totals, group=self._ctx.workers)
        return [flat.split_with_sizes(row) for flat, row in zip(received.split_with_sizes(totals), sizes, strict=True)]


def _encode_request(
    table: nn.EmbeddingBag, input: Tensor, offsets: Tensor | None, weights: Tensor | None
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the bag lengths, indices and bits of the weights of a table's arguments, as int64 vectors."""
    if weights is not None and weights.requires_grad:
        raise StrategyError("table_wise cannot train per_sample_weights; use parallel with ep")
    indices = input.flatten().long()
    if offsets is None:
        lengths = indices.new_full((len(input),), input.shape[1])
    else:
        bounds = offsets if table.include_last_offset else F.pad(offsets, (0, 1), value=len(indices))
        lengths = bounds.diff().long()
        indices = indices[: int(bounds[-1])]
    if weights is None:
        return lengths, indices, indices[:0]
    return lengths, indices, weights.flatten()[: len(indices)].double().view(torch.long)
