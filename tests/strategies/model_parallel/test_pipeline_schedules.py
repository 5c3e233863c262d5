"""Tests of building, validating and parsing pipeline schedule tables."""

import pytest

from geartrain.common.errors import StrategyError
from geartrain.papers.shared.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    StageTransferTimes,
    build_greedy_list_schedule,
    simulate_schedule_timeline,
)
from geartrain.strategies.model_parallel.layout.pipeline_schedules import (
    PipelineScheduleTable,
    ScheduleOp,
    gpipe_schedule,
    interleaved_1f1b_schedule,
    one_f_one_b_schedule,
    parse_schedule,
)

TABLES = [
    gpipe_schedule(3, 5),
    one_f_one_b_schedule(4, 3),
    one_f_one_b_schedule(3, 8),
    interleaved_1f1b_schedule(2, 3, 4),
    interleaved_1f1b_schedule(4, 2, 8),
]


@pytest.mark.parametrize("table", TABLES, ids=lambda table: f"{len(table.ops_by_stage)}-{table.num_chunks}")
def test_built_in_schedules_are_complete_and_deadlock_free(table):
    table.check()
    assert sum(map(len, table.ops_by_stage)) == 2 * table.num_chunks * table.num_microbatches


def test_1f1b_in_flight_microbatches_equal_remaining_stages():
    for stage, row in enumerate(one_f_one_b_schedule(4, 8).ops_by_stage):
        held = most = 0
        for block in row:
            held += 1 if block.kind == "F" else -1
            most = max(most, held)
        assert most == 4 - stage


def uniform_times(stages, chunks=1):
    """Return times of 1 s forward and 2 s backward per stage, with instant transfers."""
    pieces = stages * chunks
    forward, backward = (1 / chunks,) * pieces, (2 / chunks,) * pieces
    return MicrobatchTimes(
        forward=forward,
        backward=backward,
        channels=(StageTransferTimes(),) * (pieces - 1),
        all_reduce_times=(0.0,) * stages,
    )


def test_pipeline_bubbles_match_formulas():
    """M + N - 1 times a micro-batch; interleaving divides the N - 1 by the number of chunks."""
    assert (
        simulate_schedule_timeline(gpipe_schedule(4, 8), uniform_times(4)).total
        == simulate_schedule_timeline(one_f_one_b_schedule(4, 8), uniform_times(4)).total
        == (8 + 3) * 3
    )
    assert (
        simulate_schedule_timeline(interleaved_1f1b_schedule(4, 2, 8), uniform_times(4, chunks=2)).total
        == 8 * 3 + 3 * 3 / 2
    )


def test_missing_or_misplaced_op_raises():
    rows = gpipe_schedule(2, 2).ops_by_stage
    with pytest.raises(StrategyError, match=r"stage 1\b.*B1\.1"):
        PipelineScheduleTable((rows[0], rows[1][:-1]), 2, 2).check()
    with pytest.raises(StrategyError, match=r"stage 0.*twice"):
        PipelineScheduleTable((rows[0] + rows[0][:1], rows[1]), 2, 2).check()
    with pytest.raises(StrategyError, match=r"check F1\.0"):
        PipelineScheduleTable(((*rows[0], ScheduleOp("F", 1, 0)), rows[1]), 2, 2).check()


def test_deadlocking_schedule_raises():
    forward = [ScheduleOp("F", 0, 0), ScheduleOp("B", 0, 0), ScheduleOp("F", 0, 1), ScheduleOp("B", 0, 1)]
    last = [ScheduleOp("F", 1, 1), ScheduleOp("B", 1, 1), ScheduleOp("F", 1, 0), ScheduleOp("B", 1, 0)]
    stuck = PipelineScheduleTable((tuple(forward), tuple(last)), 2, 2)
    with pytest.raises(StrategyError, match=r"at B0\.0, which needs B1\.0; stage 1 at F1\.1, which needs F0\.1"):
        stuck.check()
    with pytest.raises(StrategyError, match="schedule deadlocks"):
        simulate_schedule_timeline(stuck, uniform_times(2))


def test_interleaved_requires_microbatches_divisible_by_stages():
    with pytest.raises(StrategyError, match="num_microbatches=6"):
        interleaved_1f1b_schedule(3, 2, 4)


@pytest.mark.parametrize("stages", [1, 2, 4])
def test_compact_string_round_trips(stages):
    table = build_greedy_list_schedule(uniform_times(stages), 5).schedule_table
    assert parse_schedule(table.run_length_notation, 5) == table
    with pytest.raises(StrategyError, match="F2BFB"):
        parse_schedule("F2X", 2)
