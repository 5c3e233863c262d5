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

from geartrain.common.tensor_trees import map_tensors
from geartrain.core.gradients.buckets import is_gradient_unused
from geartrain.core.strategy_api import Context, StrategyError
from geartrain.papers.universal_perf.cost import NUM_REQUEST_PARTS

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
        def resolve(tensor: Tensor) -> Tensor:
            return tensor.wait() if isinstance(tensor, cls) else tensor

        args, kwargs = map_tensors((args, kwargs or {}), resolve)
        return func(*args, **kwargs)


@dataclass(frozen=True)
class _LookupRequest:
    """One embedding lookup. The model gets `result`, of shape `(bags, width)`; `leaf` collects its gradient."""

    parts: tuple[Tensor, Tensor, Tensor]
    leaf: Tensor
    result: Tensor


@dataclass(frozen=True)
class _CompletedExchange:
    """What backward needs of one round of lookups.

    Attributes:
        requests: This rank's requests, by the rank that owns the table.
        outputs: The outputs of this rank's tables, by the rank that requested them.
    """

    requests: list[list[_LookupRequest]]
    outputs: list[list[Tensor]]


class ShardedTableLookups:
    """Runs the forward and backward passes of `tables`, of which table i has its weight only on rank `owners[i]`."""

    def __init__(
        self, ctx: Context, tables: Sequence[nn.EmbeddingBag], owners: Sequence[int], dtype: torch.dtype
    ) -> None:
        self._ctx = ctx
        self._tables = tables
        self._dtype = dtype
        self._tables_by_rank: list[list[int]] = [[] for _ in range(ctx.num_workers)]
        for index, owner in enumerate(owners):
            self._tables_by_rank[owner].append(index)
        self._queued: dict[int, _LookupRequest] = {}  # by table
        self._completed: list[_CompletedExchange] = []

    def queue_lookup(
        self, index: int, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None
    ) -> Tensor:
        """Return the result of `nn.EmbeddingBag.forward` for table `index`, which is computed on first use."""
        if index in self._queued:  # an exchange has room for one request per table
            self._run_queued_lookups()
        parts = _encode_request(self._tables[index], input, offsets, per_sample_weights)
        num_bags = len(parts[0])
        leaf = input.new_zeros(num_bags, self._tables[index].embedding_dim, dtype=self._dtype).requires_grad_()
        # Compiled code can read the result without triggering the lookup. It must not get plausible values.
        request = _LookupRequest(parts, leaf, result=leaf + torch.nan)
        self._queued[index] = request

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
        requests = []
        result_sizes = []
        for tables in self._tables_by_rank:
            to_owner = [queued[index] for index in tables if index in queued]
            requests.append(to_owner)
            result_sizes.append([request.leaf.numel() for request in to_owner])

        # The hooks hide the lookups from activation checkpointing, which would repeat them on the owners alone.
        with torch.enable_grad(), saved_tensors_hooks(Tensor.detach, Tensor.detach):
            outputs = self._run_local_embedding_bags(self._exchange_requests(queued))
            results = self._all_to_all(outputs, result_sizes, self._dtype)
            for to_owner, from_owner in zip(requests, results, strict=True):
                for request, values in zip(to_owner, from_owner, strict=True):
                    # Through `data`, so that the result stays attached to the leaf that collects its gradient.
                    request.result.data.copy_(values.view_as(request.leaf))
        self._completed.append(_CompletedExchange(requests, outputs))

    def _exchange_requests(self, queued: dict[int, _LookupRequest]) -> list[Sequence[Tensor]]:
        """Exchange embedding lookup indices by all-to-all, and return each rank's requests to the local tables.

        An owner gets `NUM_REQUEST_PARTS` tensors for each of its tables. They are empty for a table that was not used.
        """
        empty = torch.empty(0, dtype=torch.long, device=self._ctx.device)
        parts_by_owner = []
        headers = []
        for tables in self._tables_by_rank:
            parts: list[Tensor] = []
            for index in tables:
                if index in queued:
                    parts.extend(queued[index].parts)
                else:
                    parts.extend([empty] * NUM_REQUEST_PARTS)
            parts_by_owner.append(parts)
            headers.append([empty.new_tensor([len(part) for part in parts])])

        # The sizes travel first, since a receiver must know them in advance.
        header_size = len(parts_by_owner[self._ctx.rank])
        received_headers = self._all_to_all(headers, [[header_size]] * self._ctx.num_workers, torch.long)
        sizes = [header.tolist() for (header,) in received_headers]
        return self._all_to_all(parts_by_owner, sizes, torch.long)

    def _run_local_embedding_bags(self, received: Sequence[Sequence[Tensor]]) -> list[list[Tensor]]:
        """Run each local embedding table on the indices from all ranks, and return the pooled vectors by rank."""
        outputs: list[list[Tensor]] = [[] for _ in received]
        for position, index in enumerate(self._tables_by_rank[self._ctx.rank]):
            table = self._tables[index]
            start = position * NUM_REQUEST_PARTS
            lengths = torch.cat([parts[start] for parts in received])
            indices = torch.cat([parts[start + 1] for parts in received])
            weight_bits = torch.cat([parts[start + 2] for parts in received])
            if len(lengths) == 0:
                continue

            offsets = F.pad(lengths.cumsum(0), (1, 0))
            if not table.include_last_offset:
                offsets = offsets[:-1]
            per_sample_weights = None
            if len(weight_bits) > 0:
                per_sample_weights = weight_bits.view(torch.float64).to(self._dtype)
            # The method of the class, since that of the instance only queues a lookup.
            pooled = nn.EmbeddingBag.forward(table, indices, offsets, per_sample_weights)

            bags_by_rank = [len(parts[start]) for parts in received]
            for rank, vectors in enumerate(pooled.split_with_sizes(bags_by_rank)):
                outputs[rank].append(vectors)
        return outputs

    def backward_into_tables(self) -> None:
        """Send the gradients of the looked-up embeddings to the ranks that own the tables, and accumulate them."""
        if any(self._tables[index].weight.grad is not None for index in self._tables_by_rank[self._ctx.rank]):
            raise StrategyError(_DIRECT_READ_MESSAGE)
        if any(request.leaf.grad is not None for request in self._queued.values()):
            raise StrategyError(_EARLY_READ_MESSAGE)
        self._queued = {}
        while self._completed:
            self._backward_exchange(self._completed.pop())

    def _backward_exchange(self, exchange: _CompletedExchange) -> None:
        sent = []
        for to_owner in exchange.requests:
            sent.append([_gradient_message(request.leaf) for request in to_owner])
        sizes = []
        for outputs in exchange.outputs:
            sizes.append([output.numel() for output in outputs])
        received = self._all_to_all(sent, sizes, self._dtype)

        for table in range(len(exchange.outputs[0])):
            vectors = [outputs[table] for outputs in exchange.outputs]
            gradients = [from_rank[table] for from_rank in received]
            if all(is_gradient_unused(gradient) for gradient in gradients):
                continue
            if not vectors[0].requires_grad:  # the simulator triggered the lookup from inside an operator
                raise StrategyError(_EARLY_READ_MESSAGE)
            gradients = [gradient.view_as(vector) for gradient, vector in zip(gradients, vectors, strict=True)]
            torch.autograd.backward(vectors, gradients)

    @torch.no_grad()
    def _all_to_all(
        self, tensors: Sequence[Sequence[Tensor]], sizes: Sequence[Sequence[int]], dtype: torch.dtype
    ) -> list[Sequence[Tensor]]:
        """Send `tensors[r]` to each rank r, and return the flat tensors of `sizes[r]` elements received from it."""
        receive_totals = [sum(row) for row in sizes]
        received = torch.empty(sum(receive_totals), dtype=dtype, device=self._ctx.device)
        flats = [received[:0]]  # `torch.cat` needs at least one tensor
        send_totals = []
        for row in tensors:
            flats += [tensor.flatten() for tensor in row]
            send_totals.append(sum(tensor.numel() for tensor in row))
        dist.all_to_all_single(received, torch.cat(flats), receive_totals, send_totals, group=self._ctx.workers)
        by_rank = received.split_with_sizes(receive_totals)
        return [flat.split_with_sizes(row) for flat, row in zip(by_rank, sizes, strict=True)]


