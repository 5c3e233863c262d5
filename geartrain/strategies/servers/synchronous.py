"""Synchronous parameter servers, which sum the gradients of all workers before each update.

    worker:         push each chunk's gradient to its rack's server;  receive the new values
    owned chunks:   sum this rack's gradients and the other racks' sums in order;  update;
                    send the new values to this rack's workers and the other racks' servers
    relayed chunks: sum this rack's gradients in order;  send the sum to the owner;  forward its new values

With one rack nothing is relayed. Servers send new values without a request.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.background import HostTransfers
from geartrain.comm.collectives.groups import new_world_group
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.gradients.sharded_optimizer import FlatShardOptimizer, sum_in_fixed_order
from geartrain.core.gradients.buckets import Bucket, GradientBuckets, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.optim.optimizer_step import reason_update_needs_all_gradients
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.core.strategy_api import Batches, Context, Service, StepResult, Task, Worker
from geartrain.core.worker import FROZEN_ACCESS
from geartrain.strategies.activation_checkpointing.worker import BlockCheckpointing
from geartrain.strategies.servers.partition import PartitionFn, ServerPartition
from geartrain.strategies.servers.push_codec import PushDecoder, PushEncoder, chunk_spec

_ChunkHandler = Callable[[int], list[dist.Work]]

_SHUTDOWN_TAG = 1


class SyncServerWorker(Worker):
    """Worker that pushes gradients to synchronous servers and pulls new values, chunk by chunk."""

    parameter_access = FROZEN_ACCESS

    def __init__(
        self,
        ctx: Context,
        task: Task,
        partition_fn: PartitionFn,
        activation_checkpoint: ActivationCheckpoint,
        num_microbatches: int,
        parts: ExchangeParts | None,
    ) -> None:
        self._ctx = ctx
        self.model = task.build_model(ctx.seed).to(ctx.device)
        self._checkpointing = None
        if activation_checkpoint != "none":
            self._checkpointing = BlockCheckpointing(task, self.model, activation_checkpoint, ctx.device)
        self._backward = TaskBackward(task, self.model, ctx.workers, num_microbatches=num_microbatches)
        partition = ServerPartition.from_model(self.model, partition_fn)
        self._partition = partition
        self._rack = partition.rack_of_worker(ctx.rank, ctx.num_workers)
        layout = partition.layout(self.model)
        self._flat = flatten_parameters(layout)
        self._new_params = self._flat
        if partition.overlap:  # New values arrive while backward still needs the old ones.
            self._new_params = torch.empty_like(self._flat)
        self._recv_views = [self._new_params[chunk] for chunk in layout.slices()]
        # With a loss scale, all gradients must be checked for overflow before any is sent.
        overlap = partition.overlap and self._backward.scaler is None
        self._buckets = GradientBuckets([layout], self._push_ready_chunks, overlap=overlap, in_order=False)
        self._encoders: dict[int, PushEncoder] = {}
        for chunk in self._buckets.buckets:
            if parts is not None and partition.sizes[chunk.index]:
                rng = ctx.rng(f"codec {chunk.index}")
                self._encoders[chunk.index] = PushEncoder(parts, chunk_spec(chunk.flat), rng)
        self._messages: dict[int, Tensor] = {}  # They must stay allocated until they have been sent.
        self._unsent_by_server: dict[int, deque[int]] = defaultdict(deque)
        self._ready_chunks: dict[int, Bucket] = {}
        self._works: list[dist.Work] = []
        self._transfers = HostTransfers(ctx.device) if ctx.has_own_gpu else None
        # Only the servers use the first group, but all ranks must create groups in the same order.
        _grad_norm_group(ctx, task, partition)
        self._shutdown_group = new_world_group(ctx)

    def _push_ready_chunks(self, chunk: Bucket) -> None:
        """Push the complete chunks that are next in the order in which the server of `chunk` handles them.

        Backward deviates from that order, as when a weight's gradient precedes its bias's. A chunk that queued behind
        a large tensor would hold up all of that tensor's replies.
        """
        if not self._partition.sizes[chunk.index]:
            return
        self._messages[chunk.index] = chunk.flat
        if chunk.index in self._encoders:
            with self._ctx.trace.span("compress"):
                self._messages[chunk.index] = self._encoders[chunk.index].encode(chunk.flat)
        self._ready_chunks[chunk.index] = chunk
        unsent = self._unsent_by_server[self._partition.rack_server(chunk.index, self._rack)]
        while unsent and unsent[0] in self._ready_chunks:
            next_chunk = self._ready_chunks.pop(unsent.popleft())
            if self._transfers is None:
                self._push_and_pull_chunk(next_chunk)
            else:
                self._transfers.add(partial(self._push_and_pull_chunk, next_chunk))
                self._transfers.run_ready()

    def _push_and_pull_chunk(self, chunk: Bucket) -> None:
        """Start sending a gradient chunk to its parameter server and receiving the updated parameters."""
        server = self._ctx.num_workers + self._partition.rack_server(chunk.index, self._rack)
        group = self._ctx.everyone
        self._works += post_send(self._messages[chunk.index], server, group, _gradient_message_tag(chunk.index))
        self._works += post_recv(self._recv_views[chunk.index], server, group, _parameter_message_tag(chunk.index))

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        for chunk in self._partition.chunk_push_order:
            if self._partition.sizes[chunk]:
                self._unsent_by_server[self._partition.rack_server(chunk, self._rack)].append(chunk)
        checkpointing = self._checkpointing.applied() if self._checkpointing else nullcontext()
        with checkpointing:
            loss = self._backward.backward_into_buckets(self._buckets, batch)
        if self._transfers is not None:
            self._transfers.wait()
        wait_all(self._works)
        self._works.clear()
        if self._new_params is not self._flat:
            self._flat.copy_(self._new_params)
        mean_loss = None if self._ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items)

    def _residuals(self) -> list[Tensor]:
        return [encoder.feedback.residual for encoder in self._encoders.values() if encoder.feedback is not None]

    def state_dict(self) -> dict[str, Any]:
        return {
            "model": self.model.state_dict(),
            "backward": self._backward.state_dict(),
            "residuals": self._residuals(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._backward.load_state_dict(state["backward"])
        for residual, saved in zip(self._residuals(), state["residuals"], strict=True):
            residual.copy_(saved)

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()
        message = torch.zeros(1, device=self._ctx.device)
        works = []
        for server in range(self._partition.num_servers):
            works += post_send(message, self._ctx.num_workers + server, self._shutdown_group, _SHUTDOWN_TAG)
        wait_all(works)


class SyncServerService(Service):
    """Synchronous parameter server that sums gradients and runs the optimizer for its chunks of the model.

    With several racks, it also relays gradients and parameters between its rack's workers and the servers of other
    racks.

    One background task receives each ordered message stream, and another handles chunks as they arrive.
    """

    def __init__(self, ctx: Context, task: Task, partition_fn: PartitionFn, parts: ExchangeParts | None) -> None:
        self._ctx = ctx
        self._step = 0
        server = ctx.rank - ctx.num_workers
        model = task.build_model(ctx.seed).to(ctx.device)
        partition = ServerPartition.from_model(model, partition_fn)
        self._partition = partition
        self._rack = partition.rack_of(server)
        self._workers = partition.workers(self._rack, ctx.num_workers)
        self._other_racks = [rack for rack in range(partition.num_racks) if rack != self._rack]
        self._owned = partition.owned_chunks(server)
        self._relayed = partition.chunks_relayed_between_racks(server)

        layout = partition.layout(model)
        flat = flatten_parameters(layout)
        slices = layout.slices()
        # Clones, because views would keep the whole model alive on every server.
        self._values = {chunk: flat[slices[chunk]].clone() for chunk in (*self._owned, *self._relayed)}
        self._worker_gradients: dict[int, list[Tensor]] = {}
        self._decoders: dict[int, PushDecoder] = {}
        for chunk, values in self._values.items():
            if parts is not None:
                self._decoders[chunk] = PushDecoder(parts, chunk_spec(values), len(self._workers))
            self._worker_gradients[chunk] = [torch.empty_like(values) for _ in self._workers]
        # The rack's sum is accumulated in its first worker's buffer.
        self._rack_gradients = {chunk: self._per_rack_gradient_buffers(chunk) for chunk in self._owned}
        shards = {chunk: (self._values[chunk], self._worker_gradients[chunk][0]) for chunk in self._owned}
        norm_group = _grad_norm_group(ctx, task, partition)
        self._optimizer = FlatShardOptimizer(
            task, model, layout, shards, partition.optimizer_split_granularity, norm_group
        )
        self._needs_all_gradients = reason_update_needs_all_gradients(task, self._optimizer.optimizer) is not None
        self._num_summed = 0  # Chunks summed in this step, whether owned or relayed.
        self._events = ctx.queue()
        self._shutdown_group = new_world_group(ctx)

    def _per_rack_gradient_buffers(self, chunk: int) -> list[Tensor]:
        """Return one buffer per rack for that rack's gradient sum."""
        local_sum = self._worker_gradients[chunk][0]
        buffers = []
        for rack in range(self._partition.num_racks):
            if rack == self._rack:
                buffers.append(local_sum)
            else:
                buffers.append(torch.empty_like(local_sum))
        return buffers

    def run(self) -> None:
        """Serve in daemon background tasks until every worker has sent its shutdown message."""
        ctx = self._ctx
        if self._owned:
            self._spawn_listener("gradients", self._owned, self._receive_gradients, self._update)
        if self._relayed:
            self._spawn_listener("pushes", self._relayed, self._receive_pushes, self._relay_rack_gradient_sum)
            self._spawn_listener("values", self._relayed, self._receive_parameters, self._send_to_workers)
        if self._values:
            # A relayed chunk passes through twice: as gradients, and then as new values.
            events_per_step = len(self._owned) + 2 * len(self._relayed)
            ctx.spawn(partial(self._serve, events_per_step), "serve", daemon=True)

        messages = [torch.zeros(1, device=ctx.device) for _ in range(ctx.num_workers)]
        works = []
        for worker, message in enumerate(messages):
            works += post_recv(message, worker, self._shutdown_group, _SHUTDOWN_TAG)
        wait_all(works)

    def _spawn_listener(self, name: str, chunks: Sequence[int], receive: _ChunkHandler, handler: _ChunkHandler) -> None:
        """Start a task that receives `chunks` in every step, and queues `handler` for each one that has arrived."""

        def listen() -> None:
            while True:
                # Post all receives before waiting, so that no sender is held up by an earlier chunk.
                receives = [receive(chunk) for chunk in chunks]
                for chunk, works in zip(chunks, receives, strict=True):
                    wait_all(works)
                    self._events.put((handler, chunk))

        self._ctx.spawn(listen, name, daemon=True)

    def _serve(self, events_per_step: int) -> None:
        """Handle the chunks as they arrive, forever. Every `events_per_step` of them are logged as one step."""
        while True:
            handler, chunk = self._events.get()
            # Advance before replying, so that a checkpoint sees it.
            step = self._step
            self._step += 1
            self._ctx.mark_step(step, "begin")
            sent = handler(chunk)
            for _ in range(events_per_step - 1):
                handler, chunk = self._events.get()
                sent += handler(chunk)
            wait_all(sent)
            self._ctx.mark_step(step, "end")

    def _update(self, chunk: int) -> list[dist.Work]:
        """Sum a parameter chunk's gradients over workers and racks, step the optimizer, and start sending the result.

        An update that needs all gradients, as with clipping, is postponed until the step's last chunk.
        """
        self._sum_pushes(chunk)
        sum_in_fixed_order(self._rack_gradients[chunk], into=self._rack)
        if chunk in self._decoders:
            self._decoders[chunk].finalize(self._worker_gradients[chunk][0])
        if self._needs_all_gradients:
            return self._finish_step_if_last_chunk()
        self._optimizer.step_shard(chunk)
        # Advance the schedule before the last reply, so that a checkpoint sees it.
        works = self._finish_step_if_last_chunk()
        return works + self._send_parameters(chunk)

    def _sum_pushes(self, chunk: int) -> None:
        """Sum the gradients of this rack's workers into the buffer of the first."""
        if chunk in self._decoders:
            self._decoders[chunk].decode(self._worker_gradients[chunk])
        sum_in_fixed_order(self._worker_gradients[chunk], into=0)

    def _finish_step_if_last_chunk(self) -> list[dist.Work]:
        """Count one summed gradient chunk. After the last, run any postponed update and advance the LR schedule.

        Chunks relayed to other servers count too, because those servers need them before they can all-reduce the
        gradient norm.
        """
        self._num_summed += 1
        if self._num_summed < len(self._values):
            return []
        self._num_summed = 0

        has_postponed_update = self._needs_all_gradients and len(self._owned) > 0
        if has_postponed_update:
            self._optimizer.clip_and_step()
        self._optimizer.advance_lr_schedule()
        works = []
        if has_postponed_update:
            for chunk in self._owned:
                works += self._send_parameters(chunk)
        return works

    def _send_parameters(self, chunk: int) -> list[dist.Work]:
        remote_servers = [self._rack_server_rank(chunk, rack) for rack in self._other_racks]
        works = self._send(self._values[chunk], remote_servers, _parameter_message_tag(chunk))
        return works + self._send_to_workers(chunk)

    def _relay_rack_gradient_sum(self, chunk: int) -> list[dist.Work]:
        gradients = self._worker_gradients[chunk]
        self._sum_pushes(chunk)
        works = self._send(gradients[0], [self._chunk_owner_rank(chunk)], _gradient_message_tag(chunk))
        return works + self._finish_step_if_last_chunk()

    def _send_to_workers(self, chunk: int) -> list[dist.Work]:
        return self._send(self._values[chunk], self._workers, _parameter_message_tag(chunk))

    def _send(self, tensor: Tensor, ranks: Iterable[int], tag: int) -> list[dist.Work]:
        works = []
        for rank in ranks:
            works += post_send(tensor, rank, self._ctx.everyone, tag)
        return works

    def _receive(self, into: Sequence[Tensor], ranks: Iterable[int], tag: int) -> list[dist.Work]:
        works = []
        for tensor, rank in zip(into, ranks, strict=True):
            works += post_recv(tensor, rank, self._ctx.everyone, tag)
        return works

    def _receive_pushes(self, chunk: int) -> list[dist.Work]:
        buffers = self._decoders[chunk].messages if chunk in self._decoders else self._worker_gradients[chunk]
        return self._receive(buffers, self._workers, _gradient_message_tag(chunk))

    def _receive_gradients(self, chunk: int) -> list[dist.Work]:
        """Start receiving a chunk's gradients from this rack's workers, and its gradient sums from the other racks."""
        sums = [self._rack_gradients[chunk][rack] for rack in self._other_racks]
        remote_servers = [self._rack_server_rank(chunk, rack) for rack in self._other_racks]
        return self._receive_pushes(chunk) + self._receive(sums, remote_servers, _gradient_message_tag(chunk))

    def _receive_parameters(self, chunk: int) -> list[dist.Work]:
        return self._receive([self._values[chunk]], [self._chunk_owner_rank(chunk)], _parameter_message_tag(chunk))

    def _rack_server_rank(self, chunk: int, rack: int) -> int:
        """Return the rank of the server that handles `chunk` for `rack`."""
        return self._ctx.num_workers + self._partition.rack_server(chunk, rack)

    def _chunk_owner_rank(self, chunk: int) -> int:
        return self._ctx.num_workers + self._partition.chunk_owner(chunk)

    def state_dict(self) -> dict[str, Any]:
        shard = torch.empty(0)
        if self._owned:
            shard = torch.cat([self._values[chunk] for chunk in sorted(self._owned)])
        return {"shard": shard, "optimizer": self._optimizer.state_dict(), "step": self._step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        owned = sorted(self._owned)
        sizes = [self._partition.sizes[chunk] for chunk in owned]
        for chunk, values in zip(owned, state["shard"].split(sizes), strict=True):
            self._values[chunk].copy_(values)
        self._optimizer.load_state_dict(state["optimizer"])


def _gradient_message_tag(chunk: int) -> int:
    """Return the message tag for a chunk's gradients."""
    return _SHUTDOWN_TAG + 1 + 2 * chunk


def _parameter_message_tag(chunk: int) -> int:
    """Return the tag of the message in which a server sends the updated parameters of `chunk`."""
    return _SHUTDOWN_TAG + 2 + 2 * chunk


def _grad_norm_group(ctx: Context, task: Task, partition: ServerPartition) -> dist.ProcessGroup | None:
    """Create the process group in which the servers all-reduce the gradient norm for clipping. Call on all ranks.

    Returns None if the task does not clip, or if one server holds all parameters.
    """
    owners = set()
    for chunk, size in enumerate(partition.sizes):
        if size > 0:
            owners.add(ctx.num_workers + partition.chunk_owner(chunk))
    if task.max_grad_norm is None or len(owners) <= 1:
        return None
    return ctx.group(sorted(owners))
