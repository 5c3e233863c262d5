import io
from pathlib import Path

from rich.console import Console

from geartrain.common.errors import DeadlockError
from geartrain.common.result import print_display_items
from geartrain.compare.runner import run_grid
from geartrain.compare.table import runs_table
from geartrain.core.trace.rank_log import Span
from geartrain.simulator.cluster import InjectedFault, load_cluster
from tests.compare.fakes import FakeEngine, RecordingProgress, grid, reach_target
from tests.printed_text import unwrapped

EXPECTED = Path(__file__).with_name("expected_table.txt")


def printed(comparison, width=80):
    console = Console(file=io.StringIO(), width=width, color_system=None)
    print_display_items(console, comparison.main_items(details=True))
    return console.file.getvalue()


def test_table_matches_expected_text():
    lines = [line.rstrip() for line in printed(run_grid(grid(), RecordingProgress())).splitlines()]
    assert lines == EXPECTED.read_text(encoding="utf-8").splitlines()


def test_table_is_the_same_in_every_terminal():
    comparison = run_grid(grid(clusters=("ethernet-1g", "ethernet-10g")), RecordingProgress())
    assert printed(comparison, 40).split() == printed(comparison, 300).split()
    narrow = printed(comparison, 40).splitlines()
    assert narrow == printed(comparison, 120).splitlines()
    assert "ethernet-10g" in "".join(narrow)


def test_failures_are_listed_below_table():
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise DeadlockError("no rank can continue at t = 0.4 s\n  rank 0  waits")

    comparison = run_grid(grid(engine=FakeEngine(trouble)), RecordingProgress())
    text = unwrapped(printed(comparison))
    assert "failed" in text
    assert "fake:time=2,nbytes=4000 on ethernet-1g with 2 workers: no rank can continue at t = 0.4 s" in text
    assert len(comparison.failure_messages()) == 1


def test_cells_that_never_ran_are_counted():
    comparison = run_grid(grid(), RecordingProgress())
    comparison.results.pop()
    assert comparison.failure_messages() == ["1 of 2 runs did not start"]


def test_seeds_that_reach_the_target_are_counted():
    def reach(main, workers, run):
        reach_target(run, 3.0 if main.seed and main.strategy.time == 2.0 else None)

    options = {"engine": FakeEngine(reach), "target_loss": 1.5, "seeds": (0, 1, 2)}
    assert "only 2 of 3 seeds" in printed(run_grid(grid(**options), RecordingProgress()))


def test_a_target_has_its_column_note_and_winner():
    def reach(main, workers, run):
        seconds = None if main.strategy.time == 2.0 else 1.5
        reach_target(run, seconds)

    comparison = run_grid(grid(engine=FakeEngine(reach), target_loss=1.5, target_metric=0.9), RecordingProgress())
    text = " ".join(printed(comparison).split())
    assert "time to" in text and "target" in text and "at most 4 steps" in text
    rows = [line for line in printed(comparison).splitlines() if line.startswith("fake:time") and "  " in line]
    assert " 1.5 s " in rows[0] and " more than 8 s " in rows[1]
    assert "Evaluation time is not counted." in text
    assert comparison.verdicts[0].winner == "fake:time=1,nbytes=1000"


def test_codec_columns_appear_with_compression():
    def compress(main, workers, run):
        if main.strategy.time == 2.0:
            for log in run.logs:
                log.spans += [Span(mark.begin, mark.begin + 0.5, "compress", "") for mark in log.steps]

    plain, compressing = (
        printed(run_grid(grid(), RecordingProgress())),
        run_grid(grid(engine=FakeEngine(compress)), RecordingProgress()),
    )
    assert "codec" not in plain and "residual" not in plain
    text = printed(compressing)
    assert "residual" in text and "Codec: " in text
    columns = {
        column.header: list(column.cells) for column in runs_table(compressing.grid, compressing.results, True).columns
    }
    values = [columns[header] for header in ("codec\ns", "in flight\ns", "hidden\ns", "residual")]
    assert values == [["0", "0.5"], ["0.25", "1.25"], ["0", "0"], ["0 B", "0 B"]]


def test_lost_workers_are_reported():
    def lose(main, workers, run):
        if main.strategy.time == 2.0:
            run.lost = {1: "was killed by SIGKILL in step 2"}

    comparison = run_grid(grid(engine=FakeEngine(lose)), RecordingProgress())
    text = unwrapped(printed(comparison))
    assert "2, 1 lost" in text and not comparison.failed
    assert "2 workers: worker 1 was killed by SIGKILL in step 2; the others continued without it" in text
    assert [result.nodes.lost_workers for result in comparison.results] == [{}, {1: "was killed by SIGKILL in step 2"}]


def test_injected_faults_are_compared_with_fault_free_run():
    """The fake engine takes as long on a cluster with events, so both times are equal."""
    cluster = load_cluster("ethernet-1g").model_copy(
        update={"events": (InjectedFault(at=1.0, node=0, action="slows to 0.5"),)}
    )
    comparison = run_grid(grid(clusters=[cluster]), RecordingProgress())
    shown = printed(comparison)
    assert "without" in shown
    for result in comparison.results:
        assert result.timing.training_time == result.timing.training_time_without_events > 0
