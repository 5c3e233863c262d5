from dataclasses import replace

import pytest

from geartrain.report.loader import SavedRun
from geartrain.report.summary import group_runs, report_title, summarize_runs

FAST = SavedRun(
    strategy="ddp",
    engine="simulated",
    cluster="ethernet-1g",
    workers=4,
    subject="digits",
    batch=100,
    step_time=0.010,
    compute=0.002,
    exposed=0.008,
    wait=0.0,
    max_bytes_sent=1e6,
    messages=6,
    analytical_step_time=0.010,
)
SLOW = replace(FAST, strategy="parameter_server", step_time=0.030, exposed=0.026, wait=0.002, max_bytes_sent=4e6)


def summary_sentences(*runs):
    return [sentence for group in summarize_runs(runs) for sentence in group]


def test_summary_names_the_fastest_run_and_explains_the_gap():
    first, slowdown, bottleneck, model_error = summary_sentences(SLOW, FAST)
    assert first == "ddp is fastest on ethernet-1g with 4 workers: 10 ms per step (10,000 samples per second)."
    assert slowdown == (
        "parameter_server takes 3 times as long. Of the additional 20 ms, 90% is exposed communication; "
        "its busiest rank sends 4 MB per step instead of 1 MB."
    )
    assert bottleneck == (
        "The bottleneck of ddp is exposed communication: 80.0% of its step (compute 20.0%, wait 0.0%)."
    )
    assert "at most 200.0% (parameter_server" in model_error


def test_message_count_explains_the_gap_if_bytes_are_equal():
    chatty = replace(FAST, strategy="peer_to_peer", step_time=0.020, exposed=0.018, messages=14)
    assert "a worker sends 14 messages per step instead of 6" in summary_sentences(FAST, chatty)[1]


def test_similar_speeds_are_a_tie():
    assert "About as fast: ring." in summary_sentences(FAST, replace(FAST, strategy="ring", step_time=0.0102))


def test_tie_names_at_most_three_strategies():
    equals = [replace(FAST, strategy=f"s{i}") for i in range(6)]
    assert "About as fast: s0, s1, s2 and 3 more." in summary_sentences(FAST, *equals)


def test_interrupted_run_cannot_win():
    interrupted = replace(FAST, strategy="ring", step_time=0.001, error="interrupted")
    assert summary_sentences(SLOW, interrupted)[0].startswith(
        "parameter_server on ethernet-1g with 4 workers: 30 ms per step"
    )


def test_different_batch_sizes_are_compared_per_sample():
    double = replace(FAST, strategy="large", batch=400, step_time=0.020)
    first, slowdown, *_ = summary_sentences(FAST, double)
    assert "large is fastest" in first
    assert slowdown.startswith("ddp takes 2 times as long")


def test_agreement_with_the_analytical_model_is_reported():
    assert summary_sentences(FAST)[-1] == "All step times are within 0.05 % of their analytical models."


def test_balanced_step_has_no_bottleneck():
    even = replace(FAST, compute=0.004, exposed=0.003, wait=0.003)
    assert any(sentence.startswith("ddp has no single bottleneck") for sentence in summary_sentences(even))


def test_first_run_to_reach_the_target_is_named():
    runs = [replace(FAST, time_to_target=3.0), replace(SLOW, time_to_target=2.0)]
    assert summary_sentences(*runs)[0] == (
        "parameter_server reaches the target first on ethernet-1g: after 2 s, with 4 workers. 2 of 2 runs reach it."
    )


def with_seeds(run, *times):
    return [
        replace(run, strategy=f"{run.strategy}, seed {seed}", seed=seed, time_to_target=time)
        for seed, time in enumerate(times)
    ]


@pytest.mark.parametrize(
    ("times", "answer"),
    [
        ((1, 5, 6), "ddp and parameter_server are too close to call"),
        ((1, 1, None), "ddp reaches the target first on ethernet-1g: after 3.00 +/- 1.00 s"),
        ((1, 1, 1), "parameter_server reaches the target first on ethernet-1g: after 1 s,"),
    ],
)
def test_seeds_are_averaged_so_that_a_lucky_one_does_not_win(times, answer):
    assert summary_sentences(*with_seeds(FAST, 2, 3, 4), *with_seeds(SLOW, *times))[0].startswith(answer)


def test_unreached_target_is_reported():
    raw = {"config": {"targets": {"loss": 0.1}}}
    assert (
        summary_sentences(replace(FAST, raw_json=raw), replace(SLOW, raw_json=raw))[1] == "No run reached the target."
    )
    assert "No run reached the target." not in summary_sentences(FAST, SLOW)


def test_failed_runs_are_listed():
    failed = replace(FAST, strategy="ring", step_time=None, error="RankFailed")
    assert "1 of 2 runs failed or ended early: ring. The errors are below the table." in summary_sentences(FAST, failed)
    assert "2 of 3 runs failed or ended early: ring (2 times). The errors are below the table." in summary_sentences(
        FAST, failed, failed
    )


def test_summary_without_finished_runs():
    assert summary_sentences(replace(FAST, step_time=None))[0] == "No run finished, so there is nothing to compare."


def test_group_titles_name_the_fields_that_vary():
    real = replace(FAST, engine="real", cluster="local")
    assert [group.title for group in group_runs([FAST, SLOW])] == [""]
    assert [group.title for group in group_runs([FAST, real])] == ["ethernet-1g, simulated", "local, real"]
    failed = SavedRun(strategy="ring", engine="real", cluster="local", workers=4)
    assert [len(group.runs) for group in group_runs([FAST, real, failed])] == [1, 2]


def test_title_names_task_cluster_and_engine():
    assert (
        report_title([replace(FAST, raw_json={"virtual": True})])
        == "digits on ethernet-1g, simulated engine (virtual time)"
    )
