"""Tests of the budget of steps that asynchronous workers share."""

import time
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import IterableDataset

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.simulator.cluster import Cluster, InjectedFault
from tests.tiers import slow

BATCH = 8
STEPS = 24
SAMPLES = BATCH * STEPS
STRAGGLER = (0.25, 1.0, 1.0, 1.0)
ASYNC_SGD = "async_sgd:lr_schedule=constant"
ADPSGD = "adpsgd:averages_per_step=1"


class Counter(nn.Module):
    """Has a weight for each sample. With plain SGD at a learning rate of 1, it counts how often that was used."""

    def __init__(self):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(SAMPLES, dtype=torch.float64))

    def forward(self, indices):
        return -BATCH * self.counts[indices].mean()


class Indices(IterableDataset):
    def __iter__(self):
        return iter(range(SAMPLES))


class AddChange(gt.ServerRule):
    def receive(self, weights, change, staleness):
        weights += change
        return True


@dataclass(frozen=True, kw_only=True)
class LocalSteps(gt.AsyncLocalStrategy):
    """Adds each change to the server's weights."""

    name = "local_steps"
    paper = gt.AsyncSGD.paper

    def create_server_rule(self, weights):
        return AddChange()


def counting_task(**options):
    defaults = {
        "model": Counter,
        "train_data": list(range(SAMPLES)),
        "eval_data": list(range(SAMPLES)),
        "loss": lambda model, indices: model(indices),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=1.0),
    }
    return gt.Task(**defaults | options)


def train(strategy, speeds=STRAGGLER, task=None, events=(), devices_per_node=1, **options):
    device = {
        "name": "core",
        "source": "chosen",
        "flops": {"fp32": "1 MFLOP/s"},
        "memory": "1 GiB",
        "memory_bandwidth": "1 MB/s",
    }
    link = {"bandwidth": "10 Gbit/s", "latency": "5 us"}
    cluster = Cluster(
        name="slow-cores",
        source="chosen",
        nodes=[{"name": "node", "count": "any", "device": device, "devices_per_node": devices_per_node}],
        topology={"kind": "star", "link": link, "intra_node": link},
        overrides={"nodes": [{"node": node, "speed": speed} for node, speed in enumerate(speeds)]},
        events=events,
        recovery={"detect": "1 ms"},
    )
    return gt.train(
        task or counting_task(),
        strategy=strategy,
        engine="simulated",
        cluster=cluster,
        progress=False,
        **{"workers": len(speeds), "batch": BATCH, "steps": STEPS} | options,
    )


def uses(result):
    """Return the sum of the learning rates at which each sample was used."""
    counts = result.model.counts.detach()
    if result.setup.strategy.startswith(("async_sgd", "local_steps")):  # an update has the size of a global batch's
        return counts / result.setup.workers
    return counts


def assert_each_sample_used_once(result):
    torch.testing.assert_close(uses(result), torch.ones(SAMPLES, dtype=torch.float64))


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [ASYNC_SGD, ADPSGD, "dpsgd_hybrid"])
@settings(max_examples=3, deadline=None)
@given(speeds=st.lists(st.sampled_from([0.3, 1.0, 0.02]), min_size=2, max_size=5))
def test_an_epoch_uses_each_sample_once_at_any_speeds(strategy, speeds):
    assert_each_sample_used_once(train(strategy, speeds))


