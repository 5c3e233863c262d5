"""The `Exchange` interface: the route on which the workers' encoded buckets are combined.

An exchange is written as a generator. It computes, yields the transfers that it must wait for, and continues when they
have completed. So the same code runs inside backward, in a background task, and on meta tensors for its cost.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState, Payload, nan_if_nonfinite
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.model_update import ModelUpdate
from geartrain.comm.exchange.transfers import Gather, Max, Sum, Transfer
from geartrain.core.control_plane import CoordinationLog

Phases = Generator[list[Transfer], None, Callable[[], None]]
"""Yields the transfers of each phase. Returns the function that then writes the result, without communication."""


class Exchange(ABC):
    """Base class for communication patterns that leave a bitwise identical result on all workers.

    Attributes:
        is_lossless: Whether the exchange adds no error to that of a lossless codec.
        has_two_phases: Whether a second transfer must wait for the first.
        uses_server: Whether one rank combines all payloads. It also sums the weights, so nobody gathers them.
        marks_unused: Whether it keeps the mark of an unused parameter with any codec; see `is_gradient_unused`.
        depends_on_values: Whether its operators and sizes do.
    """

    is_lossless: ClassVar[bool] = True
    has_two_phases: ClassVar[bool] = False
    uses_server: ClassVar[bool] = False
    marks_unused: ClassVar[bool] = False
    depends_on_values: ClassVar[bool] = False

    @property
    def blocks(self) -> bool:
        """Whether its transfers are built from sends and receives, and so progress only while a thread runs them."""
        return False

    @abstractmethod
    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        """Return why this exchange does not work with these parts, as in "can only sum", or None if it does."""

    def init_state(self, spec: BucketSpec, state: CodecState) -> None:
        """Add what the exchange itself keeps for a new bucket."""
        return

    @abstractmethod
    def run(self, reduction: Reduction) -> Phases:
        """Replace `reduction.flat` with the combination of all members' values."""


