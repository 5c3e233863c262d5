"""Runs a layer where its weight is: the input goes to the ranks that hold the weight's pieces, and results come back.

It needs only the rows and columns that each rank has, so it works alike for FSDP's shards, tensor and expert
parallelism, pipeline stages and whole tables. There are two operations: a product with the weight, for linear layers,
and a lookup of its rows, for embeddings.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass
from enum import IntEnum
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.core.model.analysis.tp_analysis import is_linear, output_dim
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.task.lazy_storage import is_plain_tensor

_DTYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)


class Operation(IntEnum):
    """What a rank wants of a weight."""

    NOTHING = 0
    GATHER = 1
    LOOK_UP = 2
    MULTIPLY = 3  # input @ weight
    MULTIPLY_TRANSPOSED = 4  # input @ weight.T


@dataclass(frozen=True)
class WeightRequest:
    """One rank's wish in a round.

    Attributes:
        index: The position of the weight.
        dtype_index: Into `_DTYPES`. The precision in which a product reads its operands.
    """

    operation: int = Operation.NOTHING
    index: int = 0
    dtype_index: int = 0

    @property
    def runs_in_place(self) -> bool:
        return self.operation not in (Operation.NOTHING, Operation.GATHER)


@dataclass(frozen=True)
class Piece:
    """The part of a matrix that one rank holds."""

    first_row: int = 0
    num_rows: int = 0
    first_column: int = 0
    num_columns: int = 0

    @property
    def rows(self) -> slice:
        return slice(self.first_row, self.first_row + self.num_rows)

    @property
    def columns(self) -> slice:
        return slice(self.first_column, self.first_column + self.num_columns)

    @property
    def numel(self) -> int:
        return self.num_rows * self.num_columns


def own_piece(weight: Any) -> Piece:
    """Return the part of a matrix that this rank has; all of it, unless it is a DTensor."""
    starts = [0, 0]
    lengths = list(weight.shape)
    # FSDP, the first mesh dimension, shards what tensor parallelism left.
    for mesh_dim, placement in reversed(list(enumerate(getattr(weight, "placements", ())))):
        dim = placement.dim
        chunk = math.ceil(lengths[dim] / weight.device_mesh.size(mesh_dim))
        start = min(chunk * weight.device_mesh.get_local_rank(mesh_dim), lengths[dim])
        starts[dim] += start
        lengths[dim] = min(chunk, lengths[dim] - start)
    return Piece(starts[0], lengths[0], starts[1], lengths[1])


@dataclass(frozen=True)
class RemoteCall:
    """One call of a layer, divided among the ranks that hold its weight.

    Attributes:
        inputs: What each of them gets, by group rank.
        num_bytes: Of the inputs and results that travel between ranks.
        finish: Takes the bytes of each one's result, and returns the layer's output.
    """

    request: WeightRequest
    inputs: Mapping[int, Tensor]
    num_bytes: int
    finish: Callable[[Mapping[int, Tensor]], Tensor]


def can_run_remotely(layer: nn.Module) -> bool:
    """Return whether all that the layer's forward does is one of the two operations."""
    if "forward" in vars(layer):
        return False
    forward = type(layer).forward
    if forward in (nn.Embedding.forward, nn.EmbeddingBag.forward):
        return layer.max_norm is None
    is_conv1d = forward.__qualname__ == "Conv1D.forward" and forward.__module__.startswith("transformers.")
    return (forward is nn.Linear.forward or is_conv1d) and is_linear(layer)


