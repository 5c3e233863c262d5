"""Runs a strategy's rounds among members that may change, so that the strategy needs no recovery code.

The strategy describes what this worker sends, and gets back only a result that all members have. If a member is lost,
the exchange is undone and repeated without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange.parts import SelectsParts
from geartrain.comm.exchange.reducer import create_reducer
from geartrain.common.torch_compat import scale_tensors_in_place
from geartrain.core.context import Context
from geartrain.core.membership import Members, Membership


class FlatChannel:
    """A reducer, and the flat tensors of each fragment that it combines."""

    def __init__(
        self, options: SelectsParts, ctx: Context, tensors: dict[int, FlatTensors], *, background: bool = False
    ) -> None:
        self.tensors = tensors
        self._ctx = ctx
        self._first_bucket: dict[int, int] = {}
        specs: list[BucketSpec] = []
        bucket_numel = None
        for phase, buffers in tensors.items():
            self._first_bucket[phase] = len(specs)
            for flat, shapes, device in zip(buffers.flats, buffers.shapes, buffers.parameter_devices, strict=True):
                specs.append(BucketSpec(shapes, flat.dtype, device))
            bucket_numel = buffers.bucket_numel  # the same for all fragments
        if bucket_numel is None:
            self.reducer = create_reducer(options, ctx, specs, background=background)
        else:
            from geartrain.comm.exchange.offloaded_reducer import OffloadedReducer

            parts = options.exchange_parts
            self.reducer = OffloadedReducer(
                parts, ctx, specs, bucket_numel=bucket_numel, values_on_host=True, background=background
            )

    def start(self, phase: int, weight: float, members: Members) -> None:
        for index, flat in enumerate(self.tensors[phase].flats, start=self._first_bucket[phase]):
            self.reducer.start(index, flat, weight, members)

    def wait(self) -> None:
        """Block until the tensors hold the result. Raises `RuntimeError` if a member was lost."""
        self.reducer.wait()


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """What one worker sends in a round. All members give the same optional parts.

    Attributes:
        channel, phase: Select the tensors that the round replaces with the members' weighted mean.
        pack: Fills those tensors.
        weight: This worker's weight.
        scale: Returns a positive factor for the tensors, given the members and the weight. It may communicate.
        flag: A tensor with one element, which is 0 or 1.
        message: A tensor to sum over the members as it is.
        is_faulty: Whether a step behind these values was not finite, so that an elastic job must reject them.
    """

    channel: FlatChannel
    phase: int
    pack: Callable[[], None]
    weight: float
    scale: Callable[[Members, float], float] | None = None
    flag: Tensor | None = None
    message: Tensor | None = None
    is_faulty: bool = False


@dataclass
class RoundResult:
    """What a round has produced, besides the mean.

    Attributes:
        is_flagged: Whether any member's flag was set.
        messages: This worker's part of the sum of the messages, and that sum.
        is_void: See `Members`.
        is_rejected: Whether an elastic job has found this worker's contribution faulty, and has left it out.
    """

    is_flagged: bool = False
    messages: tuple[Tensor, Tensor] | None = None
    is_void: bool = False
    is_rejected: bool = False


@dataclass
class _RoundAttempt:
    """The exchange of a contribution with one set of members. Its tensors have been multiplied by `scale`."""

    contribution: Contribution
    scale: float = 1.0
    works: list[dist.Work] = field(default_factory=list)
    result: RoundResult = field(default_factory=RoundResult)
    has_failed: bool = False


class RoundRunner:
    """Runs one round at a time, until it has succeeded on all remaining members.

    Args:
        contribute: Returns this worker's part of the round that is starting, from the current shared state.
        equal_weights: Whether the nodes of an elastic job count by their workers, and not by their samples.
    """

    def __init__(
        self, ctx: Context, membership: Membership, contribute: Callable[[], Contribution], *, equal_weights: bool
    ) -> None:
        self._ctx = ctx
        self._membership = membership
        self._contribute = contribute
        self._equal_weights = equal_weights
        self.is_open = False

    def start(self) -> None:
        """Agree on the members of a new round, and start its exchange."""
        self.is_open = True
        self._start_attempt(self._membership.start_round(), None)

    def wait(self) -> RoundResult:
        """Block until the round is committed. The contribution's tensors then hold the result."""
        self._membership.complete_round(self._wait_for_attempt, self._undo_attempt, self._repeat_attempt)
        self.is_open = False
        self._attempt.contribution.channel.reducer.commit_round()
        result = self._attempt.result
        del self._attempt  # or it would keep its channel's buffers
        return result

    def _undo_attempt(self) -> None:
        self._attempt.contribution.channel.reducer.undo_round()

    def _repeat_attempt(self, members: Members) -> None:
        # Elastic nodes may learn of a delayed round's failure in different steps, so they send the same values again.
        # A roster may replace the shared state between two attempts, so there the values are packed anew.
        self._start_attempt(members, self._attempt if self._ctx.roster is None else None)

    def _start_attempt(self, members: Members, earlier: _RoundAttempt | None) -> None:
        if self._equal_weights and members.node_share > 0:
            members = replace(members, node_share=self._ctx.num_workers / members.group.size())
        contribution = self._contribute() if earlier is None else earlier.contribution
        attempt = _RoundAttempt(contribution)
        self._attempt = attempt
        weight = 0.0 if members.rejoined else contribution.weight
        attempt.result.is_void = members.is_void
        attempt.result.is_rejected = members.rejoined and members.norms is not None
        if members.norms is not None and contribution.is_faulty and not members.rejoined:
            members.norms.reject_contribution()

        with self._catch_lost_member():
            if contribution.scale is not None:
                attempt.scale = contribution.scale(members, weight)
            self._start_all_reduces(members)
        factor = attempt.scale
        if earlier is None:
            contribution.pack()
        else:
            factor /= earlier.scale
        if factor != 1:
            scale_tensors_in_place(contribution.channel.tensors[contribution.phase].flats, factor)
        contribution.channel.start(contribution.phase, weight, members)

    def _start_all_reduces(self, members: Members) -> None:
        attempt = self._attempt
        flag = attempt.contribution.flag
        if flag is not None:
            attempt.works.append(dist.all_reduce(flag, dist.ReduceOp.MAX, group=members.group, async_op=True))
        message = attempt.contribution.message
        if message is not None:
            own = torch.zeros_like(message) if members.rejoined else message.detach().clone()
            total = own.clone()
            if members.norms is not None and own.is_floating_point():
                members.norms.add_contribution(own)
            attempt.result.messages = (own, total)
            attempt.works.append(dist.all_reduce(total, group=members.group, async_op=True))

    def _wait_for_attempt(self) -> bool:
        """Return whether the exchange has succeeded on this worker."""
        attempt = self._attempt
        with self._catch_lost_member():
            for work in attempt.works:
                work.wait()
            attempt.result.is_flagged = bool(attempt.contribution.flag)
        with self._catch_lost_member():  # also after a failure, so that no transfer is in flight when it is undone
            attempt.contribution.channel.wait()
        return not attempt.has_failed

    @contextmanager
    def _catch_lost_member(self) -> Iterator[None]:
        try:
            yield
        except RuntimeError:
            if not self._ctx.members_can_change or self._ctx.roster is not None:  # a roster's exchanges never fail
                raise
            self._attempt.has_failed = True
