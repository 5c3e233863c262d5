"""Tests of the cost model of `cached_gear` against the cache and the simulator, and of its use by searches."""

from functools import cache
from statistics import fmean

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.compare.search.candidate import Candidate
from geartrain.compare.search.exact import TimeEstimate
from geartrain.compare.search.shortlist import shortlist
from geartrain.compare.search.space import StepPredictor, list_families
from geartrain.papers.gear_training.cached_gear.cache import ItemCache
from geartrain.papers.gear_training.cached_gear.cost import expected_items
from geartrain.papers.gear_training.experiment import CLUSTER
from geartrain.papers.gear_training.workload import ItemPopularity
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from tests.item_tasks import tiny_item_task

NUM_ITEMS = 60
BATCH = 64


@pytest.mark.parametrize(("ttl", "accumulate"), [(1, 1), (1, 4), (5, 3), (20, 8), (3, 300)])
def test_expected_items_match_the_cache_on_random_uses(ttl, accumulate):
    rates = np.repeat([0.1, 0.7, 6.0], [20, 8, 2])
    item_cache = ItemCache(ttl, accumulate)
    plans = []
    for uses in np.random.default_rng(0).poisson(rates, (4000, len(rates))):
        plans.append(item_cache.plan_lookup(np.repeat(np.arange(len(rates)), uses).tolist()))
        item_cache.end_step()
    popularity = ItemPopularity(uses_per_sample=(0.01, 0.07, 0.6), num_items=(20, 8, 2))
    expected = expected_items(popularity, 10, ttl, accumulate)
    assert expected.due == pytest.approx(fmean(len(plan.due) for plan in plans), rel=0.03, abs=0.006)
    assert expected.expired == pytest.approx(fmean(len(plan.expired) for plan in plans), rel=0.03)


class TwoTowers(nn.Module):
    """An item costs as much as an image of 64 patches."""

    def __init__(self):
        super().__init__()
        patches = torch.randn(NUM_ITEMS, 64, 16, generator=torch.Generator().manual_seed(0))
        layers = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.Linear(64, 8))
        self.items = gt.ItemEncoder(layers, patches, pool=lambda output: output.mean(1))
        self.users = nn.Linear(4, 8)

    def forward(self, users, items):
        return (self.users(users) * self.items(items)).sum(1)


@cache
def two_tower_task():
    generator = torch.Generator().manual_seed(0)
    items = torch.multinomial(1 / torch.arange(3.0, NUM_ITEMS + 3), 4096, replacement=True, generator=generator)
    users = torch.randn(4096, 4, generator=generator)
    return gt.ItemEncoderTask(
        encoder="items",
        model=TwoTowers,
        train_data=TensorDataset(users, items, users[:, 0] * (items % 2)),
        loss=lambda model, batch: (model(*batch[:2]) - batch[2]).square().mean(),
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.003),
    )


@cache
def two_tower_workload():
    return cached_task_workload(two_tower_task())


def assert_matches_simulation(task, workload, text, workers, batch, *, warmup, steps, tolerance):
    options = {"engine": "simulated", "cluster": CLUSTER, "evaluate": False}
    result = gt.train(task, strategy=text, workers=workers, batch=batch, steps=warmup + steps, **options)
    cost = CostModel.of(parse(text)).step_cost(workload, Placement(CLUSTER, workers), batch)
    seconds = (result.timing.loss_times[warmup + steps] - result.timing.loss_times[warmup]) / steps
    nbytes = (result.traffic.cumulative_bytes[warmup + steps] - result.traffic.cumulative_bytes[warmup]) / steps
    assert cost.step_time == pytest.approx(seconds, rel=tolerance)
    assert sum(traffic.nbytes for traffic in cost.sent) == pytest.approx(nbytes, rel=tolerance)


@pytest.mark.parametrize(
    ("text", "workers"),
    [
        pytest.param("cached_gear:ttl=4,accumulate=4", 2, marks=pytest.mark.extended),
        pytest.param("cached_gear:ttl=4,accumulate=4,encoder_workers=2", 4, marks=pytest.mark.extended),
        pytest.param("cached_gear:ttl=2,accumulate=8", 1, marks=pytest.mark.slow),
        pytest.param("cached_gear:ttl=1,accumulate=1", 3, marks=pytest.mark.slow),
        pytest.param("cached_gear:accumulate=none", 2, marks=pytest.mark.slow),
        pytest.param("ddp", 2, marks=pytest.mark.extended),
    ],
)
def test_time_and_traffic_match_the_simulator(text, workers):
    task = two_tower_task()
    assert_matches_simulation(task, two_tower_workload(), text, workers, BATCH, warmup=20, steps=20, tolerance=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "batch", "warmup", "steps"), [("cached_gear", 16, 150, 50), ("ddp", 4, 1, 8), ("ddp", 64, 1, 2)]
)
def test_recommender_matches_the_simulator(text, batch, warmup, steps):
    task = get_task("packages-recommend")
    workload = cached_task_workload(task)
    assert workload.recipe.seq_len == 0  # or a plan would count tokens
    assert_matches_simulation(task, workload, text, 4, batch, warmup=warmup, steps=steps, tolerance=0.15)


@pytest.mark.extended
def test_encoder_that_is_called_twice_is_predicted_and_one_without_ids_is_refused():
    workload = cached_task_workload(tiny_item_task())
    assert workload.num_calls == 2
    assert workload.popularity.lookups_per_sample == pytest.approx(4)
    assert sum(workload.popularity.num_items) == 20
    with pytest.raises(StrategyError):
        CostModel.of(gt.CachedGear()).step_cost(
            cached_task_workload(tiny_item_task(encoder="head")), Placement(CLUSTER, 2), 8
        )


@pytest.mark.extended
def test_predict_uses_the_formula():
    ddp, cached = gt.predict(
        task=two_tower_task(), strategies="ddp,cached_gear", cluster=CLUSTER, workers=2, batch=BATCH
    )
    assert (cached.spec.strategy, cached.estimator) == (gt.CachedGear(), "analytical model")
    assert cached.step_time < 0.75 * ddp.step_time


@pytest.mark.slow
def test_search_races_it_without_being_told():
    result = gt.search(
        task=two_tower_task(), cluster=CLUSTER, workers=2, batch=BATCH, steps=20, seeds=1, budget=3, jobs=1
    )
    assert "cached_gear" in {candidate.strategy.name for candidate in result.curves}


class TunedExactTraining:
    worker_counts = (2,)
    tuned = (BATCH,)

    def steps(self, batch):
        return 100

    def candidate(self, strategy, workers, batch):
        return Candidate(strategy=strategy, workers=workers, batch=batch)


@pytest.mark.extended
def test_shortlist_ranks_it_by_its_predicted_step():
    run = gt.Run(task=two_tower_task(), cluster=CLUSTER, workers=2, batch=BATCH)
    predict = StepPredictor(run.to_spec())
    exact = TunedExactTraining()
    rival = TimeEstimate(exact.candidate(gt.DDP(), 2, BATCH), 100, predict(gt.DDP(), 2, BATCH))
    families = [family for family in list_families(run.task, None) if family.start.name in ("cached_gear", "diloco")]
    first = shortlist(families, exact, predict, rival)[0]
    assert first.candidate.strategy.name == "cached_gear"
    assert first.step_time == predict(first.candidate.strategy, 2, BATCH) < 0.75 * rival.step_time

    # If DDP turns out to compute twice as long, the same goes for what the cache leaves of that work.
    predict.calibrate(rival.candidate, 2 * run.predict().compute)
    assert first.step_time < predict(first.candidate.strategy, 2, BATCH) <= 2 * first.step_time
