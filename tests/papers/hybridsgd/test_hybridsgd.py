"""HybridSGD against a PyTorch loop, its traffic, and its choice of grid."""

import copy

import numpy as np
import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.resolution import resolve_with_costs
from tests.conformance.harness import CLUSTER, sent_per_step
from tests.graphs import SIMULATED
from tests.sparse_tasks import random_sparse_data, simulate_steps, tiny_linear_task, trained_weight


def fedavg_in_pytorch(features, labels, replicas, period):
    model = torch.nn.Linear(features.shape[1], 1).double()
    model.load_state_dict({name: 0 * value for name, value in model.state_dict().items()})
    inputs = torch.tensor(features.toarray())
    targets = torch.tensor(labels).double()[:, None]
    for batch in torch.arange(96).view(2, replicas, period, -1):
        states = []
        for minibatches in batch:
            replica = copy.deepcopy(model)
            optimizer = torch.optim.SGD(replica.parameters(), lr=0.3, weight_decay=0.1)
            for rows in minibatches:
                optimizer.zero_grad()
                torch.nn.BCEWithLogitsLoss()(replica(inputs[rows]), targets[rows]).backward()
                optimizer.step()
            states.append(replica.state_dict())
        model.load_state_dict({name: sum(state[name] for state in states) / replicas for name in states[0]})
    return model.weight.detach().numpy()


@pytest.mark.parametrize(
    ("workers", "replicas", "unroll", "period"),
    [(3, 1, 1, 8), (3, 1, 8, 8), (2, 2, 1, 8), (4, 2, 3, 8), (6, 2, 8, 8), (2, 2, 1, 24)],
)
def test_every_grid_equals_fedavg_of_its_replicas(workers, replicas, unroll, period):
    data = random_sparse_data(96)
    task = gt.SparseLinearTask(data, lr=0.3, l2=0.1, shuffle=False)
    weight = trained_weight(task, f"hybridsgd:{replicas=},{unroll=},{period=}", workers)
    np.testing.assert_allclose(weight, fedavg_in_pytorch(*data, replicas, period), rtol=0, atol=1e-14)


def test_one_update_per_step_is_minibatch_sgd_even_with_empty_shards():
    task = gt.SparseLinearTask(random_sparse_data(49, features=1, classes=0), loss="squared", l2=0.1)
    weight = trained_weight(task, "hybridsgd:replicas=2,unroll=1,period=1", 6)
    np.testing.assert_allclose(weight, trained_weight(task, "single", 1), rtol=1e-13)


@pytest.mark.parametrize("unroll", [1, 4])
def test_traffic_matches_the_formula(unroll):
    task = gt.SparseLinearTask(random_sparse_data(64, features=31))
    record = simulate_steps(task, f"hybridsgd:replicas=2,period=8,{unroll=}", 4, batch=32)
    exchanges = 8 // unroll
    rows = 2
    values = exchanges * (unroll * rows + rows**2 * unroll * (unroll - 1) // 2) + 32 // 2
    # An all-reduce between two ranks sends each value once.
    sent = sent_per_step(record, 2)[0]
    assert (sent.nbytes, sent.messages) == (8 * values, exchanges + 1)


@pytest.mark.parametrize(("width", "best_replicas"), [(30, 4), (10**6, 1)])
def test_default_grid_is_the_fastest_in_simulation(width, best_replicas):
    features, labels = random_sparse_data(512)
    features.resize(512, width)
    task = gt.SparseLinearTask((features, labels))
    placement = Placement(CLUSTER, 4)
    seconds = {}
    for replicas in (1, 2, 4):
        strategy = resolve_with_costs(gt.HybridSGD(replicas=replicas), None, placement, 512, task=task)
        seconds[replicas] = gt.train(task, strategy=strategy, workers=4, steps=2, **SIMULATED).timing.step_time
        assert strategy.estimate_step_seconds(task.problem, placement, 512) == pytest.approx(seconds[replicas], rel=0.1)
        assert replicas > 1 or 1 < strategy.unroll < 512
    chosen = resolve_with_costs(gt.HybridSGD(), None, placement, 512, task=task)
    assert chosen.replicas == min(seconds, key=seconds.get) == best_replicas


def test_best_grid_is_two_dimensional_and_gains_with_scale():
    features, labels = random_sparse_data(4096)
    features.resize(4096, 3 * 10**6)
    task = gt.SparseLinearTask((features, labels))
    speedups = []
    for workers in (16, 64):
        setting = (Placement(CLUSTER, workers), 4096)
        best, s_step = (
            resolve_with_costs(gt.HybridSGD(replicas=count), None, *setting, task=task) for count in (None, 1)
        )
        assert 1 < best.replicas < workers
        seconds = [strategy.estimate_step_seconds(task.problem, *setting) for strategy in (s_step, best)]
        speedups.append(seconds[0] / seconds[1])
    assert 1 < speedups[0] < speedups[1]


def test_more_replicas_converge_more_slowly():
    task = tiny_linear_task()
    runs = [gt.train(task, strategy=gt.HybridSGD(replicas=n), workers=4, steps=2, **SIMULATED) for n in (1, 2, 4)]
    assert runs[0].quality.metrics["loss"] < runs[1].quality.metrics["loss"] < runs[2].quality.metrics["loss"]


def test_resume_on_another_grid(tmp_path):
    task = tiny_linear_task()
    options = {"strategy": "hybridsgd:replicas=1", "batch": 30, **SIMULATED}
    gt.train(task, workers=3, steps=2, out=tmp_path, **options)
    resumed = gt.train(task, workers=2, steps=5, out=tmp_path, resume=True, **options)
    torch.testing.assert_close(resumed.model.state_dict(), gt.train(task, steps=5, **options).model.state_dict())


def test_replicas_must_divide_the_workers():
    with pytest.raises(StrategyError, match=r"replicas=2 .*3 workers"):
        gt.train(tiny_linear_task(), strategy="hybridsgd:replicas=2", workers=3, steps=1)
