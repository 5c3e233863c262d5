"""Tests of the planner's search against exhaustive evaluation, and of its explanations."""

import dataclasses
import itertools
import pickle
import re

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.auto.layout_search.evaluator import LayoutEvaluator
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.compare.conformance.claims import Claims
from geartrain.compare.search_space import SearchSpace
from geartrain.core.model.analysis.structure import Block
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.planning import explanation, reranking, scaling_bounds, search_space
from geartrain.planning.predictor import Predictor
from geartrain.planning.search import plan, tune_strategy_options
from geartrain.simulator.costs.parallel import ParallelCostModel
from geartrain.simulator.prediction.analytical import predict
from geartrain.strategies import STRATEGY_REGISTRY, general_strategies, parse
from tests.planning import builders


def all_option_combinations(name, ranks):
    """Yield every combination of a strategy's searched options."""
    settings = search_space.exact_search_space(parse(name))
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
    request = builders.plan_request(
        workload=builders.block_workload(flop=1e10), cluster=builders.cluster(rate), batch=8
    )
    found = plan(request)
    times = {}
    for name in ("ddp", "dear", "mg_wfbp", "peer_to_peer", "parameter_server"):
        for strategy in all_option_combinations(name, 4):
            try:
                times[str(strategy)] = predict(request.run_spec(strategy, 4, 8)).step_time
            except ConfigurationError:
                continue
    assert len(times) > 80
    assert found.best.step_time <= 1.01 * min(times.values())
    assert found.best.ranks == 4
    assert found.best.analytical == predict(request.run_spec(found.best.strategy, 4, 8))


def test_prediction_reuses_the_cost_that_a_layout_search_evaluated(monkeypatch):
    request = builders.plan_request(batch=8)
    layout = gt.Parallel(dp_shard=4)
    spec = request.run_spec(layout, 4, 8)
    expected = predict(spec)
    predictor = Predictor(request)
    LayoutEvaluator(predictor.costs, spec.placement(), 8, spec.framework_compute_model).evaluate(layout)
    monkeypatch.setattr(ParallelCostModel, "step_cost", lambda *arguments: pytest.fail("the cost was computed twice"))
    assert predictor(layout, 4, 8) == expected


@pytest.mark.extended
def test_plan_ranks_one_candidate_per_strategy():
    found = plan(builders.plan_request(batch=8))
    candidates = [found.best, *found.runners_up]
    names = [candidate.strategy.name for candidate in candidates]
    exact = ["bytescheduler", "ddp", "dear", "fsdp", "mg_wfbp", "parameter_server", "pbox", "peer_to_peer"]
    assert sorted(names) == exact
    assert [candidate.time_per_sample for candidate in candidates] == sorted(
        candidate.time_per_sample for candidate in candidates
    )
    rejected = dict(found.rejected)
    assert "switch that sums" in rejected["switchml"]
    assert {candidate.strategy.name for candidate in found.faster_inexact_candidates} <= set(
        search_space.convergence_changing_strategies()
    )


def test_only_exact_strategies_are_ranked_by_time():
    for name in search_space.sync_equivalent_strategies():
        if name != "single":
            limits = Claims.of(parse(name)).equivalences()
            assert any(limit.reference.name in ("ddp", "single") for limit in limits), name
            assert any(type(limit.special_case) is STRATEGY_REGISTRY[name].kind for limit in limits), name
    everything = {
        *search_space.sync_equivalent_strategies(),
        *search_space.unrankable_strategies(),
        *search_space.convergence_changing_strategies(),
    }
    assert everything == set(general_strategies())
    for name in search_space.sync_equivalent_strategies():
        for setting, values in SearchSpace.of(parse(name)).options.items():
            for value in values[:1]:
                assert isinstance(replace_options(parse(name), **{setting: value}), Strategy)


def test_values_that_change_learning_are_neither_predicted_nor_rejected():
    messages = []
    predictor = Predictor(builders.plan_request(cluster=builders.cluster("10 Mbit/s")), messages.append)
    best = tune_strategy_options(predictor, gt.DDP(), 4, 4)
    assert best.strategy.effect == "exact"
    assert any("exchange=" in message for message in messages)
    assert not any(re.search("codec|delay", text) for text in (*messages, *predictor.rejected))


@pytest.mark.parametrize("name", ["ddp", "local_sgd", "diloco", "powersgd", "top_k", "dpsgd", "sparta"])
def test_each_value_of_a_search_space_is_valid_with_some_others(name):
    space = SearchSpace.of(parse(name)).options
    longest_period = {"period": space["period"][-1]} if "period" in space else {}
    assert space
    for option, values in space.items():
        for value in values:
            assert getattr(replace_options(parse(name), **{**longest_period, option: value}), option) == value


