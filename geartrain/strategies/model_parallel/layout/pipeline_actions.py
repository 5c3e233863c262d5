"""The schedules of `torch.distributed.pipelining` as plain lists of actions per stage.

    gpipe, 1f1b, interleaved    see `geartrain.strategies.model_parallel.layout.pipeline_schedules`
    zero_bubble                 1f1b with backward split into I, the input gradient that the previous stage
                                waits for, and W, the weight gradient, which stage s delays by s micro-batches

Source: Qi et al.: Zero Bubble Pipeline Parallelism (2023, arXiv 2401.10241, schedule H1).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from geartrain.common.errors import StrategyError
from geartrain.core.layout import schedule_accepts_microbatches
from geartrain.core.options.choices import PipelineScheduleName
from geartrain.strategies.model_parallel.layout.pipeline_schedules import (
    ScheduleOp,
    gpipe_schedule,
    interleaved_1f1b_schedule,
    one_f_one_b_schedule,
)


def actions_by_stage(
    schedule: PipelineScheduleName, stages: int, num_chunks: int, num_microbatches: int
) -> list[list[ScheduleOp]]:
    """Return the forward and backward micro-batch passes of each pipeline stage, in execution order."""
    match schedule:
        case "gpipe":
            table = gpipe_schedule(stages, num_microbatches)
        case "interleaved":
            table = interleaved_1f1b_schedule(stages, num_chunks // stages, num_microbatches)
        case _:
            table = one_f_one_b_schedule(stages, num_microbatches)
    rows = []
    for stage, ops in enumerate(table.ops_by_stage):
        actions = list(ops)
        if schedule == "zero_bubble":
            actions = list(_split_backward(actions, delay=stage))
        rows.append(actions)
    return rows


def _split_backward(row: Sequence[ScheduleOp], delay: int) -> Iterator[ScheduleOp]:
    """Split each backward into an input-gradient pass and a weight-gradient pass `delay` micro-batches later."""
    waiting = list[ScheduleOp]()
    for kind, chunk, microbatch in row:
        if kind == "F":
            yield ScheduleOp("F", chunk, microbatch)
            continue
        yield ScheduleOp("I", chunk, microbatch)
        waiting.append(ScheduleOp("W", chunk, microbatch))
        if len(waiting) > delay:
            yield waiting.pop(0)
    yield from waiting


def prefetches_receives(schedule: PipelineScheduleName) -> bool:
    """Return whether the pipeline schedule posts the receive for a stage's next pass before running the current one."""
    return schedule in ("interleaved", "zero_bubble")


def choose_num_microbatches(schedule: PipelineScheduleName, stages: int, samples: Sequence[int], max_count: int) -> int:
    """Return the most micro-batches, up to `max_count`, that suit the schedule and divide each batch size in `samples`.

    Raises:
        StrategyError: If there is no such count.
    """
    min_count = stages if schedule in ("interleaved", "zero_bubble") else 1
    for count in range(max_count, min_count - 1, -1):
        if schedule_accepts_microbatches(schedule, stages, count) and all(size % count == 0 for size in samples):
            return count
    multiple = f"a multiple of {stages}" if schedule == "interleaved" else f"{stages} or more"
    batch_sizes = " and ".join(str(size) for size in sorted(set(samples)))
    raise StrategyError(
        f"pipeline: {schedule} with {stages} stages needs {multiple} equal micro-batches, "
        f"up to num_microbatches={max_count}; "
        f"pipelines have {batch_sizes} sample(s).\n"
        "  give another batch, more num_microbatches, fewer stages, or schedule=gpipe"
    )
