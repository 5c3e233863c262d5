"""Partitioning of a model across parameter servers in one or more racks."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from geartrain.comm.gradients.shards import (
    PartitionMode,
    assign_tensors_to_shards,
    shard_sizes,
    tensor_indices_per_shard,
)
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.splits import even_split_offsets

if TYPE_CHECKING:
    from torch import nn

    from geartrain.core.gradients.buckets import BucketLayout

PartitionFn = Callable[[Sequence[int], int], "ServerPartition"]
"""Function that splits a model across parameter servers, given each tensor's numel and the bytes per element."""


def rack_workers(rack: int, num_racks: int, num_workers: int) -> range:
    """Return the ranks in `rack`, with workers spread evenly over racks."""
    offsets = even_split_offsets(num_workers, num_racks)
    return range(offsets[rack], offsets[rack + 1])


@dataclass(frozen=True)
class ServerPartition:
    """A split of the flat model into chunks. Server `p % num_servers` owns chunk p.

    Each chunk is sent, summed and updated as a unit.

    Attributes:
        num_servers: Total number of servers, numbered rack by rack.
        sizes: Element count of each consecutive chunk.
        overlap: Whether chunks are pushed during backward, last chunk first.
        num_racks: Racks over which workers and servers are spread evenly. Workers contact only their own rack's
            servers.
    """

    num_servers: int
    mode: PartitionMode
    overlap: bool
    sizes: tuple[int, ...]
    num_racks: int = 1

    @classmethod
    def from_model(cls, model: nn.Module, partition_fn: PartitionFn) -> ServerPartition:
        from geartrain.core.gradients.buckets import trainable_parameters

        parameters = trainable_parameters(model)
        return partition_fn([parameter.numel() for parameter in parameters], parameters[0].element_size())

    @classmethod
    def from_numels(
        cls,
        numels: Sequence[int],
        element_size: int,
        num_servers: int,
        mode: PartitionMode,
        chunk_size: int | None,
        overlap: bool,
        num_racks: int = 1,
    ) -> ServerPartition:
        """Partition tensors with the given element counts. `element_size` and `chunk_size` are in bytes."""
        if chunk_size is None:
            sizes = shard_sizes(numels, num_servers, mode)
        else:
            # Every server gets the same number of chunks, so that the load is balanced.
            total_bytes = sum(numels) * element_size
            chunk_bytes = max(chunk_size, element_size)
            chunks_per_server = math.ceil(total_bytes / (num_servers * chunk_bytes))
            sizes = shard_sizes(numels, num_servers * max(1, chunks_per_server), "even")
        return cls(num_servers, mode, overlap, tuple(sizes), num_racks)

    @property
    def chunk_push_order(self) -> range:
        """Indices of the parameter chunks, in the order in which workers send their gradients to the servers."""
        chunks = range(len(self.sizes))
        if self.overlap:
            return chunks[::-1]  # Backward finishes the last parameters first.
        return chunks

    @property
    def servers_per_rack(self) -> int:
        return self.num_servers // self.num_racks

    def chunk_owner(self, chunk: int) -> int:
        """Return the index of the parameter server that runs the optimizer for the parameter chunk `chunk`."""
        return chunk % self.num_servers

    def rack_server(self, chunk: int, rack: int) -> int:
        """Return the server in `rack` to which that rack's workers send the gradients of parameter chunk `chunk`."""
        return rack * self.servers_per_rack + chunk % self.servers_per_rack

    def rack_of(self, server: int) -> int:
        return server // self.servers_per_rack

    def rack_of_worker(self, worker: int, num_workers: int) -> int:
        """Return the rack of the worker with rank `worker`."""
        offsets = even_split_offsets(num_workers, self.num_racks)
        return bisect_right(offsets, worker) - 1

    def workers(self, rack: int, num_workers: int) -> range:
        """Return the ranks of the workers in `rack`."""
        return rack_workers(rack, self.num_racks, num_workers)

    def owned_chunks(self, server: int) -> list[int]:
        """Return the non-empty parameter chunks that `server` updates, in the order in which it processes them."""
        return [chunk for chunk in self.chunk_push_order if self.sizes[chunk] and self.chunk_owner(chunk) == server]

    def chunks_relayed_between_racks(self, server: int) -> list[int]:
        """Return the non-empty chunks whose gradients `server` sums for its rack and forwards to their owner."""
        rack = self.rack_of(server)
        chunks = []
        for chunk in self.chunk_push_order:
            is_received = self.sizes[chunk] > 0 and self.rack_server(chunk, rack) == server
            if is_received and self.chunk_owner(chunk) != server:
                chunks.append(chunk)
        return chunks

    def layout(self, model: nn.Module) -> BucketLayout:
        """Return a flat layout of the model's parameters with one bucket per chunk."""
        from geartrain.comm.gradients.sharded_optimizer import shard_layout
        from geartrain.core.gradients.buckets import BucketLayout

        parameters = shard_layout(model, self.num_servers, self.mode).parameters
        return BucketLayout(parameters, tuple(itertools.accumulate(self.sizes, initial=0)))

    @property
    def optimizer_split_granularity(self) -> OptimizerScope:
        """The granularity at which the servers split the optimizer: whole "model", by "tensor" or by "element"."""
        if len(self.sizes) == 1:
            return "model"
        return "tensor" if self.mode == "tensors" else "element"

    def tensor_indices_per_shard(self, numels: Sequence[int]) -> list[Sequence[int]]:
        """Return, for each chunk, the indices of the tensors that overlap it."""
        if self.mode == "tensors":
            return list(assign_tensors_to_shards(len(numels), self.num_servers))
        return list(tensor_indices_per_shard(numels, self.sizes))