@pytest.mark.extended
def test_very_slow_network_selects_single_worker():
    """Minutes of exchange for milliseconds of computing: one worker is faster than four."""
    found = plan(builders.plan_request(cluster=builders.cluster("1 Mbit/s", memory="4 GiB"), batch=4))
    assert (found.best.ranks, found.best.strategy.name) == (1, "single")
    assert any(note.startswith("workers: 1 of 4; with all of them") for note in found.notes)


@pytest.mark.extended
def test_workers_that_add_nothing_are_left_out():
    """Two more devices behind a slow link do not help, and the best strategy differs for two and four."""
    base = builders.cluster("1 Mbit/s", memory="4 GiB")
    inner = base.topology.model_copy(update={"intra_node": builders.cluster("100 Gbit/s").topology.link})
    pairs = base.nodes[0].model_copy(update={"devices_per_node": 2})
    cluster = base.model_copy(update={"nodes": (pairs,), "topology": inner})
    tried = []
    found = plan(builders.plan_request(cluster=cluster, batch=4), tried.append)
    assert found.best.ranks == 2
    assert any("with 4 worker" in message and message.endswith("local_sgd") for message in tried)
    assert all(candidate.time_per_sample < found.best.time_per_sample for candidate in found.faster_inexact_candidates)


def test_failed_simulation_does_not_use_up_a_slot(monkeypatch):
    request = builders.plan_request(batch=8, num_simulated=1)
    predictor = Predictor(request)
    first, second = (PlanCandidate(analytical=predictor(parse(text), 4, 8)) for text in ("mg_wfbp", "ddp"))
    real = reranking.simulate

    def simulate(spec, steps):
        if spec.strategy.name == "mg_wfbp":
            raise ConfigurationError("no shapes")
        return real(spec, steps=steps)

    monkeypatch.setattr(reranking, "simulate", simulate)
    found = reranking.rerank_by_simulation([first, second], predictor)
    assert [candidate.strategy.name for candidate in found if candidate.simulated] == ["ddp"]
    assert predictor.rejected["simulation of mg_wfbp"] == "no shapes"


@pytest.mark.slow
def test_min_efficiency_limits_worker_count():
    workload, cluster = builders.block_workload(flop=3e8), builders.cluster("10 Gbit/s", memory="64 GiB")
    request = builders.plan_request(cluster=cluster, batch=64, ranks=16, workload=workload)
    most = plan(request).best
    wanted = (most.analytical.efficiency + 1) / 2
    found = plan(dataclasses.replace(request, min_efficiency=wanted)).best
    assert most.analytical.efficiency < wanted <= found.analytical.efficiency
    assert 1 <= found.ranks < 16
    more = predict(request.run_spec(found.strategy, 2 * found.ranks, 64)) if found.ranks > 1 else None
    assert more is None or more.efficiency < wanted


def _notes(request, candidate):
    return list(explanation.plan_notes(Predictor(request), candidate, candidate))


def test_unreachable_efficiency_due_to_memory_raises():
    """One sample does not fit with an unsharded model, and sharding is less efficient."""
    with pytest.raises(ConfigurationError, match="fits in memory and reaches 100%"):
        plan(builders.plan_request(batch=4, cluster=builders.cluster(memory="300 MiB"), min_efficiency=0.9999))


def test_server_search_starts_from_the_count_that_hides_traffic():
    request = builders.plan_request(batch=8)
    alone = predict(request.run_spec(parse("ddp"), 4, 8)).compute
    size = 4 * (4 * 2**20 + 1024)
    assert explanation.required_servers(Predictor(request), 4, 8) == scaling_bounds.min_parameter_servers(
        size, 4, 1.25e9, alone
    )
    slow = builders.plan_request(batch=8, cluster=builders.cluster("1 Gbit/s"))
    first = PlanCandidate(analytical=predict(slow.run_spec(parse("ddp"), 4, 8)))
    assert any("takes 42 servers" in note and "more than there are" in note for note in _notes(slow, first))


def test_out_of_memory_error_gives_the_shortfall():
    request = builders.plan_request(cluster=builders.cluster(memory="64 MiB"), batch=4)
    with pytest.raises(InsufficientMemoryError) as caught:
        plan(request)
    error = caught.value
    assert 256 * builders.MIB < error.required_bytes < 320 * builders.MIB  # one sample's activations, and model state
    assert (error.available_bytes, error.missing_bytes) == (64 * builders.MIB, error.required_bytes - 64 * builders.MIB)
    again = pickle.loads(pickle.dumps(error))
    assert (str(again), again.required_bytes, again.available_bytes) == (
        str(error),
        error.required_bytes,
        error.available_bytes,
    )


