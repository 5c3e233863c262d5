"""Combines payloads locally after an all-gather. Suits almost any codec, but traffic grows with the workers."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from geartrain.comm.codecs.base import Codec, Payload, at_least_fp32, pack_bytes, unpack_bytes
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange, Phases, Reduction
from geartrain.comm.exchange.transfers import Gather, Transfer


@dataclass(frozen=True)
class AllGather(Exchange):
    """All-gathers each bucket's packed payload, then decodes all payloads and combines them in float32.

    With a ring, each of the W workers sends W - 1 messages of the payload's size. Each then decodes W payloads. An
    aggregator needs them side by side, which takes W times the memory of a bucket.
    """

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        if codec.needs_summed_payload:
            return "never sums the payloads, but this codec continues from their sum"
        if aggregator is not None and codec.aggregation == "pairs":
            return "would give the aggregator mostly zeros, because each worker sends other elements"
        return None

    def run(self, reduction: Reduction) -> Phases:
        payload = yield from reduction.encode()
        local = pack_bytes(payload.sent)
        rows = local.new_empty(reduction.num_members, local.numel())
        transfers: list[Transfer] = [Gather(rows, local)]
        if reduction.aggregator is None:
            yield transfers
            return partial(_sum_rows, reduction, rows, payload)
        yield transfers + reduction.gather_weights()
        return partial(_aggregate_rows, reduction, rows, payload)


def _unpack(row: Tensor, own: Payload) -> Payload:
    return Payload(unpack_bytes(row, own.sent), own.shared)


def _sum_rows(reduction: Reduction, rows: Tensor, own: Payload) -> None:
    codec = reduction.codec
    spec = reduction.spec
    total = reduction.flat
    if total.dtype != at_least_fp32(total.dtype):
        total = torch.empty_like(total, dtype=torch.float32)
    # Every worker sums in rank order, so that all get a bitwise identical result.
    ranks = reduction.contributors()
    codec.decode(_unpack(rows[ranks[0]], own), spec, total)
    reduction.for_each(ranks[1:], lambda rank: codec.add(_unpack(rows[rank], own), spec, total))
    if total is not reduction.flat:
        reduction.flat.copy_(total)


def _aggregate_rows(reduction: Reduction, rows: Tensor, own: Payload) -> None:
    spec = reduction.spec
    values = torch.empty(len(rows), spec.numel, dtype=at_least_fp32(spec.dtype), device=spec.device)
    reduction.for_each(
        range(len(rows)), lambda rank: reduction.codec.decode(_unpack(rows[rank], own), spec, values[rank])
    )
    reduction.flat.copy_(reduction.combine(values))