def _gradient_message(leaf: Tensor) -> Tensor:
    """Return the gradient of a lookup's result. As in gradient buckets, negative zeros mark a missing one."""
    if leaf.grad is None:
        return -leaf.detach()  # the leaf holds zeros
    return leaf.grad + 0  # turns the negative zeros of a real gradient into positive ones


def _encode_request(
    table: nn.EmbeddingBag, input: Tensor, offsets: Tensor | None, weights: Tensor | None
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the bag lengths, indices and bits of the weights of a table's arguments, as int64 vectors."""
    if weights is not None and weights.requires_grad:
        raise StrategyError("table_wise cannot train per_sample_weights; use parallel with ep")
    indices = input.flatten().long()
    if offsets is None:  # `input` is (bags, indices per bag)
        lengths = indices.new_full((len(input),), input.shape[1])
    else:
        bounds = offsets
        if not table.include_last_offset:
            bounds = F.pad(offsets, (0, 1), value=len(indices))
        lengths = bounds.diff().long()
        indices = indices[: int(bounds[-1])]
    if weights is None:
        return lengths, indices, indices[:0]
    # Viewed as int64, the weights travel in the same all-to-all as the indices.
    weight_bits = weights.flatten()[: len(indices)].double().view(torch.long)
    return lengths, indices, weight_bits
