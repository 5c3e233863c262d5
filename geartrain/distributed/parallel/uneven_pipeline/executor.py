"""Executes a schedule table on one worker of a pipeline with unevenly replicated stages.

    F(p, m)   run chunk p on micro-batch m and send the output to chunk p + 1; the last chunk computes the mean loss
    B(p, m)   backpropagate the gradient from chunk p + 1, or the loss weighted by its fraction of the global batch;
              send the input gradient to chunk p - 1 and accumulate the parameter gradients

Replicas of a stage split each micro-batch into contiguous ranges, and workers whose ranges overlap exchange one message
each way. All receives are posted at the start of a step and sends are awaited at its end. A valid table therefore
cannot deadlock, at the cost of buffers for every micro-batch.

The loss is appended to each gradient message, so every worker knows the loss of its samples and sees a non-finite one
in the same step.

Tests compare against `torch.distributed.pipelining`. It is not used here because it has one rank per stage, infers
shapes with extra messages, needs real tensors, and does not report the loss to other stages.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.distributed.parallel.uneven_pipeline.stage_plan import (
    SampleTransfer,
    StagePlan,
    plan_transfers,
    split_sample_ranges,
)
from geartrain.perf.graph.pipeline_schedules import ScheduleOp, ScheduleTable
from geartrain.perf.workload.spec import Block
from geartrain.training.core.context import Context
from geartrain.training.task.batch import Batch

ChunkLossFn = Callable[[nn.Module, Batch], Tensor]
"""Computes the mean loss from the last pipeline chunk and its input batch, like `Task.batch_loss`."""


@dataclass(frozen=True)
class PipelineStepOutput:
    """Result of one pipeline step on one worker.

    Attributes:
        loss: Detached mean loss over this worker's samples.
        samples: Number of those samples.
    """

    loss: Tensor
    samples: int


class ScheduleExecutor:
    """Runs one worker's row of a pipeline schedule and accumulates weighted parameter gradients.

    Args:
        ctx: Context of a worker that has a stage.
        plan, table: Stage assignment and schedule.
        chunks: This stage's model chunks, by index.
        output_specs: Output shape and dtype of every chunk, in model order.
        loss: Computes the loss on the last chunk.
        group: Dedicated process group of all workers.
    """

    def __init__(
        self,
        ctx: Context,
        plan: StagePlan,
        table: ScheduleTable,
        chunks: Mapping[int, nn.Module],
        output_specs: Sequence[Block],
        loss: ChunkLossFn,
        group: dist.ProcessGroup,
    ) -> None:
        stage = plan.stage_of(ctx.rank)
        assert stage is not None, "a worker without a stage runs nothing"
        self.ctx, self.plan, self.chunks, self.output_specs, self.loss = ctx, plan, chunks, output_specs, loss
        self.group, self.num_microbatches = group, table.num_microbatches
        self.row = table.ops_by_stage[stage]
        self.replica_index = plan.stages[stage].ranks.index(ctx.rank)
        self.replicas = len(plan.stages[stage].ranks)
        self._step: _PipelineStep | None = None

    def run(self, batch: Batch) -> PipelineStepOutput:
        """Run one step on the global batch, which all workers must pass. Call `wait_for_sends` afterward."""
        step = _PipelineStep(self, batch)
        for op in self.row:
            (step.forward if op.kind == "F" else step.backward)(op)
        self._step = step
        return step.outcome()

    def wait_for_sends(self) -> None:
        """Wait until this step's activations and gradients have been sent to the neighboring pipeline stages.

        The gradient all-reduce between a stage's replicas may run before this.
        """
        if self._step is not None:
            wait_all(self._step.sends)
        self._step = None


class _PipelineStep:
    """Holds one worker's activations and pending sends and receives during one pipeline training step."""

    def __init__(self, owner: ScheduleExecutor, batch: Batch) -> None:
        self._owner, self._batch = owner, batch
        self._spans = split_sample_ranges(batch.num_samples, owner.num_microbatches)
        self._local_ranges = [
            split_sample_ranges(len(span), owner.replicas)[owner.replica_index] for span in self._spans
        ]
        self._inputs: dict[tuple[int, int], Tensor] = {}
        self._outputs: dict[tuple[int, int], Tensor] = {}
        self._gradients: dict[tuple[int, int], list[tuple[SampleTransfer, Tensor]]] = {}
        self._works: dict[ScheduleOp, list[dist.Work]] = {}
        self._losses: list[Tensor] = []
        self._send_buffers: list[Tensor] = []
        self.sends: list[dist.Work] = []
        for op in owner.row:
            (self._post_activation_recvs if op.kind == "F" else self._post_gradient_recvs)(op)

    # Communication

    def _transfers(self, chunk: int, microbatch: int) -> tuple[SampleTransfer, ...]:
        """Return which samples of a micro-batch each replica of pipeline chunk `chunk` sends to each replica of the
        next.
        """
        senders, receivers = self._owner.plan.ranks_of(chunk), self._owner.plan.ranks_of(chunk + 1)
        return plan_transfers(len(self._spans[microbatch]), len(senders), len(receivers))

    def _message_tag(self, kind: str, chunk: int, microbatch: int) -> int:
        """Return the send/recv tag for the input of a chunk's forward ("F") or backward ("B") pass on a micro-batch."""
        return (2 * chunk + (kind == "B")) * self._owner.num_microbatches + microbatch

    def _allocate_activation_buffer(self, chunk: int, samples: int) -> Tensor:
        """Allocate a buffer for the output activations of `chunk`."""
        part = self._owner.output_specs[chunk]
        return torch.empty((samples, *part.shape), dtype=getattr(torch, part.dtype), device=self._owner.ctx.device)

    def _post_activation_recvs(self, op: ScheduleOp) -> None:
        _, chunk, microbatch = op
        if not chunk:
            return
        owner, local_range = self._owner, self._local_ranges[microbatch]
        buffer = self._inputs[chunk, microbatch] = self._allocate_activation_buffer(chunk - 1, len(local_range))
        works: list[dist.Work] = []
        for transfer in self._transfers(chunk - 1, microbatch):
            if transfer.receiver == owner.replica_index:
                source = owner.plan.ranks_of(chunk - 1)[transfer.sender]
                recv_buffer = buffer[transfer.begin - local_range.start : transfer.end - local_range.start]
                works += post_recv(recv_buffer, source, owner.group, self._message_tag("F", chunk, microbatch))
        self._works[op] = works

    def _post_gradient_recvs(self, op: ScheduleOp) -> None:
        _, chunk, microbatch = op
        owner = self._owner
        if chunk == owner.plan.num_chunks - 1:
            return
        pending, works, device = [], list[dist.Work](), owner.ctx.device
        for transfer in self._transfers(chunk, microbatch):
            if transfer.sender == owner.replica_index:
                source = owner.plan.ranks_of(chunk + 1)[transfer.receiver]
                part = owner.output_specs[chunk]
                recv_buffer = torch.empty(
                    transfer.samples * part.numel + 1, dtype=getattr(torch, part.dtype), device=device
                )
                works += post_recv(recv_buffer, source, owner.group, self._message_tag("B", chunk, microbatch))
                pending.append((transfer, recv_buffer))
        self._gradients[chunk, microbatch], self._works[op] = pending, works

    def _send(self, tensor: Tensor, dst: int, tag: int) -> None:
        self._send_buffers.append(tensor)  # Keep it alive until the send completes.
        self.sends += post_send(tensor, dst, self._owner.group, tag)

    # Compute

    def forward(self, op: ScheduleOp) -> None:
        _, chunk, microbatch = op
        owner, local_range, span = self._owner, self._local_ranges[microbatch], self._spans[microbatch]
        wait_all(self._works.get(op, ()))
        batch_slice = slice(span.start + local_range.start, span.start + local_range.stop)
        if chunk:
            inputs = self._inputs[chunk, microbatch].requires_grad_()
        else:
            inputs = self._batch.inputs[batch_slice]
        if chunk == owner.plan.num_chunks - 1:
            local_batch = Batch.pair(
                inputs,
                self._batch.targets[batch_slice],
                self._batch.weight * len(local_range) / self._batch.num_samples,
            )
            output = owner.loss(owner.chunks[chunk], local_batch)
        else:
            output = owner.chunks[chunk](inputs)
            outgoing = output.detach().contiguous()
            for transfer in self._transfers(chunk, microbatch):
                if transfer.sender == owner.replica_index:
                    part = outgoing[transfer.begin - local_range.start : transfer.end - local_range.start]
                    dst = owner.plan.ranks_of(chunk + 1)[transfer.receiver]
                    self._send(part, dst, self._message_tag("F", chunk + 1, microbatch))
        self._inputs[chunk, microbatch], self._outputs[chunk, microbatch] = inputs, output

    def backward(self, op: ScheduleOp) -> None:
        _, chunk, microbatch = op
        owner = self._owner
        inputs, output = self._inputs.pop((chunk, microbatch)), self._outputs.pop((chunk, microbatch))
        wait_all(self._works.get(op, ()))
        if chunk == owner.plan.num_chunks - 1:
            weight = self._batch.weight * len(self._local_ranges[microbatch]) / self._batch.num_samples
            gradient, loss = torch.full_like(output, weight), output.detach()
        else:
            gradient, loss = self._received_gradient(chunk, microbatch)
        if output.requires_grad:
            output.backward(gradient)
        if chunk:
            self._send_gradient(chunk, microbatch, inputs, loss)
        if chunk == owner.row[-1].chunk:
            self._losses.append(loss)

    def _received_gradient(self, chunk: int, microbatch: int) -> tuple[Tensor, Tensor]:
        """Return the received gradient of this worker's output and the mean loss of its samples."""
        parts = self._gradients.pop((chunk, microbatch))
        shape = self._owner.output_specs[chunk].shape
        tensors = [recv_buffer[:-1].view(transfer.samples, *shape) for transfer, recv_buffer in parts]
        if len(parts) == 1:
            return tensors[0], parts[0][1][-1]
        samples = sum(transfer.samples for transfer, _ in parts)
        losses = [recv_buffer[-1] * (transfer.samples / samples) for transfer, recv_buffer in parts]
        return torch.cat(tensors), torch.stack(losses).sum()

    def _send_gradient(self, chunk: int, microbatch: int, inputs: Tensor, loss: Tensor) -> None:
        owner, local_range = self._owner, self._local_ranges[microbatch]
        gradient = torch.zeros_like(inputs) if inputs.grad is None else inputs.grad
        last = loss.to(gradient.dtype).view(1)
        for transfer in self._transfers(chunk - 1, microbatch):
            if transfer.receiver == owner.replica_index:
                part = gradient[transfer.begin - local_range.start : transfer.end - local_range.start].reshape(-1)
                dst = owner.plan.ranks_of(chunk - 1)[transfer.sender]
                self._send(torch.cat([part, last]), dst, self._message_tag("B", chunk - 1, microbatch))

    def outcome(self) -> PipelineStepOutput:
        samples = sum(len(local_range) for local_range in self._local_ranges)
        # Losses were recorded by the chunk whose backward runs last, in its micro-batch order.
        order = [op.microbatch for op in self._owner.row if op[:2] == ("B", self._owner.row[-1].chunk)]
        weights = [len(self._local_ranges[microbatch]) / samples for microbatch in order]
        losses = [loss * weight for loss, weight in zip(self._losses, weights, strict=True)]
        return PipelineStepOutput(torch.stack(losses).sum(), samples)