@pytest.mark.extended
def test_model_too_large_for_one_device_selects_fsdp():
    """The 768 MiB of model state exceed one device, but a quarter of it fits on each of four."""
    parts = tuple(Block(modules=(f"block{index}",), shape=(1,), has_single_output=False) for index in range(4))
    large = dataclasses.replace(builders.block_workload(numel=2**24, activation=builders.MIB), blocks=parts)
    found = plan(builders.plan_request(workload=large, cluster=builders.cluster(memory="516 MiB"), batch=8))
    assert found.best.strategy.name == "fsdp"
    assert "needs 776 MiB" in dict(found.rejected)["ddp"]


@pytest.mark.parametrize("ranks", [1, 2])
def test_oversized_batch_uses_gradient_accumulation(ranks):
    """Sixteen samples need over 4 GiB; two need 512 MiB plus 64 MiB of state, and four do not fit."""
    found = plan(builders.plan_request(ranks=ranks, batch=16 * ranks))
    assert found.best.strategy.num_microbatches == 8
    assert found.best.batch == 16 * ranks


def test_invalid_batch_is_not_reported_as_out_of_memory():
    with pytest.raises(ConfigurationError, match="no way to train"):
        plan(builders.plan_request(batch=1))


@pytest.mark.extended
def test_the_best_are_simulated_and_reordered():
    request = builders.plan_request(batch=8, num_simulated=2)
    found = plan(request)
    candidates = [found.best, *found.runners_up]
    assert [candidate.simulated is not None for candidate in candidates[:3]] == [True, True, False]
    assert found.best.step_time <= candidates[1].step_time
    for candidate in candidates[:2]:
        assert candidate.step_time == pytest.approx(candidate.simulated.step_time, rel=1e-12)
        assert candidate.simulated.estimator == "simulated"


def test_large_job_is_corrected_by_smaller_simulation(monkeypatch):
    monkeypatch.setattr(reranking, "MAX_SIMULATED_RANKS", 2)
    request = builders.plan_request(batch=8, num_simulated=1)
    predictor = Predictor(request)
    first = PlanCandidate(analytical=predictor(parse("ddp"), 4, 8))
    (found,) = reranking.rerank_by_simulation([first], predictor)
    assert (found.simulated.spec.ranks, found.simulated.spec.batch) == (2, 4)
    analytical = predict(request.run_spec(parse("ddp"), 2, 4))
    assert found.step_time == pytest.approx(first.step_time * found.simulated.step_time / analytical.step_time)


@pytest.mark.extended
def test_inexact_strategies_are_listed_but_not_ranked():
    request = builders.plan_request(
        workload=builders.block_workload(flop=1e10), batch=8, cluster=builders.cluster("500 Mbit/s")
    )
    plain = plan(request)
    assert plain.best.strategy.name in search_space.sync_equivalent_strategies()
    assert "local_sgd" in {candidate.strategy.name for candidate in plain.faster_inexact_candidates}


@pytest.mark.extended
def test_inexact_strategies_are_evaluated_with_all_workers():
    """On these links one worker beats four synchronous workers, but not four that rarely average."""
    request = builders.plan_request(batch=4, cluster=builders.cluster("500 Mbit/s", memory="4 GiB"))
    plain = plan(request)
    assert plain.best.ranks == 1
    diloco = next(candidate for candidate in plain.faster_inexact_candidates if candidate.strategy.name == "diloco")
    assert diloco.ranks == 4
    assert diloco.analytical.throughput > plain.best.analytical.throughput


@pytest.mark.extended
def test_parameter_server_partition_is_searched():
    messages = []
    plan(builders.plan_request(batch=8), messages.append)
    assert any("parameter_server" in message and "partition=" in message for message in messages)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("optimizer", "width", "may_shard"), [(torch.optim.Adafactor, 512, False), (torch.optim.Muon, 32, True)]
)
def test_plan_for_an_optimizer_that_needs_whole_tensors_trains_as_printed(optimizer, width, may_shard):
    task = gt.Task(
        model=lambda: nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(4))),
        train_data=list(torch.ones(8, width)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: optimizer(model.parameters()),
    )
    plan = gt.plan(task=task, gpu="a100", workers=2, batch=8).plan
    assert (Predictor(plan.request)(gt.FSDP(), 2, 8) is not None) == may_shard
    for candidate in (plan.best, *plan.runners_up):
        gt.train(task, strategy=candidate.strategy, workers=2, batch=8, steps=1, engine="simulated")


def test_alternatives_added_later_are_those_of_a_new_search():
    request = builders.plan_request(batch=8, layouts_only=True, uniform_only=True)
    expected = plan(request)
    extended = plan(dataclasses.replace(request, num_alternatives=0)).with_alternatives()
    assert expected.runners_up
    assert [(item.label, item.step_time) for item in extended.runners_up] == [
        (item.label, item.step_time) for item in expected.runners_up
    ]
