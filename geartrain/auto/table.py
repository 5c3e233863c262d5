"""The exchanges of an elastic job, and what a step would take with each. It has no clock and does no I/O.

    exact, in small buckets during backward
    16 bits, then 8, during backward
    the fewest bits, down to four
    the same with look-ahead, after the job's first steps

The job takes the first row whose exchange costs under a tenth of a step, or else the fastest.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property

from geartrain.auto import rule
from geartrain.common.job_record import LinkRate, Member
from geartrain.core.strategy import Strategy
from geartrain.strategies.data_parallel.ddp import DDP

_MIB = 2**20
_BUCKET_BYTES = 3 * _MIB  # on the link. Larger buckets overlap less, and smaller ones cost more CPU time
_MIN_BUCKETS = 8

# All of these are chosen, not measured.
_BACKWARD_FRACTION = 0.6
_CASTS_PER_PROVISIONAL_STEP = 8  # with its copies, it passes over as much memory as this many rounds in 16 bits
_SIMILAR = 1.05


class TableRow(enum.IntEnum):
    """A row of the table, from the mildest one."""

    EXACT = 0
    SIXTEEN_BITS = 1
    EIGHT_BITS = 2
    FOUR_BITS = 3
    LOOK_AHEAD = 4

    @staticmethod
    def of(exchange: Strategy) -> TableRow:
        """Return the row that is most like `exchange`, which may come from a checkpoint."""
        if isinstance(exchange, DDP) and exchange.delay:
            return TableRow.LOOK_AHEAD
        if not isinstance(exchange, DDP) or exchange.codec == "none":
            return TableRow.EXACT
        return {"bf16": TableRow.SIXTEEN_BITS, "int8": TableRow.EIGHT_BITS}.get(str(exchange.codec), TableRow.FOUR_BITS)

    @property
    def bits(self) -> int:
        """The fewest bits of a value."""
        return (32, 16, 8, 4, 4)[self]

    def exchange(self, gradient_bytes: int) -> DDP:
        """Return its strategy. The buckets depend only on the size of the model, so all nodes cut them alike."""
        if self is TableRow.LOOK_AHEAD:
            return replace(rule.LOOK_AHEAD, delay_after=0)  # The job takes this row only after those steps.
        exchanges = {
            TableRow.EXACT: rule.EXACT,
            TableRow.SIXTEEN_BITS: DDP(codec="bf16"),
            TableRow.EIGHT_BITS: replace(rule.BLOCKING, codec="int8"),
            TableRow.FOUR_BITS: rule.BLOCKING,
        }
        if gradient_bytes <= _MIB:
            return exchanges[self]
        return replace(exchanges[self], bucket_size=self.bucket_bytes(gradient_bytes))

    def bucket_bytes(self, gradient_bytes: int) -> int:
        """Return the size of a bucket before it is encoded."""
        return min(_BUCKET_BYTES * 32 // self.bits, max(1, gradient_bytes // _MIN_BUCKETS // _MIB) * _MIB)


@dataclass(frozen=True, kw_only=True)
class Gradients:
    """What one worker exchanges in a step.

    Attributes:
        last_bytes: Of the tensor that backward completes last, and that therefore overlaps with nothing.
        num_microbatches: Of the whole step. Only a node's last one overlaps with the exchange.
    """

    num_values: int
    num_bytes: int
    last_bytes: int = 0
    num_microbatches: int = 1

    def encoded_bytes(self, row: TableRow) -> float:
        """Return their size on the link, if all tensors tolerate the fewest bits of `row`."""
        if row is TableRow.EXACT:
            return self.num_bytes
        scale_bits = {16: 0, 8: 0.5, 4: 0.25}[row.bits]
        return self.num_values * (row.bits + scale_bits) / 8


@dataclass(frozen=True, kw_only=True)
class CodecRates:
    """What encoding costs on the main node.

    Attributes:
        seconds_per_value: To encode a value once and decode it twice, by the bits.
        busy_fraction: The part of that time which delays the computing, because it needs the same processor.
    """

    seconds_per_value: Mapping[int, float]
    busy_fraction: float = 1.0


@dataclass(frozen=True, kw_only=True)
class StepModel:
    """Predicts the seconds of a step of `members`, of which the first is the main node.

    Attributes:
        compute: The seconds for which they compute.
        slowdown, extra_latency: How much worse the rounds have shown the links to be than they were measured.
    """

    gradients: Gradients
    codecs: CodecRates
    members: Sequence[Member]
    compute: float
    slowdown: float = 1.0
    extra_latency: float = 0.0

    @cached_property
    def _links(self) -> list[LinkRate]:
        return [member.link for member in self.members[1:] if member.link is not None]

    @cached_property
    def replicas(self) -> int:
        return sum(member.shards.count(0) for member in self.members)

    @cached_property
    def latency(self) -> float:
        """The seconds of a round that fewer bytes would not shorten: one or two phases, and the commit."""
        round_trip = max((link.round_trip for link in self._links), default=0.0)
        return (1.5 if len(self.members) == 2 else 2) * round_trip + self.extra_latency

    @property
    def overlap(self) -> float:
        """The seconds of backward during which buckets can travel."""
        return _BACKWARD_FRACTION * self.compute * min(1.0, len(self.members) / self.gradients.num_microbatches)

    def transfer(self, row: TableRow) -> float:
        """Return the seconds for which a round fills the slowest link."""
        if not self._links:
            return 0.0
        nodes = len(self.members)
        copies = 2 * (nodes - 1) / nodes
        if row.bits < 16:  # A node cannot sum the payloads of its own workers before it sends them.
            own = max(member.shards.count(0) for member in self.members)
            copies = own * (self.replicas - own + nodes - 1) / self.replicas
        nbytes = copies * len(set(self.members[0].shards)) * self.gradients.encoded_bytes(row)
        return self.slowdown * nbytes / min(link.bytes_per_second for link in self._links)

    def _codec_seconds(self, bits: int) -> float:
        return self.gradients.num_values * self.codecs.seconds_per_value.get(bits, 0.0)

    def cost(self, row: TableRow) -> float:
        """Return the seconds by which the exchange lengthens a step."""
        codec = self._codec_seconds(row.bits)
        delaying = self.codecs.busy_fraction * codec
        background = max(self.transfer(row), codec - delaying)  # Some buckets are encoded while others travel.
        if row is TableRow.LOOK_AHEAD:
            provisional_step = _CASTS_PER_PROVISIONAL_STEP * self._codec_seconds(16)
            return delaying + provisional_step + max(0.0, self.latency + background - self.compute)
        total = self.gradients.num_bytes
        last_bucket = min(1.0, max(row.bucket_bytes(total), self.gradients.last_bytes) / total)
        tail = last_bucket * (self.transfer(row) + codec - delaying)
        return delaying + self.latency + max(tail, background - self.overlap)

    def wait(self, row: TableRow) -> float:
        """Return the longest time from the end of the computing to the commit that agrees with `cost`."""
        return self.cost(row) + (self.compute if row is TableRow.LOOK_AHEAD else 0.0)

    def seconds(self, row: TableRow) -> float:
        """Return the seconds for the progress of one exact step."""
        return (self.compute + self.cost(row)) * _step_factor(row, self.replicas)

    def choose(self, rows: Sequence[TableRow]) -> TableRow:
        """Return the first of `rows` that is cheap, or else the first that is about as fast as any."""
        limit = max(rule.TOLERANCE * self.compute, _SIMILAR * min(map(self.seconds, rows)))
        return next(row for row in rows if self.seconds(row) <= limit)


@cache
def _step_factor(row: TableRow, replicas: int) -> float:
    """See `rule.step_factor`. More than four bits are taken to need no further steps."""
    return rule.step_factor(row.exchange(0), replicas=replicas) if row.bits == 4 else 1.0
