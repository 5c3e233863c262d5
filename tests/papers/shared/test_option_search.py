"""Tests of the search of an exact strategy's options, against exhaustive evaluation."""

import itertools

import pytest

import geartrain as gt
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.common.errors import ConfigurationError
from geartrain.core.strategy_parser import replace_options
from geartrain.papers.shared.option_search import exact_search_space, server_counts_to_try, tune_strategy_options
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies import parse
from tests.auto.layout_search import builders


def make_predictor(**changes):
    return LayoutPredictor(builders.layout_request(**changes))


def all_option_combinations(name, ranks):
    """Yield every combination of a strategy's searched options."""
    settings = exact_search_space(parse(name))
    if "servers" in settings:
        settings["servers"] = range(1, 2 * ranks + 1)
    for values in itertools.product(*settings.values()):
        try:
            yield replace_options(parse(name), **dict(zip(settings, values, strict=True)))
        except ConfigurationError:
            continue


@pytest.mark.extended
@pytest.mark.parametrize("rate", ["1 Gbit/s", "25 Gbit/s"])
def test_search_is_close_to_exhaustive_optimum(rate):
    predict = make_predictor(workload=builders.block_workload(flop=1e10), cluster=builders.cluster(rate))
    for name in ("ddp", "dear", "parameter_server"):
        predictions = [predict(strategy, 4, 8) for strategy in all_option_combinations(name, 4)]
        optimum = min(prediction.step_time for prediction in predictions if prediction)
        assert tune_strategy_options(predict, parse(name), 4, 8).step_time <= 1.01 * optimum, name


def test_values_that_change_learning_are_not_chosen():
    best = tune_strategy_options(make_predictor(cluster=builders.cluster("10 Mbit/s")), gt.DDP(), 4, 4)
    assert best.spec.strategy.effect == "exact"


@pytest.mark.parametrize("name", ["ddp", "local_sgd", "diloco", "powersgd", "top_k", "dpsgd", "sparta"])
def test_each_value_of_a_search_space_is_valid_with_some_others(name):
    space = SearchSpace.of(parse(name)).options
    longest_period = {"period": space["period"][-1]} if "period" in space else {}
    assert space
    for option, values in space.items():
        for value in values:
            assert getattr(replace_options(parse(name), **{**longest_period, option: value}), option) == value


def test_server_counts_surround_the_one_that_hides_traffic():
    """Four workers move 134 MB in the 26 ms of a step, which takes 4.2 links of 10 Gbit/s."""
    assert server_counts_to_try(make_predictor(), 4, 8) == [1, 4, 5, 6]


def test_oversized_batch_uses_gradient_accumulation():
    """Sixteen samples need over 4 GiB; two need 512 MiB plus 64 MiB of state, and four do not fit."""
    assert tune_strategy_options(make_predictor(), gt.DDP(), 2, 32).spec.strategy.num_microbatches == 8
