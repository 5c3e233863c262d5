"""Combines block-wise payloads with traffic that does not grow with the workers.

    all-to-all    worker r receives part r of every worker's payload
    combine       it decodes them, sums them in float32, and encodes the sum
    all-gather    every worker receives all encoded sums

A value is rounded twice, however many workers there are. A ring would round it at every hop.

Source: Wang and others, 2023 (ZeRO++, arXiv 2306.10209), recalled.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from geartrain.comm.codecs.base import (
    BucketSpec,
    Codec,
    Payload,
    at_least_fp32,
    pad_tensors,
    split_into_blocks,
    unpad_tensors,
)
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.all_gather import AllGather
from geartrain.comm.exchange.base import Exchange, Phases, Reduction
from geartrain.comm.exchange.transfers import Gather, Transfer, Transpose


@dataclass(frozen=True)
class AllToAll(Exchange):
    """Lets each worker combine one part of the bucket, which is padded to equally many blocks per worker.

    For a payload of P bytes on W workers, each sends 2 P (W - 1)/W bytes. Error feedback covers both roundings: the
    worker that rounds a sum adds that error to its own residual, and so to the next sum.

    Args:
        gathers_between_two: Let two workers swap their payloads instead. That sends the same bytes, and rounds once.
    """

    has_two_phases = True

    gathers_between_two: bool = False

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        if codec.split_multiple is None or codec.statistic_reduction or codec.needs_summed_payload:
            return "splits the payload between the workers, but this codec does not encode blocks independently"
        if aggregator is not None and not aggregator.is_elementwise:
            return "splits the bucket between the workers, but the aggregator needs all of it"
        if aggregator is not None and error_feedback:
            return "rounds the aggregate again, and only a sum can make up for that error later"
        if codec.tensor_multiple > 1 and error_feedback:
            return "keeps a residual by the positions in the bucket, but this codec pads each tensor"
        return None

    def run(self, reduction: Reduction) -> Phases:
        codec = reduction.codec
        count = reduction.num_members
        if count == 2 and self.gathers_between_two:
            return (yield from AllGather().run(reduction))
        numel = reduction.spec.padded_numel(codec.tensor_multiple)
        assert codec.split_multiple is not None, "see `objection`"
        part_numel = math.ceil(numel / (count * codec.split_multiple)) * codec.split_multiple
        part_spec = replace(reduction.spec, shapes=((part_numel,),))
        padded_spec = replace(reduction.spec, shapes=((count * part_numel,),))

        payload = _encode_padded(reduction, padded_spec)
        rows = pack_rows(payload, count)
        if reduction.sent_feedback is not None:
            reduction.sent_feedback.residual.sub_(decode_rows(codec, rows, payload, padded_spec)[:numel])
        received = torch.empty_like(rows)
        transfers: list[Transfer] = [Transpose(received, rows)]
        if reduction.aggregator is not None:
            transfers += reduction.gather_weights()
        yield transfers

        total = reduction.combine(decode_rows(codec, received, payload, padded_spec).view(count, part_numel))
        encoded_total = codec.encode(total.to(part_spec.dtype), part_spec, reduction.state)
        row = pack_rows(encoded_total, 1).view(-1)
        if reduction.feedback is not None:
            codec.add(encoded_total, part_spec, total, alpha=-1.0)
            own_residual = reduction.feedback.residual[reduction.rank * part_numel :][:part_numel]
            own_residual.add_(total[: len(own_residual)])
        yield [Gather(received, row)]

        def finish() -> None:
            result = decode_rows(codec, received, payload, padded_spec)
            unpad_tensors(result, reduction.spec, codec.tensor_multiple, reduction.flat)

        return finish


def _encode_padded(reduction: Reduction, padded_spec: BucketSpec) -> Payload:
    values = pad_tensors(reduction.values_to_encode(), reduction.spec, reduction.codec.tensor_multiple)
    padded = split_into_blocks(values, padded_spec.numel).view(-1)
    return reduction.codec.encode(padded, padded_spec, reduction.state)


def pack_rows(payload: Payload, count: int) -> Tensor:
    """Return a payload as bytes, with one row for each of its `count` parts."""
    return torch.cat([tensor.reshape(count, -1).view(torch.uint8) for tensor in payload.sent], dim=1)


def _unpack_rows(rows: Tensor, like: Payload) -> Payload:
    """Invert `pack_rows`. Blocks are independent, so the rows of several workers make up one payload."""
    columns = rows.split([tensor.nbytes // len(rows) for tensor in like.sent], dim=1)
    sent = []
    for column, template in zip(columns, like.sent, strict=True):
        sent.append(column.reshape(-1).view(template.dtype).view(template.shape))
    return Payload(tuple(sent), like.shared)


def decode_rows(codec: Codec, rows: Tensor, like: Payload, spec: BucketSpec) -> Tensor:
    """Return the concatenated values of `rows`."""
    payload = _unpack_rows(rows, like)
    values = torch.empty(spec.numel, dtype=at_least_fp32(spec.dtype), device=spec.device)
    codec.decode(payload, spec, values)
    return values
