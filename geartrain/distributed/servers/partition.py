"""How a model is cut up among parameter servers, in one place or in several racks."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from geartrain.distributed.exchange.sharded_optimizer import Split, assign_tensors, shard_layout, shard_sizes
from geartrain.training.core.buckets import Layout, even_cuts, trainable

Cut = Callable[[Sequence[int], int], "Parts"]
"""Cuts up a model, from the number of elements of each tensor and the bytes of an element."""


def rack_workers(rack: int, num_racks: int, num_workers: int) -> range:
    """The workers of a rack, over which they are spread evenly."""
    cuts = even_cuts(num_workers, num_racks)
    return range(cuts[rack], cuts[rack + 1])


@dataclass(frozen=True)
class Parts:
    """What travels as one, and is summed and updated at once. Part p belongs to server p mod `num_servers`.

    Attributes:
        num_servers: of all racks together; they are numbered rack by rack.
        sizes: elements of each part; the parts lie one after another in a flat tensor.
        overlap: parts are pushed as backward makes their gradients, the last one first.
        num_racks: workers and servers are spread evenly over so many racks, and workers speak with servers of their
            own rack only.
    """

    num_servers: int
    split: Split
    overlap: bool
    sizes: tuple[int, ...]
    num_racks: int = 1

    @classmethod
    def of_model(cls, model: nn.Module, cut: Cut) -> Parts:
        parameters = trainable(model)
        return cut([parameter.numel() for parameter in parameters], parameters[0].element_size())

    @classmethod
    def cut(
        cls,
        numels: Sequence[int],
        element: int,
        num_servers: int,
        split: Split,
        part_size: int | None,
        overlap: bool,
        num_racks: int = 1,
    ) -> Parts:
        """The parts of a model whose tensors have these numbers of elements, of `element` bytes each."""
        if part_size is None:
            sizes = shard_sizes(numels, num_servers, split)
        else:
            of_each = math.ceil(sum(numels) * element / (num_servers * max(part_size, element)))
            sizes = shard_sizes(numels, num_servers * max(1, of_each), "even")
        return cls(num_servers, split, overlap, tuple(sizes), num_racks)

    @property
    def order(self) -> range:
        """In which parts are pushed and served."""
        return range(len(self.sizes))[:: -1 if self.overlap else 1]

    @property
    def servers_per_rack(self) -> int:
        return self.num_servers // self.num_racks

    def owner(self, part: int) -> int:
        """The server that updates a part."""
        return part % self.num_servers

    def entry(self, part: int, rack: int) -> int:
        """The server to which the workers of a rack push a part; in one of the racks it is the owner."""
        return rack * self.servers_per_rack + part % self.servers_per_rack

    def rack_of(self, server: int) -> int:
        return server // self.servers_per_rack

    def workers(self, rack: int, num_workers: int) -> range:
        """The workers of a rack."""
        return rack_workers(rack, self.num_racks, num_workers)

    def owned(self, server: int) -> list[int]:
        """The parts that a server updates, as they are served; without empty ones."""
        return [part for part in self.order if self.sizes[part] and self.owner(part) == server]

    def relayed(self, server: int) -> list[int]:
        """The parts that a server sums for its rack and passes on to their owners, as they are served."""
        rack = self.rack_of(server)
        entering = [part for part in self.order if self.sizes[part] and self.entry(part, rack) == server]
        return [part for part in entering if self.owner(part) != server]

    def layout(self, model: nn.Module) -> Layout:
        """The model's parameters in one flat tensor, with a bucket for each part."""
        parameters = shard_layout(model, self.num_servers, self.split).parameters
        return Layout(parameters, tuple(itertools.accumulate(self.sizes, initial=0)))

    def shapes(self, model: nn.Module, server: int) -> list[torch.Size] | None:
        """Of the tensors of a server that has whole ones, in order."""
        if self.split == "even":
            return None
        parameters = trainable(model)
        return [parameters[index].shape for index in assign_tensors(len(parameters), self.num_servers)[server]]

    def reaching(self, numels: Sequence[int]) -> list[Sequence[int]]:
        """For each part, the positions of the tensors, of so many elements, that reach into it."""
        if self.split == "tensors":
            return list(assign_tensors(len(numels), self.num_servers))
        ends = list(itertools.accumulate(numels, initial=0))
        cuts = itertools.pairwise(itertools.accumulate(self.sizes, initial=0))
        return [
            range(bisect_right(ends, begin) - 1, bisect_left(ends, end)) if begin < end else [] for begin, end in cuts
        ]
