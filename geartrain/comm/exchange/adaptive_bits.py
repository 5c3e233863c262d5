"""Sends each tensor of a bucket in 4, 8 or 16 bits: the fewest that all workers' gradients tolerate.

    sections    the tensors with the same bits, each padded to whole blocks
    notes       one byte per tensor: the bits that this worker needs, and whether it has a gradient
    exchange    two workers swap their payloads; more sum one part each, as in `all_to_all.py`

Every worker gets all notes, and takes their maximum as the bits of the next round. So agreeing costs no message. All
tensors start in 16 bits. On meta tensors, and so in predictions, all have the fewest.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState, Payload, at_least_fp32, pack_bytes, unpack_bytes
from geartrain.comm.codecs.tolerance import BLOCK_SIZE, CODECS_BY_BITS, MAX_BITS, Tolerance
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.all_to_all import decode_rows, pack_rows
from geartrain.comm.exchange.base import Exchange, Phases, Reduction
from geartrain.comm.exchange.transfers import Gather, Transfer, Transpose
from geartrain.common.compute_accounting import untimed

_HAS_GRADIENT = 128

_SectionPhases = Generator[list[Transfer], None, Callable[[], tuple[list[Tensor], Tensor]]]
"""Returns a function that gives the sum of each section, and the notes with one row for each worker."""


@dataclass(frozen=True, eq=False)
class _Section:
    """The tensors of a bucket that have one codec. `values` may be the bucket itself."""

    codec: Codec
    values: Tensor
    offsets: dict[int, int]  # by the index of each tensor

    @property
    def spec(self) -> BucketSpec:
        return BucketSpec(((len(self.values),),), self.values.dtype, self.values.device)


@dataclass(frozen=True)
class AdaptiveBits(Exchange):
    """See the module. It has its own codecs, and reads the notes on the host.

    Args:
        min_bits: 4 or 8.
    """

    is_lossless = False
    has_two_phases = True
    marks_unused = True
    depends_on_values = True

    min_bits: int

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        return "only sums gradients, without a residual" if aggregator is not None or error_feedback else None

    def init_state(self, spec: BucketSpec, state: CodecState) -> None:
        if spec.device.type != "meta":
            state.tensors["bits"] = torch.full((len(spec.sizes),), MAX_BITS, dtype=torch.uint8, device="cpu")
            Tolerance(spec, state).init_state()

    def run(self, reduction: Reduction) -> Phases:
        flat = reduction.flat
        tensors = flat.split(reduction.spec.sizes)
        count = reduction.num_members
        with untimed():
            bits = [self.min_bits] * len(tensors) if flat.is_meta else reduction.state.tensors["bits"].tolist()
        sections = _sections(flat, tensors, bits, BLOCK_SIZE if count == 2 else count * BLOCK_SIZE)
        exchange = _swap if count == 2 else _sum_parts
        decode = yield from exchange(reduction, sections, _own_notes(reduction, tensors))

        def finish() -> None:
            totals, notes = decode()
            _write_result(flat, tensors, sections, totals)
            if not flat.is_meta:
                with untimed():
                    self._follow_notes(reduction.state, tensors, notes.cpu())

        return finish

    def _follow_notes(self, state: CodecState, tensors: Sequence[Tensor], notes: Tensor) -> None:
        needed = (notes % _HAS_GRADIENT).amax(dim=0).tolist()
        bits = state.tensors["bits"].tolist()
        for index, count in enumerate(needed):
            if count in CODECS_BY_BITS:  # otherwise no worker has tested it yet
                bits[index] = max(count, self.min_bits)
        state.tensors["bits"].copy_(torch.tensor(bits, device="cpu"))
        for tensor, note in zip(tensors, notes.amax(dim=0).tolist(), strict=True):
            if note < _HAS_GRADIENT and not tensor.any():  # A note tells only of the first value.
                tensor.fill_(-0.0)


def _own_notes(reduction: Reduction, tensors: Sequence[Tensor]) -> Tensor:
    firsts = torch.cat([tensor[:1] for tensor in tensors])
    notes = firsts.ne(0).logical_or_(~firsts.signbit()).to(torch.uint8).mul_(_HAS_GRADIENT)
    if reduction.flat.is_meta:
        return notes
    with untimed():  # It reads little, and in few rounds.
        tolerance = Tolerance(reduction.spec, reduction.state)
        if reduction.weight != 0:
            tolerance.observe(reduction.flat)
        return notes.add_(tolerance.bits)


def _sections(flat: Tensor, tensors: Sequence[Tensor], bits: Sequence[int], multiple: int) -> list[_Section]:
    """Group the `tensors` of the bucket `flat` by their `bits`. Each section's length is a multiple of `multiple`."""
    zeros = flat.new_zeros(multiple)
    sections = []
    for count in sorted(set(bits)):
        parts = []
        offsets = {}
        length = 0
        for index, tensor in enumerate(tensors):
            if bits[index] == count:
                offsets[index] = length
                parts += [tensor, zeros[: -len(tensor) % BLOCK_SIZE]]
                length += len(tensor) + len(parts[-1])
        parts.append(zeros[: -length % multiple])
        is_whole = len(offsets) == len(tensors) and length + len(parts[-1]) == len(flat)
        sections.append(_Section(CODECS_BY_BITS[count], flat if is_whole else torch.cat(parts), offsets))
    return sections


