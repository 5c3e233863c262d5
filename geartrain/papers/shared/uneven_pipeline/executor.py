"""Runs micro-batches through a pipeline whose stages have different numbers of replicas.

The replicas of a stage split each micro-batch into contiguous shards. Ranks of adjacent stages whose shards overlap
exchange one message each way: activations forward, and their gradients with the loss backward. Every rank loads the
global batch, so labels and masks are not sent. Sends never block, so any valid order of passes is free of deadlocks.

That needs tags, which NCCL ignores. So on GPUs, all ranks post their messages in one common order instead; see
`pass_order.py`.

`torch.distributed.pipelining` cannot be used here, because it has one rank per stage.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import pairwise

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.core.context import Context
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.task.batch import Batch
from geartrain.core.task.loss import BatchLoss
from geartrain.papers.shared.uneven_pipeline.gradient_sync import LossSums
from geartrain.papers.shared.uneven_pipeline.pass_order import Pass
from geartrain.papers.shared.uneven_pipeline.stage_model import StageModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import (
    NUM_LOSS_SUMS,
    PipelineChunkPlacement,
    split_sample_ranges,
)

with without_dispatch_modes():  # a simulated rank may be the first to import this module
    LOSS_SUMS_SPEC = torch.empty(NUM_LOSS_SUMS, dtype=torch.float64, device="meta")
    """Shape and dtype of the loss statistics at the start of every gradient message."""

_NUM_TAGS = 2**30
_FIRST_TAG = 1  # NCCL would carry a message with tag 0, and could not match it out of order

PendingTensors = Callable[[], list[Tensor]]
"""A function that waits for a posted receive and returns its tensors."""


class TensorChannel:
    """Sends lists of tensors between workers, as one message per list. Create it on all workers together.

    Args:
        in_order: Match messages by their order instead of their tags, so that NCCL can carry them.
    """

    def __init__(self, ctx: Context, *, in_order: bool = False) -> None:
        self._ctx = ctx
        self._in_order = in_order
        self._group = new_worker_group(ctx)
        self._sent_to_self: dict[int, list[Tensor]] = {}

    def _wire_tag(self, tag: int) -> int:
        return 0 if self._in_order else _FIRST_TAG + tag

    def send(self, tensors: Sequence[Tensor], rank: int, tag: int) -> list[dist.Work]:
        """Start sending `tensors` to `rank`, which may be this one, and return the work handles."""
        if rank == self._ctx.rank:
            self._sent_to_self[tag] = [tensor.detach() for tensor in tensors]
            return []
        # As bytes, tensors of different dtypes fit in one message.
        parts = [tensor.detach().contiguous().view(-1).view(torch.uint8) for tensor in tensors]
        return post_send(_cat_unless_single(parts), rank, self._group, self._wire_tag(tag))

    def post_receive(self, specs: Sequence[Tensor], rank: int, tag: int) -> PendingTensors:
        """Start receiving tensors with the shapes and dtypes of `specs` from `rank`."""
        if rank == self._ctx.rank:
            return lambda: self._sent_to_self.pop(tag)
        sizes = [spec.nbytes for spec in specs]
        buffer = torch.empty(sum(sizes), dtype=torch.uint8, device=self._ctx.device)
        works = post_recv(buffer, rank, self._group, self._wire_tag(tag))

        def wait() -> list[Tensor]:
            wait_all(works)
            parts = torch.split(buffer, sizes)
            return [_view_bytes_as(part, spec) for part, spec in zip(parts, specs, strict=True)]

        return wait


class PipelineRankResources:
    """A rank's model chunks and its channels to the other pipeline stages. Create it on all workers together.

    Attributes:
        uses_nccl: Whether NCCL carries the activations and gradients.
        chunks: Indices of this rank's chunks.
        first_trained_chunk: The earliest chunk with a trainable parameter, where backward ends.
    """

    def __init__(self, ctx: Context, stage: StageModel) -> None:
        self.ctx = ctx
        self.stage = stage
        self.chunks = stage.layout.local_chunks(ctx.rank)
        self.uses_nccl = ctx.has_own_gpu
        self.activation_channel = TensorChannel(ctx, in_order=self.uses_nccl)
        self.gradient_channel = self.activation_channel
        if self.uses_nccl:  # in one group, a gradient would queue behind the receive of the next activations
            self.gradient_channel = TensorChannel(ctx, in_order=True)
        trained = [min(chunks) for chunks, parameters in stage.parameters_by_chunks().items() if parameters]
        self.first_trained_chunk = min(trained, default=len(stage.layout.ranks))


@dataclass
class _MicrobatchShardState:
    """The state of one model chunk's forward and backward pass on one shard of a micro-batch.

    Attributes:
        samples: Positions of the shard's samples in the global batch.
        pending: Posted receives: of the input activations before forward, and of the output gradients after it.
    """

    chunk: int
    microbatch: int
    samples: range
    batch: Batch
    pending: list[PendingTensors] = field(default_factory=list)
    inputs: list[Tensor] = field(default_factory=list)
    output: list[Tensor] | BatchLoss = field(default_factory=list)

    def select_samples(self, tensors: Sequence[Tensor], samples: range) -> list[Tensor]:
        """Slice this shard's tensors along dim 0 to `samples`, given as positions in the global batch."""
        if samples == self.samples:
            return list(tensors)
        return [tensor.narrow(0, samples.start - self.samples.start, len(samples)) for tensor in tensors]


