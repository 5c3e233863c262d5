"""Trains one section (gear) of a pipelined model, and passes tensors between adjacent pipeline stages.

Micro-batch j of a step has n_j samples, which every gear divides among its workers in order. If two gears have
different numbers of workers, each pair of workers exchanges only the samples that they have in common. Activations go
up and gradients d L_j/d h come down, where L_j is the mean loss of the micro-batch. Targets are not sent: the top gear
loads them itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.func import functional_call

from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.training.authoring import Context, Task
from geartrain.training.core.backward import first_element
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.optimizer_step import OptimizerStep

_FORWARD_DIRECTION, _BACKWARD_DIRECTION = 0, 1


ForwardFn = Callable[[nn.Module, Tensor], Tensor]
"""Function that computes a model section's output from its module and input."""


@dataclass(frozen=True)
class ForwardRecord:
    """The forward pass of one micro-batch through a model section (gear), saved for backward.

    Attributes:
        input: The input tensor.
        output: The output or the loss, with its autograd graph.
        leaf_parameters: The parameters in that graph: the gear's own, or stashed copies.
    """

    input: Tensor
    output: Tensor
    leaf_parameters: Sequence[Tensor]


class ModelSectionTrainer:
    """Trains one section (gear) of a pipelined model on one worker, with its own optimizer and update count.

    Args:
        model: The full model, for which the task's optimizer is built.
        module: The gear's blocks in sequence, shared with the full model.
        speed: Updates per step; 0 freezes the parameters.
        group: Process group of the gear's workers, or None if it has only one.
        scale: Multiplier of the task's learning rate.

    Attributes:
        version: Number of updates so far.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        module: nn.Module,
        *,
        speed: int,
        group: dist.ProcessGroup | None,
        scale: float,
    ) -> None:
        self.module, self.version = module, 0
        self._names = {id(p): name for name, p in module.named_parameters()}
        self.parameters = trainable_parameters(module) if speed else []
        self._group = group
        self._optimizer = OptimizerStep(task, model, lr_scale=scale) if self.parameters else None
        if self._optimizer is not None:
            self._optimizer.replace_parameters({p: [p] for p in self.parameters})
        self._stash: list[Tensor] | None = None
        self._nonfinite_flag = next((p for p in reversed(self.parameters) if p.numel()), None)

    def forward(
        self,
        inputs: Tensor,
        *,
        needs_input_grad: bool,
        stash: bool = False,
        compute: ForwardFn = lambda module, x: module(x),
    ) -> ForwardRecord:
        """Run a micro-batch forward through this model section (gear), and return what backward needs.

        Args:
            needs_input_grad: Whether the gear below needs the gradient of `inputs`.
            stash: Use copies of the parameters, so that backward can follow an update. One copy is made per version.
            compute: Function that applies the module to the input.
        """
        inputs = inputs.detach().requires_grad_(needs_input_grad)
        if not (stash and self.parameters):
            return ForwardRecord(inputs, compute(self.module, inputs), self.parameters)
        if self._stash is None:
            self._stash = [p.detach().clone().requires_grad_() for p in self.parameters]
        copies = {self._names[id(p)]: copy for p, copy in zip(self.parameters, self._stash, strict=True)}
        return ForwardRecord(inputs, functional_call(self.module, copies, (inputs,)), self._stash)

    def backward(self, record: ForwardRecord, gradient: Tensor) -> Tensor | None:
        """Accumulate the parameter gradients, and return the input gradient if it was requested."""
        wanted = [*record.leaf_parameters, record.input] if record.input.requires_grad else list(record.leaf_parameters)
        if not wanted or not record.output.requires_grad:
            return None
        torch.autograd.backward(record.output, gradient, inputs=wanted)
        if record.leaf_parameters is not self.parameters:
            for p, copy in zip(self.parameters, record.leaf_parameters, strict=True):
                if copy.grad is not None:
                    p.grad = copy.grad if p.grad is None else p.grad.add_(copy.grad)
                    copy.grad = None
        if not record.input.requires_grad:
            return None
        return torch.zeros_like(record.input) if record.input.grad is None else record.input.grad

    def flag_nonfinite(self, value: Tensor) -> None:
        """Add `value` (NaN if the loss is not finite, else 0) to one gradient element of this model section.

        All workers of the section thereby learn of a diverged loss without an extra message.
        """
        nonfinite_flag = self._nonfinite_flag
        if nonfinite_flag is None:
            return
        if nonfinite_flag.grad is None:
            if value.is_meta or not value.isnan():
                return  # do not create a gradient for an unused parameter
            nonfinite_flag.grad = torch.zeros_like(nonfinite_flag)
        first_element(nonfinite_flag.grad).add_(value)

    @torch.no_grad()
    def update(self) -> None:
        """Take an optimizer step with the gradients accumulated since the last one."""
        if self._optimizer is None:
            return
        if self._group is not None:
            self._all_reduce_gradients(self._group)
        self._optimizer.clip()
        self._optimizer.update()
        for p in self.parameters:
            p.grad = None
        self._stash = None
        self.version += 1

    def advance_schedule(self) -> None:
        """Advance the learning rate schedule. Call once per step, however many updates it has."""
        if self._optimizer is not None:
            self._optimizer.advance_lr_schedule()

    def _all_reduce_gradients(self, group: dist.ProcessGroup) -> None:
        flat = torch.cat([(torch.zeros_like(p) if p.grad is None else p.grad).reshape(-1) for p in self.parameters])
        dist.all_reduce(flat, group=group)
        for p, piece in zip(self.parameters, flat.split([p.numel() for p in self.parameters]), strict=True):
            p.grad = piece.view_as(p)

    @torch.no_grad()
    def rescale_gradients(self, factor: float) -> None:
        """Multiply the accumulated gradients by `factor`."""
        for p in self.parameters:
            if p.grad is not None:
                p.grad.mul_(factor)

    @property
    def nonfinite_value(self) -> Tensor | None:
        """A scalar that is 0, or NaN after an update with a non-finite loss; None for a frozen model section."""
        if self._nonfinite_flag is None:
            return None
        element = first_element(self._nonfinite_flag.detach())
        return element - element

    def state_dict(self) -> dict[str, Any]:
        return {
            "optimizer": None if self._optimizer is None else self._optimizer.state_dict(),
            "version": self.version,
            "gradients": [None if p.grad is None else p.grad.clone() for p in self.parameters],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._optimizer is not None:
            self._optimizer.load_state_dict(state["optimizer"])
        self.version, self._stash = state["version"], None
        for p, gradient in zip(self.parameters, state["gradients"], strict=True):
            p.grad = None if gradient is None else gradient.to(p.device)

    def close(self) -> None:
        """Release the gradients."""
        for p in self.parameters:
            p.grad = None


class StageBoundary:
    """Exchanges activations and gradients between this worker and an adjacent stage.

    Args:
        own_ranks, peer_ranks: The workers of this stage and of the adjacent one.
        shape: Shape of one sample's activations.
        below: Whether the adjacent stage precedes this one.
    """

    def __init__(
        self,
        ctx: Context,
        own_ranks: range,
        peer_ranks: range,
        shape: tuple[int, ...],
        dtype: torch.dtype,
        *,
        below: bool,
    ) -> None:
        self._ctx, self._own_ranks, self._peer_ranks, self._shape, self._dtype = (
            ctx,
            own_ranks,
            peer_ranks,
            shape,
            dtype,
        )
        self._send_direction, self._recv_direction = (
            (_BACKWARD_DIRECTION, _FORWARD_DIRECTION) if below else (_FORWARD_DIRECTION, _BACKWARD_DIRECTION)
        )
        self._previous_sends: list[dist.Work] = []
        self._sent: list[dist.Work] = []
        self._posted: dict[int, tuple[Tensor, list[Tensor], list[dist.Work]]] = {}

    def send(self, microbatch: int, rows: Tensor, count: int) -> None:
        """Send this worker's rows of a micro-batch of `count` samples to the peers that handle them."""
        rows = rows.contiguous()
        for peer, part in overlapping_peers(count, self._own_ranks, self._peer_ranks, self._ctx.rank):
            self._sent += post_send(rows[part], peer, self._ctx.workers, 2 * microbatch + self._send_direction)

    def post_receives(self, microbatch: int, count: int) -> None:
        """Start non-blocking receives of a micro-batch's activations or gradients from the adjacent stage."""
        rows = len(sample_range(count, self._own_ranks, self._ctx.rank))
        buffer = torch.empty((rows, *self._shape), dtype=self._dtype, device=self._ctx.device)
        pieces, works = [], []
        for peer, part in overlapping_peers(count, self._own_ranks, self._peer_ranks, self._ctx.rank):
            piece = buffer[part]  # consecutive rows, so the view is contiguous
            pieces.append(piece)
            works += post_recv(piece, peer, self._ctx.workers, 2 * microbatch + self._recv_direction)
        self._posted[microbatch] = (buffer, pieces, works)

    def receive(self, microbatch: int) -> tuple[Tensor, list[Tensor]]:
        """Wait for this worker's part of a micro-batch's activations or gradients from the adjacent stage.

        Also returns one element of each message, which is NaN if the sender has seen a non-finite loss.
        """
        buffer, pieces, works = self._posted.pop(microbatch)
        wait_all(works)
        return buffer, [piece.view(-1)[0] for piece in pieces if piece.numel()]

    def end_step(self) -> None:
        """Finish a step by waiting for the sends of the previous step."""
        wait_all(self._previous_sends)
        self._previous_sends, self._sent = self._sent, []

    def flush(self) -> None:
        """Wait until all sends have completed."""
        self.end_step()
        self.end_step()


def sample_range(count: int, workers: range, rank: int) -> range:
    """Return which of `count` samples `rank` handles. The first workers take the remainder."""
    size, extra = divmod(count, len(workers))
    group_rank = rank - workers.start
    begin = group_rank * size + min(group_rank, extra)
    return range(begin, begin + size + (group_rank < extra))


def overlapping_peers(count: int, own_ranks: range, peer_ranks: range, rank: int) -> list[tuple[int, slice]]:
    """Return which ranks of the adjacent pipeline stage handle the same samples of a micro-batch as `rank`.

    Each entry is (peer rank, slice of this rank's samples).
    """
    own, peers = sample_range(count, own_ranks, rank), []
    for peer in peer_ranks:
        rows = sample_range(count, peer_ranks, peer)
        begin, end = max(own.start, rows.start), min(own.stop, rows.stop)
        if begin < end:
            peers.append((peer, slice(begin - own.start, end - own.start)))
    return peers
