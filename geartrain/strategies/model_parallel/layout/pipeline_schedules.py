"""Pipeline schedule tables: the order of forward and backward ops on each stage.

Model chunks are numbered 0 to P - 1, and chunk p runs on stage p mod N. P = N unless the schedule is interleaved. An op
is (F or B, chunk, micro-batch), with these dependencies:

    F(p, m) after F(p - 1, m),    B(P - 1, m) after F(P - 1, m),    B(p, m) after B(p + 1, m) and F(p, m)

    gpipe        every stage: all F, then all B                                             Huang and others, 2019
    1f1b         stage s: N - s - 1 times F, then F and B in turn, then the B that are left  Narayanan and others, 2019
    interleaved  the same over several chunks per stage, N micro-batches at a time           Narayanan and others, 2021

Tables are plain data, shared by the executor, the timing model and the validity check.
"""

from __future__ import annotations

import itertools
import re
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from geartrain.common.errors import StrategyError

ActionKind = Literal["F", "B", "I", "W"]


class ScheduleOp(NamedTuple):
    """A forward or backward pass of one model chunk on one micro-batch.

    Attributes:
        kind: "F" for forward, "B" for backward; only `pipeline_actions` splits backward into "I" and "W".
        chunk: Zero-based index of the model chunk.
        microbatch: Zero-based index of the micro-batch.
    """

    kind: ActionKind
    chunk: int
    microbatch: int

    def __str__(self) -> str:
        return f"{self.kind}{self.chunk}.{self.microbatch}"


@dataclass(frozen=True)
class PipelineScheduleTable:
    """A pipeline schedule, as an ordered list of forward and backward passes per stage.

    Attributes:
        ops_by_stage: Ops of each stage, in execution order.
        num_chunks: Number of model chunks. Chunk p runs on stage `p % len(ops_by_stage)`.
        num_microbatches: Micro-batches per step.

    Example:
        >>> print(gpipe_schedule(2, 2))
        stage 0  F0.0 F0.1 B0.0 B0.1
        stage 1  F1.0 F1.1 B1.0 B1.1
    """

    ops_by_stage: tuple[tuple[ScheduleOp, ...], ...]
    num_chunks: int
    num_microbatches: int

    def __str__(self) -> str:
        return "\n".join(f"stage {stage}  {' '.join(map(str, row))}" for stage, row in enumerate(self.ops_by_stage))

    @property
    def run_length_notation(self) -> str:
        """The schedule in the run-length notation of `parse_schedule`, such as `F2BFB/F2BFB`.

        It applies to tables with one chunk per stage and micro-batches in order.
        """
        rows = []
        for row in self.ops_by_stage:
            text = ""
            for kind, run in itertools.groupby(op.kind for op in row):
                count = len(list(run))
                text += kind if count == 1 else f"{kind}{count}"
            rows.append(text)
        return "/".join(rows)

    def check(self) -> None:
        """Raise `StrategyError` if an op is missing, repeated or misplaced, or if the order deadlocks."""
        stages = len(self.ops_by_stage)
        for stage, row in enumerate(self.ops_by_stage):
            expected: set[ScheduleOp] = set()
            for chunk in range(stage, self.num_chunks, stages):
                expected.update(_passes("F", chunk, self.num_microbatches), _passes("B", chunk, self.num_microbatches))
            wrong = sorted(expected.symmetric_difference(row))
            if wrong:
                raise StrategyError(
                    f"stage {stage} must run each of its forward and backward passes once; check {_format_ops(wrong)}"
                )
            if len(row) != len(expected):
                raise StrategyError(f"stage {stage} runs a pass twice: got {len(row)} passes, expected {len(expected)}")
        self._check_no_deadlock()

    def _check_no_deadlock(self) -> None:
        """Dry-run the pipeline schedule, and raise `StrategyError` if stages would wait for each other forever."""
        done: set[ScheduleOp] = set()
        remaining = [deque(row) for row in self.ops_by_stage]
        progressed = True
        while progressed:
            progressed = False
            for ops in remaining:
                while ops and not unmet_dependencies(ops[0], self.num_chunks, done):
                    done.add(ops.popleft())
                    progressed = True
        stuck = []
        for stage, ops in enumerate(remaining):
            if ops:
                needed = _format_ops(unmet_dependencies(ops[0], self.num_chunks, done))
                stuck.append(f"stage {stage} at {ops[0]}, which needs {needed}")
        if stuck:
            raise StrategyError("this pipeline schedule deadlocks: " + "; ".join(stuck))


