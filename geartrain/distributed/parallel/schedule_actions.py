"""In which order the stages of a pipeline compute: the schedules of `torch.distributed.pipelining` as plain rows.

    gpipe, 1f1b, interleaved    see `geartrain.distributed.parallel.schedules`
    zero_bubble                 1f1b whose backward is halved: I, the gradient of what came in, which the stage before
                                waits for, and W, that of the weights, which stage s puts off by s micro-batches

Source: Qi et al.: Zero Bubble Pipeline Parallelism (2023, arXiv 2401.10241, schedule H1).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.schedules import gpipe, interleaved, one_f_one_b
from geartrain.perf.compute.compute import Work

Schedule = Literal["gpipe", "1f1b", "interleaved", "zero_bubble"]
Kind = Literal["F", "B", "I", "W"]


class Action(NamedTuple):
    """What a stage computes at a time: forward, backward, or one half of it, of a piece for a micro-batch."""

    kind: Kind
    piece: int
    micro_batch: int


@dataclass(frozen=True, kw_only=True)
class Staging:
    """How a model is cut and its stages are run.

    Attributes:
        sizes: parts of the model in each piece, in order; piece p lives on stage p mod `stages`.
        stages: of a pipeline.
        tensor: workers that share the linear maps of a stage.
        micro_batches: of a step.
        schedule: their order.
        shard: copies of a stage share its parameters, gradients and optimizer state between two steps.
    """

    sizes: tuple[int, ...]
    stages: int
    micro_batches: int
    schedule: Schedule
    tensor: int = 1
    shard: bool = False


def rows(schedule: Schedule, stages: int, num_pieces: int, micro_batches: int) -> list[list[Action]]:
    """The actions of each stage, in order."""
    match schedule:
        case "gpipe":
            table = gpipe(stages, micro_batches)
        case "interleaved":
            table = interleaved(stages, num_pieces // stages, micro_batches)
        case _:
            table = one_f_one_b(stages, micro_batches)
    found = [[Action(*block) for block in row] for row in table.rows]
    return [list(_halved(row, stage)) for stage, row in enumerate(found)] if schedule == "zero_bubble" else found


def _halved(row: Sequence[Action], late: int) -> Iterator[Action]:
    """Weights' gradients as many micro-batches later."""
    waiting = list[Action]()
    for kind, piece, micro_batch in row:
        if kind == "F":
            yield Action("F", piece, micro_batch)
            continue
        yield Action("I", piece, micro_batch)
        waiting.append(Action("W", piece, micro_batch))
        if len(waiting) > late:
            yield waiting.pop(0)
    yield from waiting


def receives_ahead(schedule: Schedule) -> bool:
    """Whether a stage begins to receive for its next action while it still waits for the one before."""
    return schedule in ("interleaved", "zero_bubble")


def needed(action: Action, num_pieces: int, halved: bool) -> tuple[Action, ...]:
    """What another stage must have computed before."""
    kind, piece, micro_batch = action
    if kind == "F":
        return (Action("F", piece - 1, micro_batch),) if piece else ()
    if kind == "W" or piece == num_pieces - 1:
        return ()
    return (Action("I" if halved else "B", piece + 1, micro_batch),)


def micro_batches_for(schedule: Schedule, stages: int, samples: Sequence[int], most: int) -> int:
    """The largest number of equal micro-batches, up to `most`, that a schedule can run on batches of these sizes."""
    step = stages if schedule == "interleaved" else 1
    least = stages if schedule in ("interleaved", "zero_bubble") else 1
    for count in range(most, least - 1, -1):
        if count % step == 0 and all(size % count == 0 for size in samples):
            return count
    multiple = f"a multiple of {stages}" if schedule == "interleaved" else f"{stages} or more"
    raise StrategyError(
        f"pipeline: {schedule} with {stages} stages needs {multiple} equal micro-batches, "
        f"up to num_microbatches={most}; "
        f"pipelines have {' and '.join(map(str, sorted(set(samples))))} sample(s).\n"
        "  give another batch, more num_microbatches, fewer stages, or schedule=gpipe"
    )


def adding(dtype: str, numel: int, tensors: int, element: int) -> Work:
    """Adding the gradients of a micro-batch to those before it."""
    return Work("add", float(numel), 3.0 * numel * element, dtype, tensors)