@dataclass(frozen=True)
class _Peer:
    """A replica of an adjacent chunk, and the samples that it has in common with a shard."""

    rank: int
    samples: range
    activation_tag: int

    @property
    def gradient_tag(self) -> int:
        return self.activation_tag + 1


class _Receive:
    """A receive that can be posted later. Calling it waits for its tensors."""

    _wait: PendingTensors

    def __init__(self, channel: TensorChannel, specs: Sequence[Tensor], rank: int, tag: int) -> None:
        self._post = partial(channel.post_receive, specs, rank, tag)

    def post(self) -> None:
        self._wait = self._post()

    def __call__(self) -> list[Tensor]:
        return self._wait()


class PipelineStepExecutor:
    """Runs one rank's forward and backward passes on a global batch, in the order in which they are called.

    Backward accumulates the gradient of the weighted loss into the parameters.

    Args:
        seed: Seed of the step's random numbers, the same on all ranks.
        step_index: Tells apart the messages of steps that are in flight at the same time.
        pass_order: The passes of all ranks, from `merge_stage_orders`. Only for a pipeline that `uses_nccl`.

    Attributes:
        microbatches: The samples of each micro-batch. There are fewer than requested if the batch is too small.
    """

    def __init__(
        self,
        pipeline: PipelineRankResources,
        batch: Batch,
        num_microbatches: int,
        seed: int,
        step_index: int = 0,
        pass_order: Sequence[Pass] = (),
    ):
        self._pipeline = pipeline
        self._stage = pipeline.stage
        self._pass_positions = {current: position for position, current in enumerate(pass_order)}
        # A heap by the position of the sender's pass and the message's first sample, which is the order of the sends.
        self._unposted_receives: list[tuple[int, int, _Receive]] = []
        self._seed = seed
        self._step_index = step_index
        self.batch_size = batch.num_samples
        self.microbatches = split_sample_ranges(batch.num_samples, min(num_microbatches, batch.num_samples))
        # Indexed by micro-batch and chunk. It covers all ranks, so that each can work out who its peers are.
        self._shards = []
        for samples in self.microbatches:
            self._shards.append(_assign_samples_to_replicas(samples, self._stage.layout, self._stage.can_rebatch))
        if self._stage.task.sync_batch_norm:
            self._check_sync_batch_norm_alignment()
        self._sends: list[dist.Work] = []
        # All receives of activations are posted now, except to NCCL, so that they can arrive while this rank computes.
        self._passes: dict[tuple[int, int], list[_MicrobatchShardState]] = {}
        for microbatch in range(len(self.microbatches)):
            for chunk in pipeline.chunks:
                self._passes[chunk, microbatch] = list(self._start_microbatch_shards(chunk, microbatch, batch))

    @property
    def num_local_samples(self) -> int:
        """The number of samples of the global batch that this rank processes."""
        distinct: set[range] = set()  # the chunks of one rank process the same samples
        for shards in self._passes.values():
            distinct.update(shard.samples for shard in shards)
        return sum(len(samples) for samples in distinct)

    def forward(self, chunk: int, microbatch: int) -> None:
        """Wait for a pipeline chunk's input activations, run it, and start sending its outputs."""
        self._post_receives_sent_before(Pass(True, chunk, microbatch))
        for shard in self._passes[chunk, microbatch]:
            self._receive_activations(shard)
            shard.output = self._stage.forward(chunk, shard.batch, shard.inputs, self._seed + shard.samples.start)
            if not isinstance(shard.output, BatchLoss):
                self._send_activations(shard, shard.output)

    def backward(
        self,
        chunk: int,
        microbatch: int,
        loss_scale: float = 1.0,
        around_last_shard: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> LossSums:
        """Wait for a pipeline chunk's output gradients, backpropagate them, and return this rank's loss.

        Args:
            around_last_shard: Encloses the last of the backward passes that this takes.
        """
        self._post_receives_sent_before(Pass(False, chunk, microbatch))
        total = LossSums()
        shards = self._passes[chunk, microbatch]
        for shard in shards:
            output = shard.output
            shard.output = []
            with around_last_shard() if shard is shards[-1] else nullcontext():
                if isinstance(output, BatchLoss):
                    sums = _backward_from_loss(output, loss_scale)
                else:
                    sums = self._backward_from_next_chunk(shard, output)
            self._send_gradients(shard, sums)
            total += sums
        return total

    def wait_for_sends(self) -> None:
        """Wait until all activations and gradients so far have been sent."""
        wait_all(self._sends)
        self._sends.clear()

    def _check_sync_batch_norm_alignment(self) -> None:
        """Raise `StrategyError` on all ranks if a stage's replicas would not reach their batch norm layers together."""
        for shards_by_chunk in self._shards:
            for shards, ranks in zip(shards_by_chunk, self._stage.layout.ranks, strict=True):
                if tuple(rank for rank, _ in shards) != ranks:
                    raise StrategyError(
                        "sync_batch_norm needs each replica of a stage to run one pass per micro-batch.\n"
                        "  give a larger batch, or the same number of workers to every stage"
                    )

    def _start_microbatch_shards(self, chunk: int, microbatch: int, batch: Batch) -> Iterator[_MicrobatchShardState]:
        """Yield this rank's shards of a micro-batch, with the receives for their input activations posted."""
        ctx = self._pipeline.ctx
        for rank, samples in self._shards[microbatch][chunk]:
            if rank != ctx.rank:
                continue
            shard_batch = batch.slice(samples.start, samples.stop).to(ctx.device)
            shard = _MicrobatchShardState(chunk, microbatch, samples, shard_batch)
            if chunk > 0:
                specs = self._stage.input_specs(chunk, shard_batch)
                for peer in self._peers(shard, chunk - 1):
                    peer_specs = shard.select_samples(specs, peer.samples)
                    shard.pending.append(self._receive(peer_specs, peer, Pass(True, chunk - 1, microbatch)))
            yield shard

    def _receive(self, specs: Sequence[Tensor], peer: _Peer, sender: Pass) -> PendingTensors:
        """Receive what `peer` sends in the pass `sender`. Under NCCL, the receive is posted when its turn has come."""
        if sender.is_forward:
            receive = _Receive(self._pipeline.activation_channel, specs, peer.rank, peer.activation_tag)
        else:
            receive = _Receive(self._pipeline.gradient_channel, specs, peer.rank, peer.gradient_tag)
        if self._pipeline.uses_nccl:
            heapq.heappush(self._unposted_receives, (self._pass_positions[sender], peer.samples.start, receive))
        else:
            receive.post()
        return receive

    def _post_receives_sent_before(self, current: Pass) -> None:
        while self._unposted_receives and self._unposted_receives[0][0] < self._pass_positions[current]:
            _, _, receive = heapq.heappop(self._unposted_receives)
            receive.post()

    def _peers(self, shard: _MicrobatchShardState, peer_chunk: int) -> Iterator[_Peer]:
        """Yield the replicas of an adjacent chunk that have samples in common with `shard`."""
        if peer_chunk < 0:
            return
        # Both sides derive the same tag from the step, the boundary between the chunks and the first common sample.
        boundary = self._step_index * len(self._stage.layout.ranks) + min(shard.chunk, peer_chunk)
        for rank, samples in self._shards[shard.microbatch][peer_chunk]:
            common = range(max(samples.start, shard.samples.start), min(samples.stop, shard.samples.stop))
            if common:
                tag = 2 * (boundary * self.batch_size + common.start) % _NUM_TAGS
                yield _Peer(rank, common, tag)

    def _inputs_requiring_grad(self, inputs: Sequence[Tensor], chunk: int, batch: Batch) -> list[Tensor]:
        """Return the input activations of a pipeline chunk whose gradients go back to the previous chunk."""
        if chunk <= self._pipeline.first_trained_chunk:
            return []
        specs = self._stage.input_specs(chunk, batch)
        return [tensor for tensor, spec in zip(inputs, specs, strict=True) if spec.requires_grad]

    def _receive_activations(self, shard: _MicrobatchShardState) -> None:
        messages = _wait_for_tensors(shard.pending)
        shard.inputs = [_cat_unless_single(parts).detach() for parts in zip(*messages, strict=True)]
        for tensor in self._inputs_requiring_grad(shard.inputs, shard.chunk, shard.batch):
            tensor.requires_grad_()

    def _send_activations(self, shard: _MicrobatchShardState, outputs: Sequence[Tensor]) -> None:
        """Start sending output activations to the next pipeline chunk, and receiving their gradients."""
        differentiable = self._inputs_requiring_grad(outputs, shard.chunk + 1, shard.batch)
        for peer in self._peers(shard, shard.chunk + 1):
            self._sends += self._pipeline.activation_channel.send(
                shard.select_samples(outputs, peer.samples), peer.rank, peer.activation_tag
            )
            specs = [LOSS_SUMS_SPEC, *shard.select_samples(differentiable, peer.samples)]
            shard.pending.append(self._receive(specs, peer, Pass(False, shard.chunk + 1, shard.microbatch)))

    def _backward_from_next_chunk(self, shard: _MicrobatchShardState, outputs: Sequence[Tensor]) -> LossSums:
        # Each peer sends its loss statistics, followed by its samples' part of every gradient.
        messages = _wait_for_tensors(shard.pending)
        roots = []
        gradients = []
        differentiable = self._inputs_requiring_grad(outputs, shard.chunk + 1, shard.batch)
        for index, output in enumerate(differentiable, start=1):
            if output.requires_grad:
                roots.append(output)
                gradients.append(_cat_unless_single([message[index] for message in messages]))
        total = LossSums()
        for message in messages:
            total += LossSums.from_tensor(message[0])
        torch.autograd.backward(roots, gradients)
        return total

    def _send_gradients(self, shard: _MicrobatchShardState, sums: LossSums) -> None:
        gradients = []
        for tensor in shard.inputs:
            if not tensor.requires_grad:
                continue
            if tensor.grad is None:  # the peer has posted a receive of a fixed size
                gradients.append(torch.zeros_like(tensor))
            else:
                gradients.append(tensor.grad)
            tensor.grad = None
        for peer in self._peers(shard, shard.chunk - 1):
            peer_sums = sums * (len(peer.samples) / len(shard.samples))  # so that they still add up over the peers
            message = [peer_sums.to_tensor(self._pipeline.ctx.device), *shard.select_samples(gradients, peer.samples)]
            self._sends += self._pipeline.gradient_channel.send(message, peer.rank, peer.gradient_tag)


@lru_cache(maxsize=256)
def _assign_samples_to_replicas(
    samples: range, layout: PipelineChunkPlacement, can_rebatch: bool
) -> list[list[tuple[int, range]]]:
    """Split a micro-batch's samples among the replicas of each chunk, into `(rank, samples)` pairs.

    If activations cannot be sliced and concatenated, all chunks get the same shards, and a rank may run several.
    """
    shares = [split_sample_ranges(len(samples), len(ranks)) for ranks in layout.ranks]
    common_bounds: set[int] = set()
    if not can_rebatch:
        for chunk_shares in shares:
            common_bounds.update(share.start for share in chunk_shares)
    shards: list[list[tuple[int, range]]] = [[] for _ in shares]
    for chunk, ranks in enumerate(layout.ranks):
        for rank, share in zip(ranks, shares[chunk], strict=True):
            bounds = sorted({share.start, share.stop} | common_bounds.intersection(share))
            shards[chunk] += [(rank, samples[start:stop]) for start, stop in pairwise(bounds)]
    return shards


def _backward_from_loss(loss: BatchLoss, loss_scale: float) -> LossSums:
    if loss.mean.requires_grad:
        weighted_backward(loss.mean, loss.weight * loss_scale)
    return LossSums.from_loss(loss)


def _wait_for_tensors(pending: list[PendingTensors]) -> list[list[Tensor]]:
    """Wait for all posted receives in `pending`, empty the list, and return the tensors of each message."""
    messages = [wait() for wait in pending]
    pending.clear()
    return messages


def _cat_unless_single(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _view_bytes_as(data: Tensor, spec: Tensor) -> Tensor:
    if data.storage_offset() % spec.element_size():  # `view` needs an offset that is aligned for the dtype
        data = data.clone()
    return data.view(spec.dtype).view(spec.shape)
