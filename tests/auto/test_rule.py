"""The rule of `auto`, on step times that are made up and on simulated links."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.auto import rule
from geartrain.auto.choice import parse_choice
from geartrain.auto.rule import Estimate, choose
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.step_cost import Cost
from geartrain.strategies import parse
from tests.docs.pages import PAGES
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload


def inexact(step_time, step_factor=1.0):
    return Estimate(step_time=step_time, step_factor=step_factor, is_exact=False)


@pytest.mark.parametrize(("exact_time", "expected"), [(1.0, 0), (1.24, 0), (1.26, 1)])
def test_exact_training_stays_while_it_costs_little(exact_time, expected):
    assert choose([Estimate(step_time=exact_time), inexact(1.0)]) == expected


def test_a_shorter_step_must_outweigh_the_further_steps():
    assert choose([Estimate(step_time=2.0), inexact(1.0, step_factor=1.7)]) == 0
    assert choose([Estimate(step_time=2.0), inexact(1.5), inexact(1.0, step_factor=1.7)]) == 1


def test_a_candidate_must_not_lose_at_the_pessimistic_end():
    risky = inexact(1.0, step_factor=2.0)
    assert choose([Estimate(step_time=4.0), risky]) == 0
    assert choose([Estimate(step_time=4.0), inexact(3.0), risky]) == 1
    assert choose([Estimate(step_time=4.3), inexact(3.0), risky]) == 2


@pytest.mark.parametrize(
    ("options", "replicas", "steps", "measured_increase", "measured_factor"),
    [("period=9", 2, 128, 0.009, 1.047), ("period=6", 8, 128, 0.195, 1.68), ("period=12,delay=2", 4, 320, 0.104, 1.85)],
)
def test_the_ranges_cover_the_extremes_of_the_benchmark(options, replicas, steps, measured_increase, measured_factor):
    factor = rule.step_factor(parse(f"local_sgd:{options}"), replicas=replicas)
    low, high = rule.step_factor_range(factor)
    assert low < measured_factor < high
    low, high = rule.loss_increase_range(rule.loss_increase_at(factor, steps=steps))
    assert low < measured_increase < high


def test_the_mildest_wins_among_those_that_are_about_as_fast():
    assert choose([Estimate(step_time=9.0), inexact(1.2), inexact(1.09), inexact(1.0)]) == 2
    assert choose([Estimate(step_time=1.05), Estimate(step_time=1.0)]) == 0
    assert choose([Estimate(step_time=1.2), Estimate(step_time=1.0)]) == 1


def link(transfer, latency=0.0, commit=0.0, copies=0.0):
    """Return a predictor for steps of one second. `latency` and `commit` are per round, the others per period."""

    def predict(stream):
        exposed = max(0.0, transfer + stream.fragments * (latency - stream.delay))
        return Cost(
            compute=1 + copies / stream.period,
            exposed_communication=exposed / stream.period,
            wait=stream.fragments * commit / stream.period,
        )

    return predict


def size_stream(predict, steps=1000):
    return rule.size_stream(predict, steps=steps, replicas=4)


@pytest.mark.parametrize("transfer", [3, 10, 30])
def test_a_stream_fills_the_link_and_never_waits(transfer):
    stream = size_stream(link(transfer))
    assert (stream.period, stream.fragments, stream.delay) == (transfer, transfer, 1)


def test_costly_rounds_are_rarer():
    assert size_stream(link(10, latency=3)).fragments < 5
    assert size_stream(link(10, commit=1)).fragments < 5
    assert size_stream(link(3, copies=5)).period > 10


def test_a_short_run_or_a_job_without_local_steps_has_no_stream():
    assert size_stream(link(10), steps=15) is None
    assert size_stream(lambda stream: None) is None


@settings(max_examples=25, deadline=None)
@given(st.floats(0, 1000), st.floats(0, 20), st.integers(16, 1000), st.integers(1, 8))
def test_every_candidate_fits_any_job_and_can_be_resumed(transfer, latency, steps, divisor):
    candidates = rule.exchange_candidates(link(transfer, latency), steps=steps, replicas=4)
    shortened = rule.with_period(candidates[-1], max(1, candidates[-1].period // divisor))
    for exchange in [*candidates, shortened, rule.FALLBACK]:
        assert exchange.requirements.attachable and exchange.supports_elastic
        assert rule.MIN_PERIODS * exchange.steps_per_period <= steps
        assert parse_choice(str(exchange)) == exchange


@pytest.mark.extended
def test_a_stream_hides_the_exchange_of_a_model_with_one_tensor():
    network = cluster(80)  # in 2.25 bits, the model takes 5.6 steps
    stream = size_stream(lambda each: CostModel.of(each).step_cost(workload(), Placement(network, 4), BATCH))
    assert stream.period == 6
    assert round_time(str(stream), network) == pytest.approx(6 * local_step_time(network), rel=0.02)


def test_the_expected_loss_grows_with_the_replicas_and_falls_with_the_steps():
    stream = parse("local_sgd:period=8")
    increase = rule.loss_increase(stream, steps=300, replicas=4)
    assert 0 < rule.loss_increase(stream, steps=3000, replicas=4) < increase
    assert rule.loss_increase(stream, steps=300, replicas=8) > increase
    assert rule.loss_increase(stream, steps=300, replicas=1) == 0
    assert rule.loss_increase(parse("ddp"), steps=300, replicas=4) == 0


@pytest.mark.parametrize("period", [8, 32])
def test_the_page_prints_the_factors(period):
    (row,) = re.findall(rf"^\| {period} \| (.+) \|$", PAGES["train/auto.md"], re.MULTILINE)
    stream = parse(f"local_sgd:period={period}")
    assert row.split(" | ") == [f"{rule.step_factor(stream, replicas=count):.1f}" for count in (2, 4, 16)]