def parse_schedule(text: str, num_microbatches: int) -> PipelineScheduleTable:
    """Parse and validate a schedule written as F and B with repeat counts, stages separated by "/".

    Example:
        >>> print(parse_schedule("F2B2/FBFB", 2))
        stage 0  F0.0 F0.1 B0.0 B0.1
        stage 1  F1.0 B1.0 F1.1 B1.1
    """
    words = text.split("/")
    rows = []
    for stage, word in enumerate(words):
        if not re.fullmatch(r"(?:[FB][0-9]*)+", word):
            raise StrategyError(f"{word!r} is not a valid schedule order; expected F and B with counts, like F2BFB")
        row = []
        next_microbatch = {"F": 0, "B": 0}
        for kind, count in re.findall(r"([FB])([0-9]*)", word):
            for _ in range(int(count or 1)):
                row.append(ScheduleOp(kind, stage, next_microbatch[kind]))
                next_microbatch[kind] += 1
        rows.append(tuple(row))
    table = PipelineScheduleTable(tuple(rows), len(words), num_microbatches)
    table.check()
    return table


def op_dependencies(op: ScheduleOp, num_chunks: int) -> Iterator[ScheduleOp]:
    """Yield the ops that must complete before `op`."""
    kind, chunk, microbatch = op
    if kind == "F":
        if chunk:
            yield ScheduleOp("F", chunk - 1, microbatch)
        return
    yield ScheduleOp("F", chunk, microbatch)
    if chunk < num_chunks - 1:
        yield ScheduleOp("B", chunk + 1, microbatch)


def unmet_dependencies(op: ScheduleOp, num_chunks: int, done: set[ScheduleOp]) -> list[ScheduleOp]:
    """Return the dependencies of `op` that are not in `done`."""
    return [dependency for dependency in op_dependencies(op, num_chunks) if dependency not in done]


def _format_ops(ops: Sequence[ScheduleOp]) -> str:
    text = " ".join(str(op) for op in ops[:4])
    return f"{text} ..." if len(ops) > 4 else text


def _passes(kind: Literal["F", "B"], chunk: int, num_microbatches: int) -> list[ScheduleOp]:
    return [ScheduleOp(kind, chunk, microbatch) for microbatch in range(num_microbatches)]


def gpipe_schedule(num_stages: int, num_microbatches: int) -> PipelineScheduleTable:
    """Return the GPipe schedule: all forward passes, then all backward passes."""
    rows = []
    for stage in range(num_stages):
        rows.append((*_passes("F", stage, num_microbatches), *_passes("B", stage, num_microbatches)))
    return PipelineScheduleTable(tuple(rows), num_stages, num_microbatches)


def one_f_one_b_schedule(num_stages: int, num_microbatches: int) -> PipelineScheduleTable:
    """Return the 1F1B schedule, in which stage `s` keeps `num_stages - s` micro-batches in flight."""
    rows = []
    for stage in range(num_stages):
        forward = _passes("F", stage, num_microbatches)
        backward = _passes("B", stage, num_microbatches)
        rows.append(_one_f_one_b_order(forward, backward, num_stages - stage - 1))
    return PipelineScheduleTable(tuple(rows), num_stages, num_microbatches)


def interleaved_1f1b_schedule(num_stages: int, chunks: int, num_microbatches: int) -> PipelineScheduleTable:
    """Return the interleaved 1F1B schedule, which divides the pipeline bubble by the `chunks` per stage.

    With N stages and c chunks per stage:

        forward unit k of a stage: chunk (k / N) mod c,  micro-batch (k / (N c)) N + k mod N;  backward: chunks reversed
        stage s begins with 2 (N - s - 1) + (c - 1) N forward units

    Raises:
        StrategyError: If the number of micro-batches is not a multiple of N.
    """
    if num_microbatches % num_stages:
        raise StrategyError(
            f"an interleaved schedule needs a multiple of {num_stages} micro-batches (the number of stages), "
            f"got {num_microbatches}.\n"
            f"  give num_microbatches={num_stages * -(-num_microbatches // num_stages)}"
        )
    units = [_interleaved_chunk_and_microbatch(k, num_stages, chunks) for k in range(num_microbatches * chunks)]
    rows = []
    for stage in range(num_stages):
        forward = [ScheduleOp("F", chunk * num_stages + stage, m) for chunk, m in units]
        backward = [ScheduleOp("B", (chunks - 1 - chunk) * num_stages + stage, m) for chunk, m in units]
        num_warmup = 2 * (num_stages - stage - 1) + (chunks - 1) * num_stages
        rows.append(_one_f_one_b_order(forward, backward, num_warmup))
    return PipelineScheduleTable(tuple(rows), num_stages * chunks, num_microbatches)


def _interleaved_chunk_and_microbatch(k: int, num_stages: int, chunks: int) -> tuple[int, int]:
    """Return the model chunk and micro-batch of a stage's `k`-th forward pass in interleaved 1F1B."""
    group, within = divmod(k, num_stages * chunks)
    return within // num_stages, group * num_stages + within % num_stages


def _one_f_one_b_order(
    forward: Sequence[ScheduleOp], backward: Sequence[ScheduleOp], num_warmup: int
) -> tuple[ScheduleOp, ...]:
    """Return `num_warmup` forwards, alternating forwards and backwards, then the remaining backwards."""
    num_warmup = min(num_warmup, len(forward))
    row = list(forward[:num_warmup])
    for index, op in enumerate(forward[num_warmup:]):
        row += [op, backward[index]]
    return (*row, *backward[len(forward) - num_warmup :])
