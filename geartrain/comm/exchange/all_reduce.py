"""Sums payloads by all-reduce, if their format allows it. Traffic per worker does not grow with the workers."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.codecs.base import Codec
from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange, Phases, Reduction
from geartrain.comm.exchange.transfers import Sum


@dataclass(frozen=True)
class AllReduce(Exchange):
    """Sums each payload tensor in its own dtype.

    For M bytes on W workers, a ring sends 2 M (W - 1)/W in 2 (W - 1) messages.

    Args:
        algorithm: A name of `geartrain.comm.collectives.registry`.
    """

    algorithm: str = NATIVE_ALGORITHM_NAME

    @property
    def blocks(self) -> bool:
        return self.algorithm != NATIVE_ALGORITHM_NAME

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        if codec.aggregation != "sum":
            return "sums the payloads, but those of this codec cannot be summed"
        if aggregator is not None:
            return "sums the payloads, but the aggregator needs each worker's values"
        return None

    def run(self, reduction: Reduction) -> Phases:
        payload = yield from reduction.encode(self.algorithm)
        yield [Sum(tensor.view(-1), self.algorithm) for tensor in payload.sent]

        def finish() -> None:
            reduction.codec.observe_sum(payload, reduction.spec, reduction.state)
            reduction.codec.decode(payload, reduction.spec, reduction.flat)

        return finish
