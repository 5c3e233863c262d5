"""Averages the parameters that workers have in common, and sends each worker only those that it trains next.

Every element of the model has an owner: one of the workers that last trained it. The owner receives the copies of the
other such workers, averages them, and keeps the result until somebody trains the element again. An element that k
workers train therefore travels about 2 (k - 1) times per round, and at full width this costs as much as an all-reduce.
All workers derive the owners from the windows, so messages carry no indices.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.op_cost import host_device_copy_cost
from geartrain.core.strategy_api import Context, Stateful

_NO_OWNER = -1
"""Marks an element that was never trained, so that every worker still has its initial value."""


@dataclass(frozen=True)
class WeightedSlice:
    """One worker's `values` for `full_tensor[index]`, and their weight in the average."""

    index: tuple[Tensor, ...]
    values: Tensor
    weight: float


def average_overlapping_slices_into(full: Tensor, slices: Sequence[WeightedSlice]) -> None:
    """Set each element of `full` to its weighted mean over the slices that contain it.

    Elements in no slice are unchanged. A running mean keeps a value on which all slices agree exact.
    """
    total_weight = torch.zeros_like(full, dtype=torch.promote_types(full.dtype, torch.float32))
    for part in slices:
        index = part.index
        total_weight[index] += part.weight
        share = torch.full_like(total_weight[index], part.weight) / total_weight[index]
        running_mean = full[index].lerp(part.values, share.to(full.dtype))
        # The first slice that holds an element replaces it, whatever the old value was.
        full[index] = torch.where(share == 1, part.values, running_mean)


class OverlapExchange(Stateful):
    """One worker's side of the exchange. All workers call each method together.

    `flat` is the worker's copy of all trainable parameters, on the CPU, shaped `(numel,)`. It is current only where
    the worker owns or trains an element. `positions` has, for each worker, the indices of its sub-model in `flat`.
    """

    saved = ("_owners",)

    def __init__(self, ctx: Context, numel: int) -> None:
        self._ctx = ctx
        self._owners = torch.full((numel,), _NO_OWNER, dtype=torch.int16)

    def average(
        self, flat: Tensor, positions: Sequence[Tensor], next_positions: Sequence[Tensor], weight: float
    ) -> None:
        """Average the trained elements, and make `flat` current at this worker's `next_positions`.

        This worker's values count with `weight`.
        """
        rank = self._ctx.rank
        with untimed():
            self._choose_owners(positions)
            # An owner that trains the element again saves one transfer, so those that do are preferred.
            kept_positions = []
            for index, next_index in zip(positions, next_positions, strict=True):
                is_next = torch.zeros_like(self._owners, dtype=torch.bool)
                is_next[next_index] = True
                kept_positions.append(index[is_next[index]])
            self._choose_owners(kept_positions)
            # Each message ends with its weight. Workers with nothing in common exchange no message.
            sent = []
            for index in self._split_by_owner(positions[rank]):
                ending = flat.new_full([1 if len(index) else 0], weight)
                sent.append(torch.cat([flat[index], ending]))
            received_positions = [index[self._owners[index] == rank] for index in positions]
        messages = self._swap(sent, [len(index) + 1 if len(index) else 0 for index in received_positions])
        with untimed():
            slices = []
            for index, message in zip(received_positions, messages, strict=True):
                if len(index):
                    slices.append(WeightedSlice((index,), message[:-1], float(message[-1])))
            average_overlapping_slices_into(flat, slices)
        self._fetch(flat, next_positions)

    def _fetch(self, flat: Tensor, positions: Sequence[Tensor]) -> None:
        """Make `flat` current at this worker's `positions`, with values from their owners."""
        rank = self._ctx.rank
        with untimed():
            sent = [flat[index[self._owners[index] == rank]] for index in positions]
            received_positions = self._split_by_owner(positions[rank])
        messages = self._swap(sent, [len(index) for index in received_positions])
        with untimed():
            for index, message in zip(received_positions, messages, strict=True):
                flat[index] = message

    def gather(self, flat: Tensor) -> None:
        """Make all of `flat` current. The owners stay, so later messages are the same as without this call."""
        # The model may be too large for the device, so each owner's part passes through it in turn.
        for owner in range(self._ctx.num_workers):
            with untimed():
                is_owned = self._owners == owner
                values = flat[is_owned].to(self._ctx.device)
            if values.numel():
                dist.broadcast(values, group=self._ctx.workers, group_src=owner)
                with untimed():
                    flat[is_owned] = values.cpu()

    def _choose_owners(self, positions: Sequence[Tensor]) -> None:
        """Give each trained element to one of the workers that trained it, in turn, so that all own equally many."""
        num_trainers = torch.zeros_like(self._owners)
        for index in positions:
            num_trainers[index] += 1
        num_earlier_trainers = torch.zeros_like(self._owners)
        for rank, index in enumerate(positions):
            is_chosen = num_earlier_trainers[index] == index % num_trainers[index]
            self._owners[index[is_chosen]] = rank
            num_earlier_trainers[index] += 1

    def _split_by_owner(self, index: Tensor) -> list[Tensor]:
        owners = self._owners[index]
        return [index[owners == rank] for rank in range(self._ctx.num_workers)]

    def _swap(self, sent: Sequence[Tensor], received_sizes: Sequence[int]) -> list[Tensor]:
        """Send `sent[r]` to each worker r, and return what each sends back, on the CPU."""
        ctx = self._ctx
        peers = [rank for rank in range(ctx.num_workers) if rank != ctx.rank]
        with untimed():
            sends = [(sent[peer].to(ctx.device), peer) for peer in peers]
            receives = [(sent[peer].new_empty(received_sizes[peer], device=ctx.device), peer) for peer in peers]
        wait_all(post_batched_send_recv(receives, sends, ctx.workers))
        # The average runs on the host. A simulation charges the copies to and from it.
        num_bytes = sent[ctx.rank].nbytes + sum(tensor.nbytes for tensor, _ in sends + receives)
        add_simulated_op_time(host_device_copy_cost(num_bytes))
        with untimed():
            messages = list(sent)
            for buffer, peer in receives:
                messages[peer] = buffer.cpu()
        return messages