@dataclass(eq=False, kw_only=True)
class Reduction:
    """One bucket in one round, with the steps that all exchanges share.

    Attributes:
        flat: This worker's values, and in the end the result.
        aggregator: None for the weighted mean, which is the sum of the weighted values.
        weight: This worker's weight.
        applied_weight: The factor by which `flat` has already been multiplied.
        rank, num_members: This worker's position among the members of the round, and their number.
        normalizes_weights: Whether the weights need not sum to 1, so that the result is divided by their sum.
        mixes_devices: See `Members`.
        server_log: Where uploads are announced, if the run has a rank that serves the exchange.
        model_update: If given, the server applies the mean to its model, and the result is the new weights.
        initial_weights: See `ModelClient.initial_weights`.
        member_weights: The weights of all members, once they have been gathered.
    """

    flat: Tensor
    spec: BucketSpec
    codec: Codec
    state: CodecState
    feedback: ErrorFeedback | None
    aggregator: Aggregator | None
    weight: float
    applied_weight: float
    rank: int
    num_members: int
    normalizes_weights: bool = False
    mixes_devices: bool = False
    server_log: CoordinationLog | None = None
    model_update: ModelUpdate | None = None
    initial_weights: Tensor | None = None
    member_weights: Tensor | None = None
    _contributors: Sequence[int] | None = field(default=None, init=False)

    def run(self, exchange: Exchange) -> Phases:
        """Run all phases."""
        total_weight = 1.0
        if self.normalizes_weights and not exchange.uses_server:
            yield self.gather_weights()
            total_weight = sum(self._read_weights())
            if total_weight == 0:
                return self.clear
        self._apply_weight(total_weight)
        write_result = yield from exchange.run(self)

        def finish() -> None:
            write_result()
            if self.model_update is None:
                self.codec.finalize(self.flat)

        return finish

    def clear(self) -> None:
        """Set the values to zero."""
        self.flat.fill_(-0.0)  # which adds nothing, not even to the -0.0 that marks an unused parameter

    def _apply_weight(self, total_weight: float) -> None:
        if self._is_left_out:
            self.clear()  # Multiplying would keep NaN.
            return
        # Weighting before the exchange turns its sum into the mean. An aggregator needs the values themselves.
        if self.aggregator is None:
            factor = self.weight / total_weight / self.applied_weight
        else:
            factor = 1 / self.applied_weight
        if factor != 1:
            self.flat.mul_(factor)

    @property
    def _is_left_out(self) -> bool:
        return self.weight == 0

    def weight_tensor(self) -> Tensor:
        """Return this worker's weight, with shape `(1,)`."""
        device = torch.device("cpu") if self.mixes_devices else self.spec.device
        dtype = torch.float32 if device.type == "mps" else torch.float64  # which has no float64
        return torch.full((1,), self.weight, dtype=dtype, device=device)

    def gather_weights(self) -> list[Transfer]:
        """Return the transfer that tells every member the others' weights, unless they know them already."""
        if self.member_weights is not None:
            return []
        local = self.weight_tensor()
        self.member_weights = local.new_empty(self.num_members)
        return [Gather(self.member_weights, local)]

    def _read_weights(self) -> list[float]:
        assert self.member_weights is not None, "the weights have been gathered"
        if self.member_weights.is_meta:
            return [1 / self.num_members] * self.num_members
        return self.member_weights.tolist()

    def contributors(self) -> Sequence[int]:
        """Return the ranks whose values count: all members but those that are known to have no weight."""
        if self.member_weights is None:
            return range(self.num_members)
        if self._contributors is None:
            ranks = [rank for rank, weight in enumerate(self._read_weights()) if weight]
            self._contributors = ranks or range(self.num_members)
        return self._contributors

    @property
    def sent_feedback(self) -> ErrorFeedback | None:
        """The error feedback that takes part in this worker's payload. A worker without weight keeps its residual."""
        return None if self._is_left_out else self.feedback

    def values_to_encode(self) -> Tensor:
        """Return this worker's values plus its residual. Call it once."""
        if self.sent_feedback is None:
            return self.flat
        return self.sent_feedback.add(self.flat)

    def encode(self, algorithm: str = NATIVE_ALGORITHM_NAME) -> Generator[list[Transfer], None, Payload]:
        """Return this worker's payload. If the codec first needs a sum over the workers, `algorithm` computes it."""
        x = self.values_to_encode()
        statistic = self.codec.local_statistic(x, self.spec, self.state)
        if statistic is not None:
            is_sum = self.codec.statistic_reduction == "sum"
            yield [Sum(statistic, algorithm) if is_sum else Max(statistic)]
        return self.encode_values(x, statistic)

    def encode_values(self, x: Tensor, statistic: Tensor | None) -> Payload:
        """Return the payload of `values_to_encode`, given the members' combined `Codec.local_statistic`."""
        self.state.statistic = statistic
        payload = self.codec.encode(x, self.spec, self.state)
        self.state.statistic = None
        if not self.codec.is_lossless:  # which may be summed in place
            payload = Payload(tuple(_detach_from(part, x) for part in payload.sent), payload.shared)
        if self.sent_feedback is not None:
            self.sent_feedback.subtract(self.codec, payload)
        return payload

    def for_each(self, ranks: Sequence[int], function: Callable[[int], None]) -> None:
        """Call `function`, which runs the same operators for every rank. The cost model runs it only once."""
        for rank in ranks:
            function(rank)

    def combine(self, values: Tensor) -> Tensor:
        """Return the sum or the aggregate of the members' decoded `values`, which have shape `(members, n)`."""
        contributors = self.contributors()
        if len(contributors) < self.num_members:
            values = values[list(contributors)]
        if self.aggregator is None:
            total = values.sum(dim=0)
            if self.codec.keeps_negative_zero:  # `sum` starts from 0.0, and so loses it
                total.masked_fill_(values.signbit().all(dim=0) & (total == 0), -0.0)
            return total
        assert self.member_weights is not None, "an exchange gathers the weights for an aggregator"
        weights = self.member_weights
        if len(contributors) < self.num_members:
            weights = weights[list(contributors)]
        return aggregate(self.aggregator, values, weights)


def aggregate(aggregator: Aggregator, values: Tensor, weights: Tensor) -> Tensor:
    """Return the aggregate of `values`, which have shape `(members, n)`. The `weights` need not sum to 1."""
    # A robust rule would hide a non-finite loss, or an overflow that a gradient scaler must see.
    signal = nan_if_nonfinite(values)
    result = aggregator.aggregate(values, (weights / weights.sum()).to(values.dtype).to(values.device))
    result[:1].add_(signal)
    return result


def _detach_from(tensor: Tensor, x: Tensor) -> Tensor:
    """Return `tensor` in contiguous memory that `x` does not share, because `x` is overwritten before it is read."""
    if tensor.untyped_storage() is x.untyped_storage():
        return tensor.clone(memory_format=torch.contiguous_format)
    return tensor.contiguous()