def _write_result(
    flat: Tensor, tensors: Sequence[Tensor], sections: Sequence[_Section], totals: Sequence[Tensor]
) -> None:
    if totals[0] is flat:
        return
    parts = {}
    for section, total in zip(sections, totals, strict=True):
        converted = total.to(flat.dtype)
        for index, offset in section.offsets.items():
            parts[index] = converted[offset : offset + len(tensors[index])]
    torch.cat([parts[index] for index in range(len(tensors))], out=flat)


def _encode(reduction: Reduction, sections: Sequence[_Section]) -> list[Payload]:
    return [section.codec.encode(section.values, section.spec, reduction.state) for section in sections]


def _swap(reduction: Reduction, sections: Sequence[_Section], notes: Tensor) -> _SectionPhases:
    """Between two workers, this sends the same bytes as `_sum_parts`, but rounds once, and waits once."""
    payloads = _encode(reduction, sections)
    sent = [notes, *(tensor for payload in payloads for tensor in payload.sent)]
    local = pack_bytes(sent)
    rows = local.new_empty(reduction.num_members, len(local))
    yield [Gather(rows, local)]

    def decode() -> tuple[list[Tensor], Tensor]:
        dtype = at_least_fp32(reduction.spec.dtype)
        totals = [section.values.to(dtype) for section in sections]  # The own values are no longer needed.
        received = [iter(unpack_bytes(row, sent)) for row in rows]
        all_notes = torch.stack([next(tensors) for tensors in received])
        # Both workers sum in rank order, so that they get a bitwise identical result.
        for position, rank in enumerate(reduction.contributors()):
            for section, own, total in zip(sections, payloads, totals, strict=True):
                payload = Payload(tuple(islice(received[rank], len(own.sent))))
                write = section.codec.add if position else section.codec.decode
                write(payload, section.spec, total)
        return totals, all_notes

    return decode


def _sum_parts(reduction: Reduction, sections: Sequence[_Section], notes: Tensor) -> _SectionPhases:
    count = reduction.num_members
    payloads = _encode(reduction, sections)
    columns = [pack_rows(payload, count) for payload in payloads]
    widths = [column.shape[1] for column in columns]
    rows = torch.cat([*columns, notes.expand(count, -1)], dim=1)
    del columns
    received = torch.empty_like(rows)
    yield [Transpose(received, rows)]

    def decode_sections() -> list[Tensor]:
        parts = received[:, : sum(widths)].split(widths, dim=1)
        return [
            decode_rows(section.codec, part, payload, section.spec)
            for section, part, payload in zip(sections, parts, payloads, strict=True)
        ]

    encoded_totals = []
    for section, values in zip(sections, decode_sections(), strict=True):
        total = reduction.combine(values.view(count, -1))
        spec = replace(section.spec, shapes=((len(total),),), dtype=total.dtype)
        encoded_totals.append(pack_rows(section.codec.encode(total, spec, reduction.state), 1).view(-1))
    del values, total
    yield [Gather(received, torch.cat([*encoded_totals, notes]))]

    return lambda: (decode_sections(), received[:, sum(widths) :])