class RemoteLayers:
    """Divides calls among the ranks, and computes this rank's part of those of the others. Create it on all ranks.

    Args:
        pieces: This rank's piece of each tensor. It is empty if the tensor is elsewhere or no matrix.
        nodes: The node of each group rank.
    """

    def __init__(
        self, pieces: Sequence[Piece], group: dist.ProcessGroup, nodes: Sequence[int], device: torch.device
    ) -> None:
        self._group = group
        self._device = device
        own = torch.tensor([astuple(piece) for piece in pieces], device=device)
        gathered = [torch.empty_like(own) for _ in range(group.size())]
        dist.all_gather(gathered, own, group=group)
        self._pieces = torch.stack(gathered, dim=1).cpu()  # (tensors, ranks, 4)
        rank = group.rank()

        def distance(other: int) -> tuple[bool, int]:
            return nodes[other] != nodes[rank], abs(other - rank)

        self._nearest_first = sorted(range(group.size()), key=distance)

    def _holders(self, index: int) -> dict[int, Piece]:
        """Return the nearest rank that has each piece of a weight."""
        pieces = [Piece(*numbers) for numbers in self._pieces[index].tolist()]
        ranks: dict[Piece, int] = {}
        for rank in self._nearest_first:
            if pieces[rank].numel:
                ranks.setdefault(pieces[rank], rank)
        return {rank: piece for piece, rank in ranks.items()}

    def divide(self, index: int, layer: Any, input: Any, *args: Any, **kwargs: Any) -> RemoteCall | None:
        """Return the call of a layer whose weight has this index, or None if only the layer itself can run it."""
        if not isinstance(input, Tensor) or not is_plain_tensor(input) or torch.func.debug_unwrap(input) is not input:
            return None
        if torch.is_grad_enabled() or not input.numel() or layer.weight.dtype not in _DTYPES:
            return None
        holders = self._holders(index)
        if sum(piece.numel for piece in holders.values()) != layer.weight.numel():
            return None  # copies of it are split in different ways
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            return self._look_up(index, holders, layer, input, args, kwargs)
        return self._multiply(index, holders, layer, input)

    def _multiply(self, index: int, holders: Mapping[int, Piece], layer: Any, input: Tensor) -> RemoteCall | None:
        is_transposed = output_dim(layer) == 0
        num_outputs = layer.weight.shape[output_dim(layer)]
        num_inputs = layer.weight.shape[1 - output_dim(layer)]
        dtype = layer.weight.dtype
        is_cast = torch.is_autocast_enabled(input.device.type) and torch.float64 not in (dtype, input.dtype)
        if input.shape[-1:] != (num_inputs,) or not (input.dtype == dtype or (is_cast and input.is_floating_point())):
            return None  # the layer raises its own error
        if is_cast:
            dtype = torch.get_autocast_dtype(input.device.type)
        sum_dtype = _sum_dtype(dtype)
        matrix = input.reshape(-1, num_inputs).to(dtype)
        inputs = {}
        features = {}
        num_bytes = 0
        for rank, piece in holders.items():
            inputs[rank] = matrix[:, piece.columns if is_transposed else piece.rows]
            features[rank] = piece.rows if is_transposed else piece.columns
            if rank != self._group.rank():
                result_numel = len(matrix) * (features[rank].stop - features[rank].start)
                num_bytes += inputs[rank].nbytes + result_numel * sum_dtype.itemsize

        def finish(results: Mapping[int, Tensor]) -> Tensor:
            output = matrix.new_zeros((len(matrix), num_outputs), dtype=sum_dtype)
            for rank, result in results.items():
                output[:, features[rank]] += result.view(sum_dtype).view(len(matrix), -1)
            if layer.bias is not None:
                output += layer.bias.to(dtype)
            return output.to(dtype).view(*input.shape[:-1], num_outputs)

        operation = Operation.MULTIPLY_TRANSPOSED if is_transposed else Operation.MULTIPLY
        return RemoteCall(WeightRequest(operation, index, _DTYPES.index(dtype)), inputs, num_bytes, finish)

    def _look_up(
        self, index: int, holders: Mapping[int, Piece], layer: Any, input: Tensor, args: Any, kwargs: Any
    ) -> RemoteCall | None:
        dtype = layer.weight.dtype
        if input.dtype not in (torch.int32, torch.int64):
            return None
        rows, positions = input.long().unique(return_inverse=True)
        if rows[0] < 0 or rows[-1] >= layer.num_embeddings:
            return None  # the layer raises its own error
        inputs = {}
        masks = {}
        num_bytes = 0
        for rank, piece in holders.items():
            mask = (rows >= piece.rows.start) & (rows < piece.rows.stop)
            if not mask.any():
                continue
            masks[rank] = mask
            inputs[rank] = rows[mask] - piece.first_row
            if rank != self._group.rank():
                num_bytes += inputs[rank].nbytes + len(inputs[rank]) * piece.num_columns * dtype.itemsize

        def finish(results: Mapping[int, Tensor]) -> Tensor:
            table = torch.empty((len(rows), layer.embedding_dim), dtype=dtype, device=input.device)
            for rank, result in results.items():
                piece = holders[rank]
                table[:, piece.columns][masks[rank]] = result.view(dtype).view(-1, piece.num_columns)
            if isinstance(layer, nn.Embedding):
                return F.embedding(positions, table)
            return _pool(layer, table, rows, positions.to(input.dtype), *args, **kwargs)

        return RemoteCall(WeightRequest(Operation.LOOK_UP, index, _DTYPES.index(dtype)), inputs, num_bytes, finish)

    def serve(
        self, requests: Sequence[WeightRequest], inputs: Mapping[int, Tensor], weights: Sequence[Tensor]
    ) -> dict[int, Tensor]:
        """Run one round's calls of all ranks, and return the results for this one's `inputs`. Call on all ranks."""
        results = {}
        with torch.no_grad(), torch.autocast(self._device.type, enabled=False):
            for rank, message in self._all_to_all(inputs).items():
                request = requests[rank]
                piece = local_tensor(weights[request.index]).detach()
                results[rank] = _compute(request, message, piece)
            return self._all_to_all(results)

    def _all_to_all(self, tensors: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Send each rank its tensor, if there is one, and return the bytes that have arrived from each."""
        ranks = range(self._group.size())
        sent_sizes = [tensors[rank].nbytes if rank in tensors else 0 for rank in ranks]
        sizes = torch.empty(len(ranks), dtype=torch.int64, device=self._device)
        dist.all_to_all_single(sizes, torch.tensor(sent_sizes, device=self._device), group=self._group)
        received_sizes = sizes.tolist()
        parts = [torch.empty(0, dtype=torch.uint8, device=self._device)]
        for rank in sorted(tensors):
            parts.append(tensors[rank].clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8))
        received = parts[0].new_empty(sum(received_sizes))
        dist.all_to_all_single(received, torch.cat(parts), received_sizes, sent_sizes, group=self._group)
        # Cloned, because a slice may not be aligned to the size of its elements.
        return {rank: part.clone() for rank, part in enumerate(received.split(received_sizes)) if len(part)}


def _sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """As in a single matrix product, 16-bit values are summed in float32 and rounded once."""
    return torch.promote_types(dtype, torch.float32)


def _compute(request: WeightRequest, message: Tensor, piece: Tensor) -> Tensor:
    dtype = _DTYPES[request.dtype_index]
    if request.operation == Operation.LOOK_UP:
        rows = message.view(torch.int64).to(piece.device)  # an offloaded table stays in host memory
        return piece[rows].to(message.device, dtype)
    if request.operation == Operation.MULTIPLY_TRANSPOSED:
        piece = piece.T
    matrix = message.view(dtype).view(-1, len(piece))
    return matrix.to(_sum_dtype(dtype)) @ piece.to(message.device, dtype).to(_sum_dtype(dtype))


def _pool(
    bag: nn.EmbeddingBag,
    table: Tensor,
    rows: Tensor,
    positions: Tensor,
    offsets: Tensor | None = None,
    per_sample_weights: Tensor | None = None,
) -> Tensor:
    """Run `bag` on a `table` that has only the given `rows` of its weight."""
    padding = None
    if bag.padding_idx is not None and (rows == bag.padding_idx).any():
        padding = int((rows < bag.padding_idx).sum())
    return F.embedding_bag(
        positions,
        table,
        offsets,
        mode=bag.mode,
        per_sample_weights=per_sample_weights,
        include_last_offset=bag.include_last_offset,
        padding_idx=padding,
    )
