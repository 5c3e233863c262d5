from geartrain.core.trace.rank_log import BlockedInterval
from geartrain.core.trace.summary import summarise
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from tests.core.trace.logs import rank, record, straggler_run


def test_summary_names_slowest_rank_and_longest_stall():
    run = straggler_run()
    assert summarise(run, compute_run_time_breakdown(run))["sentence"] == (
        "Slowest is rank 1: 10 s, 70% of it computing; longest stall 3 s, in all_reduce "
        "with rank 0; others waited 3 s in total for it."
    )


def test_summary_names_awaited_rank():
    run = straggler_run()
    run.logs[0].end = 20.0
    assert summarise(run, compute_run_time_breakdown(run))["sentence"] == (
        "Slowest is rank 0: 20 s, 70% of it computing; longest wait 3 s, in all_reduce for rank 1."
    )


def test_summary_explains_tie_between_ranks():
    """Rank 0 ends 0.5 % later but stalled, whereas rank 1 did not."""
    waited = rank(0, blocked=[BlockedInterval(1.0, 3.0, None, "", "queue")])
    waited.end = 10.05
    other = rank(1)
    run = record(waited, other)
    begin = "Slowest is rank 1 (it waited least of those that ended within 1%): 10 s, "
    assert summarise(run, compute_run_time_breakdown(run))["sentence"].startswith(begin)


def test_summary_without_stalls_says_never_waited():
    run = record(rank(0))
    assert summarise(run, compute_run_time_breakdown(run))["sentence"].endswith(
        "100% of it computing; it never waited."
    )
    assert summarise(record(), compute_run_time_breakdown(record()))["sentence"] == "No rank has run."
