"""Tests of the planner's choice of batch sizes, with and without activation checkpointing."""

from dataclasses import replace

import pytest

from geartrain.auto.layout_search.space import LayoutSearchSpace
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.planning import batch_size
from geartrain.planning.predictor import Predictor
from geartrain.planning.search import search
from geartrain.simulator.models.workload_options import parse_workload_spec, resolve_workload_options
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.workload.transforms import with_activation_checkpointing
from geartrain.strategies import parse
from tests.planning import builders

SMALL_GPT = "gpt2:num_layers=8,hidden_size=96,vocab_size=128,dtype=fp32"


@pytest.mark.parametrize("ranks", [1, 4])
def test_batches_grow_further_with_the_checkpointing_option_of_the_strategy(ranks):
    workload = get_workload(SMALL_GPT)
    request = builders.plan_request(workload=workload, ranks=ranks)
    plans = batch_size.feasible_batch_plans(Predictor(request), ranks)
    kept = [plan for plan in plans if not plan.recomputes]
    recomputed = plans[len(kept) :]
    assert kept and recomputed
    for plan in recomputed:
        assert plan.recomputes and plan.prediction.fits
        assert plan.prediction.spec.strategy.activation_checkpoint == "full"
        assert plan.prediction.spec.workload is workload

    request = replace(request, layout_space=LayoutSearchSpace(checkpoints=("none",)))
    assert batch_size.feasible_batch_plans(Predictor(request), ranks) == tuple(kept)


@pytest.mark.extended
def test_server_strategy_is_checkpointed_if_the_batch_does_not_fit_otherwise():
    request = builders.plan_request(workload=get_workload(SMALL_GPT), ranks=2, batch=48)
    predict = Predictor(request)
    assert not predict(parse("pbox"), 2, 48).fits
    (candidate,) = [found for found in search(predict, 2, batches=()) if found.strategy.name == "pbox"]
    assert candidate.activation_checkpoint and candidate.analytical.fits
    simulated = simulate(candidate.analytical.spec)
    assert simulated.compute == pytest.approx(candidate.analytical.compute, rel=0.001)


def test_without_recompute_batches_stop_when_memory_is_full():
    """On a 1 GiB device with 48 MiB of model state, a sample saves 256 MiB."""
    request = builders.plan_request(layout_space=LayoutSearchSpace(checkpoints=("none",)))
    plans = batch_size.feasible_batch_plans(Predictor(request), 4)
    assert [(plan.local_batch_size, plan.recomputes) for plan in plans] == [(1, False), (2, False), (3, False)]


@pytest.mark.parametrize(("bandwidth", "local_batch"), [("1000 Gbit/s", 1), ("1 Gbit/s", 3)])
def test_shortlist_picks_smallest_near_best_batch(bandwidth, local_batch):
    """A larger batch gains nothing if communication is free."""
    layouts = LayoutSearchSpace(checkpoints=("none",))
    request = builders.plan_request(cluster=builders.cluster(bandwidth), layout_space=layouts)
    plans = batch_size.feasible_batch_plans(Predictor(request), 4)
    assert [plan.local_batch_size for plan in batch_size.shortlist_batch_plans(plans)] == [local_batch]


def test_blocks_can_be_checkpointed_by_index():
    base = builders.block_workload()
    some, every = with_activation_checkpointing(base, "0+2-3"), with_activation_checkpointing(base, "blocks")
    assert some.layers[:2] == every.layers[:2]
    assert some.layers[2:4] == base.layers[2:4]
    assert some.layers[4:8] == every.layers[4:8]
    assert with_activation_checkpointing(base, "0-3").layers == every.layers
    with pytest.raises(ConfigurationError, match="4 block"):
        with_activation_checkpointing(base, "2-4")
    with pytest.raises(UnknownNameError):
        with_activation_checkpointing(base, "0-")


def test_block_ranges_parse_as_workload_option():
    spec = parse_workload_spec("gpt2:activation_checkpoint=0-3+7,seq_len=512")
    assert resolve_workload_options(spec).activation_checkpoint == "0-3+7"
    with pytest.raises(UnknownNameError):
        resolve_workload_options(parse_workload_spec("gpt2:activation_checkpoint=some"))
