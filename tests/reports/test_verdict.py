"""Which strategy wins, and what the verdict says about its own limits."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.core.results.run_result import Baseline
from geartrain.reports.entries import format_time_to_target, group_runs
from geartrain.reports.ranking import rank_runs
from geartrain.reports.verdict import CaveatKind, DoubtKind, LeadCause, MissedTarget
from geartrain.reports.verdict_text import render_verdict
from tests.run_results import make_result, with_fields

FAST = make_result(
    strategy="ddp",
    engine="simulated",
    cluster="ethernet-1g",
    workers=4,
    task="digits",
    subject="digits",
    batch=100,
    samples_per_step=100,
    timed_steps=3,
    step_time=0.010,
    compute=0.002,
    exposed_communication=0.008,
    max_bytes_sent=1e6,
    messages=6,
    analytical_step_time=0.010,
)
SLOW = with_fields(
    FAST, strategy="servers", step_time=0.030, exposed_communication=0.026, wait=0.002, max_bytes_sent=4e6
)
TIED = with_fields(FAST, strategy="ring", step_time=0.0102)
FAILED = with_fields(FAST, strategy="broken", step_time=0.001, error="rank 1 was killed")
LOSSY = FAST.with_setup(strategy="top_k", effect="lossy")
SINGLE = with_fields(FAST, strategy="single", workers=1, step_time=0.005)
TUNED_SINGLE = SINGLE.with_setup(is_tuned=True)
LOCAL = FAST.with_setup(config={"compute": "measured"})
UNSYNCHRONIZED = with_fields(FAST, strategy="diloco", step_time=0.002, steps_per_period=50, effect="local steps")


def verdict_of(*runs):
    (verdict,) = rank_runs(runs)
    return verdict


def reaching(run, *times):
    """Return `run` with a target, once for each seed, with the given times to it. None stops after 10 s."""
    return [
        with_fields(
            run, target_loss=0.1, seed=seed, seed_varies=len(times) > 1, time_to_target=time, training_time=10.0
        )
        for seed, time in enumerate(times)
    ]


def measured(run, *times):
    """Return `run` on real processes, once for each seed, with the given step times."""
    return [with_fields(run, engine="real", seed=seed, step_time=time) for seed, time in enumerate(times)]


def measured_to_target(run, *times):
    return [
        with_fields(seed, target_loss=0.1, time_to_target=100 * seed.timing.step_time) for seed in measured(run, *times)
    ]


def after(run, steps, period=1):
    """Return `run` with these steps to the target."""
    return with_fields(run, steps=200, timed_steps=100, steps_to_target=steps, steps_per_period=period)


def searching(run, *times):
    """Return two seeds of `run` for each of the learning-rate scales 1, 2, 3 and so on, with these times to target."""
    runs = []
    for scale, time in enumerate(times, start=1):
        runs += reaching(run.with_setup(lr_scale=scale), time, time)
    return runs


@pytest.mark.parametrize(
    ("runs", "outcome", "ranked"),
    [
        ([SLOW, FAST], "winner", ("ddp", "servers")),
        ([SLOW, FAILED, FAST], "winner", ("ddp", "servers")),
        ([SLOW, with_fields(FAST, workers=2, step_time=0.001), FAST], "winner", ("ddp", "servers")),
        ([FAST, TIED], "no winner", ("ddp", "ring")),
        ([SLOW, TIED, FAST], "no winner", ("ddp", "ring", "servers")),
        ([SLOW, FAST.with_memory(shortage="a rank needs more")], "no winner", ("ddp", "servers")),
        ([*reaching(FAST, None), *reaching(SLOW, None)], "no winner", ("ddp", "servers")),
        ([*reaching(FAST, 2.0), *reaching(UNSYNCHRONIZED, 1.0)], "not checked", ("diloco", "ddp")),
        ([FAST], "not checked", ("ddp",)),
        ([FAST, FAILED], "not checked", ("ddp",)),
        ([FAILED], "not checked", ()),
        ([UNSYNCHRONIZED], "not checked", ()),
        ([UNSYNCHRONIZED, SLOW, FAST], "not checked", ("ddp", "servers")),
        ([SLOW.with_setup(effect="lossy"), FAST], "not checked", ("ddp", "servers")),
        ([FAST, SLOW.with_setup(batch=400, samples_per_step=400)], "not checked", ("servers", "ddp")),
        ([*reaching(FAST, 3), *reaching(SLOW, 2)], "winner", ("servers", "ddp")),
        ([*reaching(FAST, None), *reaching(SLOW, 2)], "winner", ("servers",)),
        ([*reaching(FAST, 2), *reaching(FAILED, 1)], "not checked", ("ddp",)),
        # A lucky seed does not win.
        ([*reaching(FAST, 2, 3, 4), *reaching(SLOW, 1, 5, 6)], "no winner", ("ddp", "servers")),
        ([*reaching(FAST, 2), *reaching(LOSSY, 1)], "not checked", ("top_k", "ddp")),
        ([*reaching(FAST, 2), *reaching(LOSSY.replace(exact_as="top_k:density=1"), 1)], "winner", ("top_k", "ddp")),
        ([*reaching(FAST, 3, 4, 5), *reaching(LOSSY, 2, 3, 4)], "no winner", ("top_k", "ddp")),
        ([*reaching(FAST, 3, 4, 5), *reaching(SLOW, 2, 3, 4)], "winner", ("servers", "ddp")),
        ([*reaching(FAST, 7, 8, 9), *reaching(LOSSY, 2, 3, 4)], "winner", ("top_k", "ddp")),
        # The third can be too close as well.
        (
            [*reaching(FAST, 2, 2, 2), *reaching(SLOW, 3, 3, 3), *reaching(LOSSY, 1, 4, 9)],
            "no winner",
            ("ddp", "servers", "top_k"),
        ),
        # A baseline that ran out of steps has lost only if it trained for longer.
        ([*reaching(FAST, 2, 3, 4), *reaching(LOSSY, None, None, None)], "winner", ("ddp",)),
        ([*reaching(FAST, 20, 21, 22), *reaching(LOSSY, None, None, None)], "not checked", ("ddp",)),
        ([*reaching(FAST, 2, 3, 4), *reaching(LOSSY, 1, 1, None)], "not checked", ("ddp",)),
        # A baseline that meets the target at its first evaluation may have met it at any earlier time.
        (
            [
                *reaching(FAST, 1, 1, 1),
                *reaching(LOSSY.with_quality(evaluations={50: {}}, steps_to_target=50), 3, 3, 3),
            ],
            "not checked",
            ("ddp", "top_k"),
        ),
        ([*reaching(FAST, 2, 3, 4), *reaching(SLOW, 1, 1, 1)], "winner", ("servers", "ddp")),
        (
            [
                *reaching(FAST, 3, 3, 3),
                *reaching(LOSSY.with_quality(evaluations={50: {}}, steps_to_target=50), 3, 3, 3),
            ],
            "not checked",
            ("ddp", "top_k"),
        ),
        # An exact strategy may need fewer steps by luck, so it must also lead with its baseline's steps.
        ([*reaching(after(FAST, 20), 2), *reaching(after(SLOW, 30), 3)], "not checked", ("ddp", "servers")),
        ([*reaching(after(FAST, 20), 2), *reaching(after(SLOW, 30), 9)], "winner", ("ddp", "servers")),
        # A periodic strategy has its model only when the period ends.
        ([*reaching(after(LOSSY, 55, period=50), 2, 2), *reaching(FAST, 3, 3)], "not checked", ("top_k", "ddp")),
        ([*reaching(after(LOSSY, 95, period=50), 2, 2), *reaching(FAST, 3, 3)], "winner", ("top_k", "ddp")),
        # A baseline that still improves with its learning rate has not lost.
        ([*reaching(LOSSY, 1, 1), *searching(FAST, 5, 4, 3)], "not checked", ("top_k", "ddp")),
        ([*reaching(LOSSY, 1, 1), *searching(FAST, 5, 3, 4)], "winner", ("top_k", "ddp")),
        # A real clock is noisy, also for exact strategies.
        ([*measured(FAST, 5), *measured(SLOW, 6)], "not checked", ("ddp", "servers")),
        ([*measured(FAST, 4, 5, 6), *measured(SLOW, 5, 6, 7)], "not checked", ("ddp", "servers")),
        ([*measured(FAST, 1, 2, 3), *measured(SLOW, 5, 6, 7)], "winner", ("ddp", "servers")),
        ([*measured_to_target(FAST, 5), *measured_to_target(SLOW, 6)], "not checked", ("ddp", "servers")),
        ([*measured_to_target(FAST, 4, 6), *measured_to_target(SLOW, 5, 7)], "no winner", ("ddp", "servers")),
        ([*measured_to_target(FAST, 1, 2), *measured_to_target(SLOW, 7, 8)], "winner", ("ddp", "servers")),
        # One worker competes with any number.
        ([FAST, SINGLE], "winner", ("single", "ddp")),
        ([*reaching(FAST, 1), *reaching(SINGLE, 2)], "winner", ("ddp", "single")),
        ([*reaching(FAST, None), *reaching(SINGLE, 2)], "winner", ("single",)),
        # Measured operators differ from one comparison to the next.
        ([LOCAL, with_fields(LOCAL, strategy="ring", step_time=0.011)], "no winner", ("ddp", "ring")),
        ([LOCAL, with_fields(LOCAL, strategy="ring", step_time=0.013)], "winner", ("ddp", "ring")),
        ([*reaching(LOCAL, 1), *reaching(LOCAL.with_setup(strategy="ring"), 1.1)], "no winner", ("ddp", "ring")),
        # A strategy may leave a part of the first step to the second.
        ([FAST.replace(steps=1), SLOW.replace(steps=1)], "not checked", ()),
        # Seeds that change nothing count as one.
        (
            [*reaching(FAST.with_quality(losses={1: 2}), 2, 2), *reaching(LOSSY.with_quality(losses={1: 3}), 3, 3)],
            "not checked",
            ("ddp", "top_k"),
        ),
        # A lower training loss may only be that of smaller micro-batches.
        ([FAST.with_quality(losses={1: 1}), SLOW.with_quality(losses={1: 2})], "not checked", ("ddp", "servers")),
        # A shorter step does not win if it learns less.
        (
            [FAST.with_quality(metrics={"loss": 2}), SLOW.with_quality(metrics={"loss": 1})],
            "not checked",
            ("ddp", "servers"),
        ),
        ([FAST.with_quality(losses={1: 2}), SLOW.with_quality(losses={1: 1})], "not checked", ("ddp", "servers")),
        (
            [FAST.with_quality(metrics={"loss": 1}), SLOW.with_quality(metrics={"loss": 2})],
            "winner",
            ("ddp", "servers"),
        ),
        (
            [FAST.with_quality(metrics={"loss": -1}), SLOW.with_quality(metrics={"loss": -1})],
            "winner",
            ("ddp", "servers"),
        ),
        ([with_fields(FAST, target_metric=0.9, metrics={"precision": math.nan})], "not checked", ("ddp",)),
    ],
)
def test_outcome_and_scope(runs, outcome, ranked):
    verdict = verdict_of(*runs)
    assert (verdict.outcome, verdict.scope.ranked) == (outcome, ranked)
    assert verdict.winner == (ranked[0] if outcome == "winner" else None)
    assert ("wins" in render_verdict(verdict).headline) == (
        outcome == "winner" and verdict.beats_one_worker is not False
    )
    assert {*ranked, *verdict.scope.unranked} == {run.setup.strategy for run in runs}


@pytest.mark.parametrize("num_seeds", [2, 3, 5])
def test_equally_good_strategies_rarely_have_a_winner(num_seeds):
    generator = random.Random(0)
    winners = 0
    for _ in range(300):
        times = [generator.gauss(5, 1) for _ in range(2 * num_seeds)]
        verdict = verdict_of(*reaching(FAST, *times[:num_seeds]), *reaching(LOSSY, *times[num_seeds:]))
        winners += verdict.outcome == "winner"
    assert winners / 300 < 0.08


def test_wording():
    assert str(render_verdict(verdict_of(SLOW, FAST, FAILED))).splitlines() == [
        "ddp wins with 10 ms per step.",
        "It is 3 times as fast as servers: its busiest rank sends 1 MB per step instead of 4 MB.",
        "broken on ethernet-1g with 4 workers did not finish, so it is not ranked",
    ]


@pytest.mark.parametrize(
    ("changes", "cause", "values"),
    [
        ({"compute": 0.012}, LeadCause.COMPUTE, (0.002, 0.012)),
        ({"wait": 0.01}, LeadCause.WAIT, (0, 0.01)),
        ({"exposed_communication": 0.018, "messages": 14}, LeadCause.MESSAGES, (6, 14)),
        ({"exposed_communication": 0.018}, LeadCause.EXPOSED_COMMUNICATION, (0.008, 0.018)),
    ],
)
def test_reason_names_the_largest_difference(changes, cause, values):
    lead = verdict_of(FAST, with_fields(FAST, strategy="other", step_time=0.02, **changes)).lead
    assert (lead.baseline, lead.speedup, lead.cause) == ("other", 2, cause)
    assert (lead.value, lead.baseline_value) == values


def alone_in(seconds, runs, fits=True):
    return [run.replace(baseline=Baseline(seconds, fits)) for run in runs]


@pytest.mark.parametrize(
    ("runs", "speedup", "beats_one_worker"),
    [
        (alone_in(0.03, [SLOW, FAST]), 3, True),
        (alone_in(0.005, [SLOW, FAST]), 0.5, False),
        (alone_in(0.0102, [FAST]), 1.02, False),
        (alone_in(0.005, [FAST], fits=False), None, None),
        ([SLOW, FAST], None, None),
        # Its step time does not tell when one worker reaches a target.
        (alone_in(0.015, [*reaching(LOSSY, 2), *reaching(SLOW, 3)]), None, None),
        # An untuned worker can show only that the others are no faster.
        ([*reaching(FAST, 1), *reaching(SINGLE, 2)], None, None),
        ([*reaching(FAST, 2), *reaching(SINGLE, 1)], 0.5, False),
        ([*reaching(FAST, 1), *reaching(TUNED_SINGLE, 2)], 2, True),
    ],
)
def test_whether_distributing_beats_one_worker(runs, speedup, beats_one_worker):
    verdict = verdict_of(*runs)
    assert (verdict.speedup, verdict.beats_one_worker) == (pytest.approx(speedup), beats_one_worker)
    assert ("no faster" in render_verdict(verdict).headline) == (beats_one_worker is False)


def test_missed_target_is_reported():
    assert verdict_of(*reaching(FAST, None), *reaching(SLOW, None)).missed_target == MissedTarget(allowed_time=10)


def test_fewer_workers_that_reach_the_target_sooner_are_named():
    verdict = verdict_of(*reaching(FAST, 3), *reaching(SLOW, 4), *reaching(SLOW.with_setup(workers=2), 1))
    assert (verdict.winner, verdict.scope.workers) == ("ddp", 4)
    faster = verdict.faster_with_fewer_workers
    assert (faster.strategy, faster.workers, faster.time_to_target.mean) == ("servers", 2, 1)


@pytest.mark.parametrize(("samples", "is_named"), [(100, True), (25, False)])
def test_fewer_workers_with_more_throughput_are_named(samples, is_named):
    verdict = verdict_of(FAST, SLOW, with_fields(FAST, workers=1, step_time=0.005, samples_per_step=samples))
    assert (verdict.faster_with_fewer_workers is not None) == is_named


@pytest.mark.parametrize(
    ("runs", "kind", "strategy"),
    [
        ([FAILED], DoubtKind.NO_RUN_FINISHED, None),
        ([UNSYNCHRONIZED], DoubtKind.NO_RUN_TIMED, None),
        ([*reaching(FAST.with_memory(shortage="1 GB"), 1), *reaching(SLOW, 2)], DoubtKind.OUT_OF_MEMORY, None),
        ([*measured(FAST, 5), *measured(SLOW, 6)], DoubtKind.TIMED_ONCE, None),
        ([*measured(FAST, 4, 5, 6), *measured(SLOW, 5, 6, 7)], DoubtKind.WITHIN_TIMING_NOISE, "servers"),
        ([*reaching(FAST, 2), *reaching(LOSSY, 1)], DoubtKind.ONE_SEED, None),
        ([*reaching(FAST, 2), *reaching(UNSYNCHRONIZED, 1)], DoubtKind.TARGET_IN_FIRST_PERIOD, None),
        ([*reaching(LOSSY, 1, 1), *searching(FAST, 5, 4, 3)], DoubtKind.UNTUNED_LEARNING_RATE, "ddp"),
        ([*reaching(after(LOSSY, 55, period=50), 2, 2), *reaching(FAST, 3, 3)], DoubtKind.INTERPOLATED_LEAD, "ddp"),
        ([*reaching(FAST, 1), *reaching(SLOW.replace(resumed_from=5), 2)], DoubtKind.RESUMED, "servers"),
        # More steps help only if the baseline can still catch up.
        ([*reaching(FAST, 20, 20), *reaching(LOSSY, None, None)], DoubtKind.STOPPED_RUN_MAY_WIN, None),
        ([*reaching(FAST, 2, 2), *reaching(LOSSY, 1, None)], DoubtKind.STOPPED_RUN_MAY_TIE, None),
        ([*reaching(FAST, 2, 2), *reaching(LOSSY, 3, None)], DoubtKind.WITHIN_SEED_SPREAD, "top_k"),
    ],
)
def test_doubt_says_why_there_is_no_winner(runs, kind, strategy):
    verdict = verdict_of(*runs)
    assert (verdict.winner, verdict.doubt.kind, verdict.doubt.strategy) == (None, kind, strategy)
    assert "None" not in str(render_verdict(verdict))


def test_warning_names_its_strategies_unless_all_have_it():
    verdict = verdict_of(FAST.replace(warnings=("a", "b")), SLOW.replace(warnings=("a",)))
    assert [(warning.subject, warning.message) for warning in verdict.warnings] == [("", "a"), ("ddp", "b")]


def test_strategy_is_judged_at_its_best_learning_rate():
    search = [*reaching(SLOW.with_setup(lr_scale=1.0), 9), *reaching(SLOW.with_setup(lr_scale=2.0), 1)]
    verdict = verdict_of(*reaching(FAST, 3), *search, *reaching(with_fields(SLOW, lr_scale=4.0, error="NaN"), None))
    assert (verdict.winner, verdict.ranking[0].lr_scale, verdict.warnings) == ("servers", 2.0, ())
    (warning,) = verdict_of(*search).warnings
    assert (warning.kind, warning.lr_scale) == (CaveatKind.LEARNING_RATE_AT_EDGE, 2.0)


@pytest.mark.parametrize(("name", "scale", "warns"), [("val_error_rate", 2, False), ("brier", 3, True)])
def test_search_does_not_silently_maximize_an_error(name, scale, warns):
    search = []
    for lr_scale, error in enumerate([0.2, 0.1, 0.4, 0.3], start=1):
        metrics = {name: error, "loss": 2 * error}
        search.append(with_fields(FAST, lr_scale=lr_scale, metrics=metrics, lower_is_better=("error",)))
    verdict = verdict_of(*search)
    assert (verdict.ranking[0].lr_scale, bool(verdict.warnings)) == (scale, warns)


@pytest.mark.parametrize(("steps", "text"), [(10, "<2 s"), (15, "2 s")])
def test_time_of_the_first_evaluation_is_shown_as_a_bound(steps, text):
    run = FAST.with_quality(evaluations={10: {}, 20: {}}, steps_to_target=steps)
    assert format_time_to_target(reaching(run, 2)) == text


def test_only_comparable_runs_are_ranked_together():
    others = [SLOW.with_setup(cluster="ethernet-10g"), SLOW.with_setup(subject="digits:width=8"), *reaching(SLOW, 1)]
    assert [verdict.scope.ranked for verdict in rank_runs([FAST, *others])] == [("ddp",), *[("servers",)] * 3]


def test_group_titles_name_the_fields_that_vary():
    real = FAST.with_setup(engine="real", cluster="local")
    assert [group.title for group in group_runs([FAST, SLOW])] == [""]
    assert [group.title for group in group_runs([FAST, real])] == ["ethernet-1g, simulated", "local, real"]


@given(
    st.permutations(
        [FAST, SLOW, FAILED, with_fields(SLOW, strategy="slowest", step_time=1.0), FAST.with_setup(workers=2)]
    )
)
def test_order_of_the_runs_does_not_change_the_answer(runs):
    verdict = verdict_of(*runs)
    assert (verdict.winner, verdict.scope.ranked) == ("ddp", ("ddp", "servers", "slowest"))


def stopped(run, seconds, **values):
    """Return two seeds of `run` that ended after `seconds` without reaching the target."""
    return [with_fields(seed, training_time=seconds, steps=50, **values) for seed in reaching(run, None, None)]


@pytest.mark.parametrize(
    ("baseline", "outcome", "beats_one_worker"),
    [
        (stopped(LOSSY, 9), "winner", False),
        (stopped(LOSSY, 1), "not checked", None),
        (stopped(LOSSY, 1, error="stopped", interrupted=True), "not checked", None),
        (stopped(LOSSY, 1, error="the data has ended"), "not checked", None),
        (stopped(LOSSY, 1, error="NaN", diverged=True), "winner", False),
        (stopped(LOSSY.with_setup(workers=8), 1), "not checked", None),
        # Its other batch size has lost, but this one may not have.
        (
            [
                *reaching(LOSSY.with_setup(batch_varies=True), 8, 8),
                *stopped(LOSSY.with_setup(batch_varies=True, batch=10), 1),
            ],
            "not checked",
            None,
        ),
    ],
)
def test_no_claim_rests_on_a_run_that_was_cut_short(baseline, outcome, beats_one_worker):
    verdict = verdict_of(*reaching(SINGLE, 2, 2), *reaching(FAST, 4, 4), *baseline)
    assert (verdict.outcome, verdict.beats_one_worker) == (outcome, beats_one_worker)


@pytest.mark.parametrize(("seconds", "beats_one_worker"), [(1, None), (9, True)])
def test_one_worker_that_was_cut_short_gives_at_most_a_bound(seconds, beats_one_worker):
    verdict = verdict_of(*alone_in(0.005, reaching(FAST, 4, 4)), *stopped(TUNED_SINGLE, seconds))
    assert (verdict.beats_one_worker, verdict.speedup, verdict.one_worker) == (beats_one_worker, None, None)


@pytest.mark.parametrize("seconds_alone", [2, 9])
def test_clients_get_no_speedup_to_a_target(seconds_alone):
    runs = [*reaching(TUNED_SINGLE, seconds_alone, seconds_alone), *reaching(FAST, 4, 4)]
    verdict = verdict_of(*(run.with_setup(has_clients=True) for run in runs))
    assert (verdict.beats_one_worker, verdict.speedup) == (None, None)
