"""The `Reducer`, which replaces buckets with the members' weighted mean: encode, exchange, decode.

Codec time is traced in the "compress" and "decompress" spans.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, CodecState
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.exchange.base import Phases, Reduction
from geartrain.comm.exchange.model_update import ModelClient
from geartrain.comm.exchange.parts import ExchangeParts, SelectsParts
from geartrain.comm.exchange.pipeline import BucketPipeline, BucketSteps, PhaseInFlight
from geartrain.comm.exchange.server import SERVER_LOG_NAME
from geartrain.comm.exchange.transfers import Sum, Transfer
from geartrain.common.compute_accounting import cache_op_costs, untimed
from geartrain.common.devices import is_single_threaded
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import BucketLayout
from geartrain.core.membership import Members


def bucket_specs(layouts: Sequence[BucketLayout]) -> list[BucketSpec]:
    """Return the shapes, dtype and device of each bucket of parameters."""
    specs = []
    for layout in layouts:
        first = layout.parameters[0]
        shapes = tuple(tuple(parameter.shape) for parameter in layout.parameters)
        specs.append(BucketSpec(shapes, first.dtype, first.device))
    return specs


def create_reducer(options: SelectsParts, ctx: Context, specs: Sequence[BucketSpec], *, background: bool) -> Reducer:
    """Return the reducer that `options` describe. All workers call this at the same point.

    Args:
        background: Whether all phases of an exchange must progress between `start` and `wait`.
    """
    return Reducer(options.exchange_parts, ctx, specs, background=background)


@dataclass(eq=False)
class StartedBucket:
    """A bucket between `Reducer.start` and `Reducer.wait`.

    Attributes:
        history: The transfers of each phase so far. A side stream needs their tensors to stay allocated.
        works: What the last of those phases waits for, if it was launched without waiting.
        finish: Writes the result. None until all transfers have completed.
    """

    index: int
    reduction: Reduction
    members: Members
    phases: Phases
    history: list[list[Transfer]] = field(default_factory=list)
    works: list[dist.Work] = field(default_factory=list)
    finish: Callable[[], None] | None = None


@dataclass(eq=False)
class _StartedSum:
    """A plain all-reduce between `Reducer.start` and `Reducer.wait`. `works` is None until it is launched."""

    transfer: Sum
    members: Members
    works: list[dist.Work] | None = None


class Reducer:
    """Combines buckets across the members of a round, in place.

    A round is any number of calls of `start`, in the same order on all members, and then `wait`. A worker's weight is
    the same for all of a round. If the members have a `second_group`, the buckets pass through a `BucketPipeline`.

    Args:
        specs: The layout of each bucket.
        background: Whether all phases must progress between `start` and `wait`.
        overlap: Whether at least the first phase must.
        momentum: The factor of momentum correction, or None.
    """

    _is_sequential = False  # whether each bucket must be complete before the next one starts

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        specs: Sequence[BucketSpec],
        *,
        background: bool,
        overlap: bool = False,
        momentum: float | None = None,
    ) -> None:
        parts.check_num_workers(ctx.num_workers)
        self._parts = parts
        self._ctx = ctx
        self._specs = tuple(specs)
        self._members_can_change = ctx.members_can_change
        # An all-reduce among fixed members has nothing to encode, agree on or undo, so it bypasses `Reduction`.
        self._sum_algorithm = None if self._members_can_change else parts.all_reduce_algorithm
        self._sums: list[_StartedSum] = []
        # An elastic job seeds each bucket's shared generator by its number of rounds, so no raw state has to be sent.
        self._round_counts = None if ctx.elastic is None else [0] * len(specs)
        self._codec_states: list[CodecState] = []
        if self._sum_algorithm is None:
            self._create_codec_states()
        self._feedback = self._create_feedback(momentum)
        self._started: list[StartedBucket] = []
        self._undo: list[Callable[[], None]] = []
        self._is_round_open = False
        self._failure: str | None = None
        self._member_weights: Tensor | None = None  # of the open round, once a bucket has gathered them
        self._pipeline: BucketPipeline | None = None  # of the open round
        self._queued = deque[BucketSteps]()  # the buckets that the task has yet to add to it
        self._is_background = background
        self._model_client: ModelClient | None = None
        self._server_log = None
        if parts.exchange.uses_server and ctx.world_size > ctx.num_workers:
            self._server_log = ctx.control_plane.open_coordination_log(SERVER_LOG_NAME)

        # The backend runs a launched collective by itself. Anything else needs a thread: a task's, or that of `wait`.
        # If a member can be lost, a backend's transfers run one at a time, so that none is in flight after a failure.
        self._launches_in_start = not (parts.exchange.blocks or self._members_can_change or self._is_sequential)
        needs_task = background and parts.has_two_phases
        if not self._launches_in_start:
            needs_task = background or overlap
        if ctx.elastic is not None and any(is_single_threaded(spec.device) for spec in specs):
            needs_task = False
        uses_device = any(spec.device.type != "cpu" for spec in specs)
        self._task: BackgroundCollectives | None = None
        if needs_task and (self._members_can_change or self._server_log is not None):  # both go through the host
            self._task = BackgroundCollectives(
                ctx, ctx.workers, _unused, "exchange", blocks_host=True, uses_device=uses_device
            )
        elif needs_task and ctx.num_workers > 1:
            self._task = BackgroundCollectives(ctx, new_worker_group(ctx), _unused, "exchange")
        elif ctx.holds_shard and ctx.num_workers > 1 and (background or (overlap and not parts.is_lossless)):
            # A larger shard may be offloaded, and then needs a task. The ranks of all shards create groups together.
            new_worker_group(ctx)

    def use_server_model(self, weights: Sequence[Tensor]) -> ModelClient:
        """Let the server rank hold `weights`, one for each flat tensor. A round then returns them, not the mean."""
        self._model_client = ModelClient(
            weights, self._specs, may_repeat=self._members_can_change, is_offloaded=self._is_sequential
        )
        return self._model_client

    def _create_feedback(self, momentum: float | None) -> list[ErrorFeedback | None]:
        return [ErrorFeedback(spec, momentum) if self._parts.error_feedback else None for spec in self._specs]

    @property
    def _states(self) -> list[CodecState]:
        """The codec's state for each bucket. A plain all-reduce creates it only on demand."""
        if not self._codec_states:
            self._create_codec_states()
        return self._codec_states

    def _create_codec_states(self) -> None:
        self._codec_states = [self._new_codec_state(index) for index in range(len(self._specs))]

    def _new_codec_state(self, index: int) -> CodecState:
        # Buckets can be in different phases at once, so common generators would make the draws depend on timing.
        purpose = f"codec {index}" if index else "codec"
        state = CodecState(self._ctx.rng(purpose), self._ctx.shared_rng(purpose))
        self._parts.codec.init_state(self._specs[index], state)
        self._parts.exchange.init_state(self._specs[index], state)
        return state

    @torch.no_grad()
    def start(self, index: int, flat: Tensor, weight: float, members: Members, *, applied_weight: float = 1.0) -> None:
        """Start to replace `flat`, the values of bucket `index`, with the members' weighted mean or aggregate.

        It does not report a lost member. Only a pipeline without a task blocks here. A member that is alone sends
        nothing, and encodes nothing.

        Args:
            weight: This worker's weight. The members' weights must sum to 1, unless `ctx.members_can_change`. A
                member with weight 0 contributes nothing, and if all have, the result is zero.
            applied_weight: The factor by which `flat` has already been multiplied.
        """
        self._open_round()
        if not flat.numel():
            return
        if self._members_can_change:
            self._remember_state(index, [flat, *self.bucket_residuals(index)])
        self._count_round(index)
        if members.norms is not None and weight != 0:
            members.norms.add_contribution(flat)
        if self._is_alone(members):
            if weight == 0:
                flat.zero_()
            elif applied_weight != 1:
                flat.div_(applied_weight)
            return
        if self._sum_algorithm is not None:
            weight *= members.node_share
            if weight == 0:
                flat.fill_(-0.0)  # see `Reduction.clear`
            elif weight != applied_weight:
                flat.mul_(weight / applied_weight)
            self._start_sum(Sum(flat, self._sum_algorithm), members)
            return

        reduction = self.create_reduction(index, flat, weight, members, applied_weight)
        bucket = StartedBucket(index, reduction, members, reduction.run(self._parts.exchange))
        if members.second_group is not None:
            self._start_in_pipeline(self._pipelined_steps(bucket))
            return
        self._started.append(bucket)
        self._advance(bucket)
        if self._task is not None:
            self._task.start(function=partial(self._complete_in_task, bucket))
        elif self._launches_in_start:
            self._launch(bucket)

    def _is_alone(self, members: Members) -> bool:
        """Return whether there is nobody to send to. A single member still needs a server that holds the model."""
        needs_server = self._model_client is not None and self._model_client.is_member
        return members.group.size() == 1 and not needs_server

    def _open_round(self) -> None:
        if not self._is_round_open:
            self._undo.clear()
            self._member_weights = None
            self._is_round_open = True

    def _count_round(self, index: int) -> None:
        if self._round_counts is not None:
            self._round_counts[index] += 1
            self._states[index].shared_rng = self._ctx.shared_rng(f"codec {index} round {self._round_counts[index]}")

    def _start_sum(self, transfer: Sum, members: Members) -> None:
        started = _StartedSum(transfer, members)
        self._sums.append(started)
        if self._task is not None:
            self._task.start(function=partial(self._sum_in_task, started))
        elif self._launches_in_start:
            started.works = transfer.launch(self._ctx, members)

    @torch.no_grad()
    def _sum_in_task(self, started: _StartedSum, group: dist.ProcessGroup) -> None:
        started.works = started.transfer.launch(self._ctx, self._members_in_task(started.members, group))

    def _wait_for_sums(self) -> None:
        sums = self._sums
        self._sums = []
        for started in sums:
            if started.works is None:
                started.works = started.transfer.launch(self._ctx, started.members)
            wait_all(started.works)

    def _start_in_pipeline(self, steps: BucketSteps) -> None:
        if self._pipeline is None:
            self._pipeline = BucketPipeline()
        if self._task is None:
            self._pipeline.add(steps)
        else:
            self._queued.append(steps)
            self._task.start(function=partial(self._add_in_task, self._pipeline))

    @torch.no_grad()
    def _add_in_task(self, pipeline: BucketPipeline, group: dist.ProcessGroup) -> None:
        pipeline.add(self._queued.popleft())
        while self._is_background and not self._queued and not pipeline.is_empty:
            pipeline.resume_oldest()

    @torch.no_grad()
    def _drain_in_task(self, pipeline: BucketPipeline, group: dist.ProcessGroup) -> None:
        pipeline.drain()

    def _drain_pipeline(self) -> None:
        """Complete the buckets in the pipeline, or tell the task to do so."""
        pipeline = self._pipeline
        self._pipeline = None
        if pipeline is None:
            return
        if self._task is None:
            pipeline.drain()
        else:
            self._task.start(function=partial(self._drain_in_task, pipeline))

    def _pipelined_steps(self, bucket: StartedBucket, loaded_bytes: int = 0) -> BucketSteps:
        """Reduce `bucket`, unless the round fails. `loaded_bytes` of its state are on the device only meanwhile."""
        if self._failure is not None:
            return
        # The first phase gathers the weights, which only the round's first bucket has to do.
        bucket.reduction.member_weights = self._member_weights
        self._advance(bucket)
        with self._catch_lost_member():
            self._launch(bucket)
            wait_all(bucket.works)
        self._member_weights = bucket.reduction.member_weights

        second_group = bucket.members.second_group
        assert second_group is not None, "a pipeline needs it"
        while self._failure is None:
            self._advance(bucket)
            if bucket.finish is not None:
                self._finish(bucket)
                return
            with self._catch_lost_member():
                self._launch(bucket)
            if not self._parts.exchange.blocks:  # Sends and receives must have the same order on all members.
                yield PhaseInFlight(bucket.works, loaded_bytes + sum(item.nbytes for item in bucket.history[-1]))
            if self._failure is None:
                with self._catch_lost_member():
                    wait_all(bucket.works)
            bucket.members = replace(bucket.members, group=second_group)

    def create_reduction(
        self, index: int, flat: Tensor, weight: float, members: Members, applied_weight: float
    ) -> Reduction:
        """Return what `start` runs, for a caller that decides by itself when each phase begins."""
        client = self._model_client
        return Reduction(
            flat=flat,
            spec=self._specs[index],
            codec=self._parts.codec,
            state=self._states[index],
            feedback=self._feedback[index],
            aggregator=self._parts.aggregator,
            weight=weight * members.node_share,
            applied_weight=applied_weight,
            rank=members.group.rank(),
            num_members=members.group.size(),
            normalizes_weights=self._members_can_change,
            mixes_devices=members.mixes_devices,
            server_log=self._server_log,
            model_update=None if client is None else client.update(index),
            initial_weights=None if client is None else client.initial_weights(index),
        )

    @torch.no_grad()
    def wait(self) -> None:
        """Block until every started bucket holds its result, which is bitwise equal on all members.

        Raises:
            RuntimeError: If a member was lost. If `ctx.members_can_change`, the round has then been undone.
        """
        started = self._started
        self._started = []
        self._is_round_open = False
        self._drain_pipeline()
        if self._task is not None:
            self._task.wait()
        elif self._launches_in_start:
            self._launch_later_phases(started)
        else:
            for bucket in started:
                self._complete(bucket)
        self._wait_for_sums()

        self._raise_if_failed()
        for bucket in started:
            if bucket.finish is None:
                wait_all(bucket.works)
                self._advance(bucket)
            self._finish(bucket)

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            message = self._failure
            self._failure = None
            self.undo_round()
            raise RuntimeError(message)

    def _finish(self, bucket: StartedBucket) -> None:
        assert bucket.finish is not None, "an exchange has at most two phases"
        with self._computing(bucket, "decompress"):
            bucket.finish()
        if bucket.members.norms is not None:
            bucket.members.norms.add_result(bucket.reduction.flat)

    def _launch_later_phases(self, started: Sequence[StartedBucket]) -> None:
        """Launch every bucket's last transfer before waiting for any, so that they overlap with decoding."""
        if not self._parts.has_two_phases:
            return
        for bucket in started:
            wait_all(bucket.works)
            self._advance(bucket)
            if bucket.finish is None:
                self._launch(bucket)

    def _advance(self, bucket: StartedBucket) -> None:
        """Compute up to the next transfers of `bucket`."""
        with self._computing(bucket, "compress"):
            try:
                transfers = next(bucket.phases)
            except StopIteration as end:
                bucket.finish = end.value
                return
        bucket.history.append(transfers)

    def _launch(self, bucket: StartedBucket) -> None:
        bucket.works = []
        for transfer in bucket.history[-1]:
            bucket.works.extend(transfer.launch(self._ctx, bucket.members))

    @torch.no_grad()
    def _complete_in_task(self, bucket: StartedBucket, group: dist.ProcessGroup) -> None:
        bucket.members = self._members_in_task(bucket.members, group)
        self._complete(bucket)

    def _members_in_task(self, members: Members, group: dist.ProcessGroup) -> Members:
        # The task's group stands in for that of all workers. Nothing else uses any other group of members.
        if not self._members_can_change and members.group.size() == group.size():
            return replace(members, group=group)
        return members

    def _complete(self, bucket: StartedBucket) -> None:
        """Run the remaining phases of `bucket` one after the other, unless the round has failed."""
        while bucket.finish is None and self._failure is None:
            with self._catch_lost_member():
                for transfer in bucket.history[-1]:
                    wait_all(transfer.launch(self._ctx, bucket.members))
            if self._failure is None:
                self._advance(bucket)

    @contextmanager
    def _catch_lost_member(self) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:
            if not self._members_can_change:
                raise
            self._failure = str(error)  # The error itself would keep the failed connections open.

    @contextmanager
    def _computing(self, bucket: StartedBucket, span: str) -> Iterator[None]:
        with ExitStack() as stack:
            if not self._parts.is_lossless:
                stack.enter_context(self._ctx.trace.span(span))
            # With gathered weights, the operators depend on those of the other members.
            gathers_weights = self._members_can_change or self._parts.aggregator is not None
            if not gathers_weights and not self._parts.exchange.depends_on_values:
                reduction = bucket.reduction
                weighting = (reduction.weight == 0, reduction.weight == reduction.applied_weight)
                stack.enter_context(cache_op_costs(self, bucket.index, span, len(bucket.history), weighting))
            yield

    def _remember_state(self, index: int, others: Sequence[Tensor]) -> None:
        """Let `undo_round` restore the codec's state of a bucket, and the tensors in `others`."""
        state = self._states[index]
        tensors = [*others, *state.tensors.values()]
        copies = [tensor.clone() for tensor in tensors]
        with untimed():
            local_rng = state.local_rng.get_state()
            shared_rng = state.shared_rng.get_state()

        def restore() -> None:
            for tensor, copy in zip(tensors, copies, strict=True):
                tensor.copy_(copy)
            state.local_rng.set_state(local_rng)
            state.shared_rng.set_state(shared_rng)
            if self._round_counts is not None:
                self._round_counts[index] -= 1

        self._undo.append(restore)

    @torch.no_grad()
    def undo_round(self) -> None:
        """Restore the buckets and the codec's state to what they were before the last round.

        Call it after `wait` if the round has failed on another member. It does nothing unless `ctx.members_can_change`.
        """
        for restore in self._undo:
            restore()
        self._undo.clear()

    def commit_round(self) -> None:
        """Free the copies that `undo_round` would need. Otherwise the next round does."""
        self._undo.clear()

    def bucket_residuals(self, index: int) -> list[Tensor]:
        """Return the tensors that carry earlier values of one bucket into the next round."""
        feedback = self._feedback[index]
        return [] if feedback is None else list(feedback.tensors.values())

    def residuals(self) -> list[Tensor]:
        """Return the `bucket_residuals` of all buckets."""
        tensors: list[Tensor] = []
        for index in range(len(self._specs)):
            tensors.extend(self.bucket_residuals(index))
        return tensors

    def clear_residuals(self) -> None:
        for tensor in self.residuals():
            tensor.zero_()

    def clear_residuals_after_overflow(self, results: Sequence[Tensor]) -> None:
        """Clear the residuals unless all `results` are finite. Otherwise a gradient scaler would skip every step."""
        if self._parts.error_feedback:
            self.clear_after_overflow(self.residuals(), results)

    def clear_after_overflow(self, history: Sequence[Tensor], results: Sequence[Tensor]) -> None:
        """Clear the tensors in `history`, which live where the residuals do, unless all `results` are finite."""
        is_finite = torch.stack([flat.isfinite().all() for flat in results]).all()
        for tensor in history:
            tensor.masked_fill_(~is_finite, 0)  # unlike an `if`, it does not wait for the device

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the state that is equal on all members, which a worker that was away needs."""
        tensors = [state.tensors for state in self._states]
        if self._round_counts is not None:
            return {"rounds": list(self._round_counts), "tensors": tensors}
        return {"rng": [state.shared_rng.get_state() for state in self._states], "tensors": tensors}

    def load_shared_state_dict(self, shared: dict[str, Any]) -> None:
        # An elastic job may continue the checkpoint of a fixed cluster, and the other way around.
        if self._round_counts is not None:
            self._round_counts = list(shared.get("rounds", self._round_counts))
        elif "rng" in shared:
            for state, rng in zip(self._states, shared["rng"], strict=True):
                state.shared_rng.set_state(rng.cpu())
        for state, tensors in zip(self._states, shared["tensors"], strict=True):
            for name, tensor in state.tensors.items():
                tensor.copy_(tensors[name])

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two rounds, in the form of `BucketExchange.state_dict`."""
        return {
            "residuals": self.residuals(),
            "local": [*(state.local_rng.get_state() for state in self._states), *self._local_tensors()],
            "shared": self.shared_state_dict(),
        }

    def _local_tensors(self) -> list[Tensor]:
        return [tensor for state in self._states for tensor in state.local_tensors.values()]

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        for tensor, residual in zip(self.residuals(), saved["residuals"], strict=True):
            tensor.copy_(residual)
        if saved["local"] is not None:  # A newly joined worker keeps its fresh generators.
            count = len(self._states)
            for state, rng in zip(self._states, saved["local"][:count], strict=True):
                state.local_rng.set_state(rng.cpu())
            for tensor, values in zip(self._local_tensors(), saved["local"][count:], strict=True):
                tensor.copy_(values)
        self.load_shared_state_dict(saved["shared"])

    def close(self) -> None:
        """Stop the background task."""
        if self._task is not None:
            self._task.close()


def _unused(group: dist.ProcessGroup) -> None:
    raise AssertionError("every bucket names its own function")
