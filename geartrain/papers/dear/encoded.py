"""DeAR with a codec or an aggregator. Its two halves are then the two phases of the exchange "all_to_all".

backward     encode the group;  all-to-all
forward      combine this worker's part and encode it;  all-gather;  decode, and update the group
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.exchange.all_to_all import AllToAll
from geartrain.comm.exchange.base import Phases
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import Reducer
from geartrain.comm.exchange.transfers import Transfer
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.hooks import TaskLoop
from geartrain.core.membership import Members
from geartrain.core.strategy_api import Context, TrainingLoop
from geartrain.papers.shared.deferred_updates import DeferredUpdateHooks, DeferredUpdateReducer


def in_two_halves(parts: ExchangeParts, strategy: object) -> ExchangeParts:
    """Return `parts` with the exchange that DeAR can split, or raise `IncompatibleComponents`."""
    objection = AllToAll().objection(parts.codec, parts.aggregator, parts.error_feedback)
    if objection is not None:
        raise IncompatibleComponents(
            f"dear {objection}.\n  got: {strategy}\n"
            "  use: codec=fp16, bf16, int8, int4 or qsgd, with either error feedback or the median; or ddp"
        )
    return replace(parts, exchange=AllToAll())


class EncodedDeARReducer(DeferredUpdateReducer):
    """Runs the first phase of each group's exchange during backward, and the second during the next forward.

    Attributes:
        codec: Holds the codec's state and the residuals.
    """

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        loop: TrainingLoop,
        *,
        bucket_size: int | None,
        modules_per_bucket: int | None,
    ) -> None:
        super().__init__(ctx, loop)
        self._parts = parts
        self._loop = loop
        self._flats = self._allocate_buckets(bucket_size, modules_per_bucket)
        specs = []
        for flat, gradients in zip(self._flats, self._gradients, strict=True):
            shapes = tuple(tuple(parameter.shape) for parameter, _ in gradients)
            specs.append(BucketSpec(shapes, flat.dtype, flat.device))
        self.codec = Reducer(parts, ctx, specs, background=False)
        self._members = Members(group=new_worker_group(ctx), nodes=ctx.nodes[: ctx.num_workers])
        self._queue = BackgroundCollectives(ctx, self._members.group, lambda *arguments: None, "dear")
        self._phases: dict[int, Phases] = {}
        self._transfers: dict[int, list[Transfer]] = {}  # A side stream needs their tensors to stay allocated.

    @torch.no_grad()
    def _start_reduction(self, index: int) -> None:
        if not self._flats[index].numel():
            return
        weight = 1.0
        applied_weight = 1.0
        if self._parts.aggregator is not None:  # It needs the gradients without their weight.
            applied_weight = self.weight
            weight = self.weight
            if isinstance(self._loop, TaskLoop):
                applied_weight, items_per_sample = self._loop.loss_weight()
                weight = applied_weight * items_per_sample
        reduction = self.codec.create_reduction(index, self._flats[index], weight, self._members, applied_weight)
        self._phases[index] = reduction.run(self._parts.exchange)
        with self._ctx.trace.span("compress"):
            transfers = next(self._phases[index])
        self._transfers[index] = transfers
        self._queue.start(function=lambda group: self._run_transfers(transfers))
        if not isinstance(self._loop, TaskLoop):  # A user's loop needs its gradients after backward.
            self._start_all_gather(index)

    def _run_transfers(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            wait_all(transfer.launch(self._ctx, self._members))

    def _start_all_gather(self, index: int) -> None:
        @torch.no_grad()
        def combine_and_gather(group: dist.ProcessGroup) -> None:
            transfers = next(self._phases[index])
            self._transfers[index] = self._transfers[index] + transfers
            self._run_transfers(transfers)

        if index in self._phases:
            self._queue.start(function=combine_and_gather)

    def wait_after_backward(self) -> None:
        self._queue.wait()

    def end_step(self, update_all: Callable[[], Any] | None = None) -> None:
        if isinstance(self._loop, TaskLoop):
            self._start_all_gather(0)
        super().end_step(update_all)

    @torch.no_grad()
    def _wait_for_reduction(self, index: int) -> None:
        self._queue.wait()
        if isinstance(self._loop, TaskLoop):
            self._start_all_gather(index + 1)
        if index not in self._phases:
            return
        try:
            next(self._phases.pop(index))
        except StopIteration as end:
            with self._ctx.trace.span("decompress"):
                end.value()
        del self._transfers[index]

    def close(self) -> None:
        super().close()
        self._queue.close()


class EncodedDeARHooks(DeferredUpdateHooks):
    """Step hooks for DeAR that also keep the state of its codec."""

    _reducer: EncodedDeARReducer

    def __init__(self, ctx: Context, loop: TrainingLoop, reducer: EncodedDeARReducer, parts: ExchangeParts) -> None:
        super().__init__(ctx, loop, reducer)
        self.needs_own_weight = parts.aggregator is not None
        self.consumes_gradients = parts.error_feedback

    def after_backward(self) -> None:
        super().after_backward()
        if not self.owns_step:  # A task removes overflows before the exchange.
            self._reducer.codec.clear_residuals_after_overflow(self._reducer.buckets.flat_buffers)

    def on_loss_scale_changed(self, factor: float) -> None:
        for residual in self._reducer.codec.residuals():
            residual.mul_(factor)

    def state_dict(self) -> dict[str, Any]:
        self._reducer.apply_pending_updates()
        return self._reducer.codec.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state:  # A run with a single worker saves none.
            self._reducer.codec.load_state_dict(state)
