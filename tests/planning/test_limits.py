"""Deadlines and budgets are judged by the range of a prediction, and prices come from one kind of provider."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.planning.limits import WIDE_RANGE_REASON, Limits, choose_job, explain_rejected_hardware
from geartrain.planning.quantities import parse_deadline
from geartrain.planning.rental_cost import SAME_COST_RATIO
from geartrain.simulator.cluster.amounts import parse_dollars
from geartrain.simulator.cluster.gpu_prices import load_list_prices
from geartrain.simulator.prediction.error_range import ErrorRange

ERRORS = ErrorRange(low=0.9, high=1.3, causes=())
JOB = {"workload": "gpt2:num_layers=2", "workers": 1, "batch": 8, "tokens": "1B", "framework": "transformers"}


def job(seconds, cost, *, tight=False, errors=ERRORS):
    mean = errors.mean if errors else 1
    return SimpleNamespace(
        hardware="1 x gpu",
        seconds=seconds,
        cost=cost,
        expected_seconds=seconds * mean,
        expected_cost=cost and cost * mean,
        time_range=errors and errors.around(seconds),
        cost_range=errors and cost and errors.around(cost),
        is_memory_tight=tight,
        length_assumption=None,
    )


@pytest.mark.parametrize(
    ("limit", "outcome"), [(131, "within"), (110, "may exceed"), (95, "may exceed"), (89, "exceeds")]
)
def test_limit_is_judged_by_the_range(limit, outcome):
    assert Limits(max_time=limit).outcome(job(100, 1)) == outcome
    assert Limits(budget=limit).outcome(job(1, 100)) == outcome


def test_unknown_error_or_price_is_never_within():
    assert Limits(max_time=1000).outcome(job(1, 1, errors=None)) == "not checked"
    assert Limits(budget=1000).outcome(job(1, None)) == "not checked"


AMOUNTS = st.floats(1, 100)


@given(st.lists(st.tuples(AMOUNTS, AMOUNTS), min_size=1, max_size=5), st.none() | AMOUNTS, st.none() | AMOUNTS)
def test_choice_is_the_best_job_whose_upper_end_is_within_the_limits(sizes, max_time, budget):
    def holds(item, factor):
        return factor * item.seconds <= (max_time or 1e9) and factor * item.cost <= (budget or 1e9)

    jobs = [job(*size) for size in sizes]
    limits = Limits(max_time=max_time, budget=budget)
    if not any(holds(item, ERRORS.low) for item in jobs):
        with pytest.raises(ConfigurationError):
            choose_job(jobs, limits)
        return
    chosen = choose_job(jobs, limits)
    safe = [item for item in jobs if holds(item, ERRORS.high)]
    if not safe:
        assert limits.outcome(chosen) == "may exceed"
    elif budget and not max_time:
        assert chosen in safe and chosen.expected_seconds == min(item.expected_seconds for item in safe)
    else:
        assert chosen in safe and chosen.expected_cost <= 1.02 * min(item.expected_cost for item in safe)


@pytest.mark.parametrize(("tight_cost", "is_chosen"), [(50, True), (95, False)])
def test_tight_plan_wins_only_by_a_margin(tight_cost, is_chosen):
    assert choose_job([job(1, tight_cost, tight=True), job(2, 100)], Limits()).is_memory_tight == is_chosen


def test_budget_buys_the_fastest_gpu_that_is_within_it():
    options = {**JOB, "gpu": "h100,a100", "price": "h100=20,a100=1"}
    fast, slow = gt.plan(**options).compared
    assert gt.plan(**options, budget=1.01 * fast.cost_range[1]).job.hardware == fast.hardware
    modest = gt.plan(**options, budget=fast.cost)
    assert modest.job.hardware == slow.hardware and list(modest.skipped.values()) == [[fast.hardware]]

    risky = gt.plan(**options, budget=slow.cost)
    assert [limit["outcome"] for limit in risky.as_json()["limits"]] == ["may exceed"]
    assert str(risky).startswith("No plan") and "May exceed" in risky.to_html()
    with pytest.raises(ConfigurationError) as caught:
        gt.plan(**options, budget=0.99 * slow.cost_range[0])
    assert Option("budget") in caught.value.options


@pytest.mark.extended
@pytest.mark.parametrize(
    "question",
    [
        {"workload": "llama3-8b:tuning=lora,seq_len=2048", "gpu": "rtx-pro-6000", "tokens": "100M", "batch": 16},
        {"workload": "llama3.2-1b", "gpu": "a100-40gb", "tokens": "100M", "batch": 8},
    ],
)
def test_no_count_on_the_page_is_cheaper_than_the_cheapest(question):
    result = gt.plan(**question)
    assert result.plan.best.ranks > 1, "the fewest GPUs that fit are not the cheapest here"
    for other in result.plan_other_counts():
        assert result.job.expected_cost <= SAME_COST_RATIO * other.expected_cost, other.hardware
    assert choose_job([*result.compared, *result.plan_other_counts()], Limits()) is result.job


@pytest.mark.parametrize(("tokens", "count"), [("10M", 1), ("1T", 8)])
def test_more_gpus_win_a_tie_unless_their_startup_costs_too_much(tokens, count):
    result = gt.plan(**{**JOB, "workers": None, "batch": 2048, "tokens": tokens}, gpu="h100")
    assert result.plan.best.ranks == count
    assert choose_job([*result.compared, *result.plan_other_counts()], Limits()) is result.job


def test_budget_pays_for_startup():
    """The steps take seconds, and five minutes cost $1 for each GPU."""
    result = gt.plan(**{**JOB, "workers": [1, 2, 8], "batch": 64, "tokens": "1M"}, gpu="h100", price=12, budget=4)
    assert result.plan.best.ranks == 2
    assert result.job.cost == pytest.approx(2, rel=0.01)
    assert result.job.cost_range == pytest.approx((2, 2), rel=0.01)


@pytest.mark.extended
def test_budget_buys_more_gpus_than_the_cheapest_count():
    result = gt.plan(**{**JOB, "workers": None, "batch": 64}, gpu="h100,a100", budget=1000)
    offered = [*result.compared, *result.plan_other_counts()]
    assert result.plan.best.ranks > 1

    assert result.job.seconds == min(item.seconds for item in offered)
    assert len({item.hardware for item in offered}) == len(offered)


@pytest.mark.parametrize(
    ("gpus", "price", "kind"),
    [
        ("h100,a100", None, "cloud"),
        ("h100,a100", "marketplace", "marketplace"),
        ("h100,rtx-4090", None, "marketplace"),
        ("h100,rtx-4090", "cloud", "cloud"),
    ],
)
def test_all_list_prices_are_of_one_kind_of_provider(gpus, price, kind):
    for item in gt.plan(**JOB, gpu=gpus, price=price).compared:
        assert item.hourly_gpu_price == load_list_prices(kind).get(item.plan.request.gpu)


@pytest.mark.parametrize(
    ("text", "usd"),
    [("$1,000", 1000), ("2.5", 2.5), ("1k", 1000), ("20 USD", 20), ("2,5", None), ("0", None), ("inf", None)],
)
def test_dollars_are_parsed(text, usd):
    assert parse_dollars(text) == usd


@pytest.mark.parametrize(
    ("text", "hours"),
    [("1h30m", 1.5), ("90 min", 1.5), ("2 hours", 2), ("1week", 168), ("04:30:00", 4.5), ("1-12:00:00", 36)],
)
def test_deadlines_are_parsed(text, hours):
    assert parse_deadline(text) == hours * 3600


@pytest.mark.parametrize("text", ["2", "1h30", "1 month", "5ms", "-1h"])
def test_unclear_deadline_is_rejected(text):
    with pytest.raises(ConfigurationError):
        parse_deadline(text)


def test_limits_are_repeated_as_given():
    deadline, budget = Limits(max_time=7 * 86_400, budget=12.5).judge(job(1, 1))
    assert "168 hours" in str(deadline) and "$12.50" in str(budget)


@pytest.mark.parametrize(("cost", "is_chosen"), [(12, False), (5, True)])
def test_wide_range_wins_only_if_its_mean_is_lower(cost, is_chosen):
    uncertain = job(9, cost, errors=ErrorRange(low=0.8, high=2.7, causes=()))
    jobs = [uncertain, job(10, 13)]
    chosen = choose_job(jobs, Limits())
    assert (chosen is uncertain) == is_chosen
    assert (WIDE_RANGE_REASON in explain_rejected_hardware(jobs, chosen, Limits())) != is_chosen


def test_conflicting_limits_are_both_named():
    with pytest.raises(ConfigurationError) as caught:
        choose_job([job(20, 12)], Limits(max_time=10, budget=10))
    assert caught.value.options == (Option("max_time"), Option("budget"))


def test_short_image_job_makes_enough_steps_on_any_count():
    result = gt.plan(workload="alexnet", gpu="h100", workers=[1, 2], examples="8k")
    assert [item.num_steps for item in result.compared] == [500, 500]