@pytest.mark.extended
def test_workers_share_a_stream_and_take_local_steps():
    assert_each_sample_used_once(train(LocalSteps(), task=counting_task(train_data=Indices())))


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [ASYNC_SGD, ADPSGD, slow("dpsgd_hybrid")])
def test_the_schedule_follows_the_job(strategy):
    def first_half_only(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < STEPS // 2))

    result = train(strategy, task=counting_task(lr_scheduler=first_half_only))
    assert uses(result).sum().item() == pytest.approx(SAMPLES / 2)


# CI takes one strategy with a server and one without.
@pytest.mark.extended
@pytest.mark.parametrize("strategy", [ASYNC_SGD, slow("apam"), ADPSGD, slow("dpsgd_hybrid")])
def test_simulated_throughputs_add_up(strategy):
    equal = train(strategy, (0.01,) * 4)
    unequal = train(strategy, [0.01 * speed for speed in STRAGGLER])
    assert unequal.timing.training_time / equal.timing.training_time == pytest.approx(4 / 3.25, rel=0.15)


@pytest.mark.extended
@pytest.mark.parametrize(("strategy", "scale"), [(ASYNC_SGD, 4), (ADPSGD, 1)])
def test_evaluations_see_the_job_at_one_moment_and_do_not_change_it(strategy, scale):
    """Worker 0 is still in its first batch during these evaluations."""
    speeds = (0.03, 1.0, 1.0, 1.0)
    result = train(strategy, speeds, evaluate_every=6)
    assert result.quality.losses == train(strategy, speeds).quality.losses
    for steps in (12, 18):
        finished_steps = -result.quality.evaluations[steps]["loss"] * STEPS / BATCH / scale
        assert finished_steps == pytest.approx(steps, abs=1)
        assert result.timing.evaluation_times[steps] <= 1.1 * result.timing.training_time * steps / STEPS


# CI takes one strategy with a server and one without. The conformance suite resumes all, under jitter.
@pytest.mark.extended
@pytest.mark.parametrize("strategy", [ASYNC_SGD, slow("dpsgd_hybrid"), "adpsgd:hierarchical=true", slow("pc_asgd")])
def test_resume_is_exact_on_unequal_nodes(strategy, tmp_path):
    options = {"devices_per_node": 2, "workers": 3, "checkpoint_every": 2}
    whole = train(strategy, (0.3, 1.0), steps=5, out=tmp_path / "whole", **options)
    train(strategy, (0.3, 1.0), steps=2, out=tmp_path / "parts", **options)
    resumed = train(strategy, (0.3, 1.0), steps=5, out=tmp_path / "parts", resume=True, **options)
    assert torch.equal(resumed.model.counts, whole.model.counts)


@pytest.mark.extended
@pytest.mark.parametrize(("before", "after"), [(4, 2), slow(4, 1), (1, 4)])
def test_other_workers_continue_the_sample_order(before, after, tmp_path):
    options = {"out": tmp_path, "checkpoint_every": 12}
    train(ASYNC_SGD, STRAGGLER[:before], steps=12, **options)
    counts = train(ASYNC_SGD, STRAGGLER[:after], resume=True, **options).model.counts
    assert (counts == before).sum() == (counts == after).sum() == SAMPLES / 2


@pytest.mark.extended
def test_the_others_use_the_budget_of_a_lost_worker():
    result = train(ASYNC_SGD, events=(InjectedFault(at=0.1, node=1, action="dies"),), evaluate_every=12)
    assert list(result.nodes.lost_workers) == [1]
    assert uses(result).max() == 1
    assert uses(result).sum() >= SAMPLES - BATCH / 4
    assert list(result.quality.evaluations) == [12, 24]


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["dpsgd", "dpsgd:graph=uniform", "pc_asgd:delay=0"])
def test_gossip_keeps_the_scale_of_the_weights_without_a_lost_neighbor(strategy):
    task = counting_task(loss=lambda model, indices: -model.counts.sum())
    result = train(strategy, task=task, events=(InjectedFault(at=0.2, node=1, action="dies"),))
    assert list(result.nodes.lost_workers) == [1]
    assert result.model.counts.tolist() == pytest.approx([STEPS] * SAMPLES)


@pytest.mark.extended
def test_a_collective_in_the_loss_is_refused():
    def loss(model, indices):
        if dist.is_initialized():
            dist.all_reduce(torch.ones(1))
        return model(indices)

    with pytest.raises(GeartrainError, match="async_sgd"):
        train(ASYNC_SGD, task=counting_task(loss=loss))


def sleeping_loss(model, indices):
    if dist.is_initialized() and dist.get_rank() == 0:
        time.sleep(0.02)
    return model(indices)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize(
    ("strategy", "loader_workers"), [pytest.param(ADPSGD, 0, marks=pytest.mark.slow), (ASYNC_SGD, 1)]
)
def test_real_workers_use_each_sample_once_across_a_resume(strategy, loader_workers, tmp_path):
    task = counting_task(loss=sleeping_loss, loader_workers=loader_workers)
    options = {"workers": 2, "batch": BATCH, "out": tmp_path, "checkpoint_every": 8, "evaluate_every": 4}
    gt.train(task, strategy=strategy, steps=8, progress=False, **options)
    counts = uses(gt.train(task, strategy=strategy, steps=16, resume=True, progress=False, **options))
    assert counts.max().item() == pytest.approx(1)
    assert counts.sum().item() == pytest.approx(16 * BATCH)
