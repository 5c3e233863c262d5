"""Tests of Stanza (arXiv 1812.10624) against a plain loop and against traffic formulas."""

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.conformance.harness import CLUSTER, StepRunner, plain_loop, sent_per_step, train
from tests.strategies.model_parallel.reference import mlp_recipe

COMPUTE = Roofline(0.5)
ENGINE = SimulatedEngine(COMPUTE)


def test_two_workers_equal_plain_loop_bit_for_bit():
    weights = train(ENGINE, gt.Stanza(), Digits(), 2)[0]["weights"]
    torch.testing.assert_close(weights, plain_loop(Digits(), steps=4, batch=8), rtol=0, atol=0)


@pytest.mark.parametrize("dense_workers", [1, 2])
def test_replicas_hold_identical_layers_and_match_plain_loop(dense_workers):
    results = train(ENGINE, gt.Stanza(dense_workers=dense_workers), Digits(), 3 + dense_workers)
    torch.testing.assert_close(results[0]["weights"], plain_loop(Digits(), steps=4, batch=8), rtol=0, atol=1e-6)
    states = [result["state"][0]["model"] for result in results]
    for replicas, modules in ((states[:3], {"stem", "body"}), (states[3:], {"hidden", "head"})):
        for state in replicas:
            assert {name.split(".")[0] for name in state} == modules
            torch.testing.assert_close(state, replicas[0], rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "local_batch", "features", "conv_parameters"),
    [("alexnet", 128, 9216, 2_469_696), ("vgg16", 64, 25088, 14_714_688), ("resnet50", 64, 2048, 23_508_032)],
)
def test_simulated_bytes_match_formulas(name, local_batch, features, conv_parameters):
    workload = get_workload(name)
    strategy = gt.Stanza(dense_workers=1)
    batch = 7 * local_batch
    strategy = resolve_with_costs(strategy, workload, Placement(CLUSTER, 8), batch)
    record = ENGINE.run(StepRunner(strategy, TimingOnlyTask(workload), 2, batch), CLUSTER, workers=8, meta=True)
    activations = 4 * local_batch * features
    ring = 4 * conv_parameters * 2 * 6 / 7
    sent = sent_per_step(record, 2)
    assert [rank.nbytes for rank in sent] == pytest.approx([activations + ring] * 7 + [7 * activations], abs=200)
    cost = CostModel.of(strategy).step_cost(workload, Placement(CLUSTER, 8), batch, COMPUTE)
    assert list(cost.sent) == sent
    first, second = record.logs[0].steps
    assert second.end - first.end == pytest.approx(cost.step_time, rel=0.05)


def alexnet_cost(text, bandwidth, workers=8):
    cluster = changed_cluster("ethernet-10g", topology={"link": {"bandwidth": bandwidth, "latency": "0 us"}})
    placement = Placement(cluster, workers, parse(text).roles(workers).services)
    return CostModel.of(parse(text)).step_cost(get_workload("alexnet"), placement, 128 * workers, COMPUTE)


@pytest.mark.parametrize(("bandwidth", "pays"), [("1 Gbit/s", True), ("100000 GB/s", False)])
def test_pays_only_on_slow_networks(bandwidth, pays):
    cost = alexnet_cost("stanza", bandwidth)
    assert (cost.step_time < alexnet_cost("parameter_server", bandwidth).step_time) == pays
    assert ("is no faster" not in cost.notes[0]) == pays


def test_incast_makes_several_dense_workers_fastest_on_many_ranks():
    times = [alexnet_cost(f"stanza:dense_workers={count}", "100 Gbit/s", 64).step_time for count in (1, 32)]
    assert alexnet_cost("stanza", "100 Gbit/s", 64).step_time < min(times)


def test_unsuitable_models_and_worker_counts_raise():
    recipe = mlp_recipe(
        lambda: nn.Sequential(nn.Unflatten(1, (6, 1)), nn.Conv1d(6, 6, 1), nn.Conv1d(6, 6, 1), nn.Flatten())
    )
    with pytest.raises(StrategyError, match="dense layers"):
        resolve_with_costs(gt.Stanza(), task_workload(recipe.task()), Placement(CLUSTER, 2), 8)
    with pytest.raises(StrategyError, match="dense worker"):
        gt.Stanza(dense_workers=2).roles(2)


def test_compare_checks_and_trains_the_planned_split():
    strategies = ["ddp", "stanza:num_microbatches=2", "spp:plan=2@0+1/2@2"]
    comparison = gt.compare(task="digits", strategies=strategies, cluster=CLUSTER, workers=3, batch=8, steps=2, jobs=1)
    ddp, *pipelines = comparison.results
    assert [run.final_loss for run in pipelines] == pytest.approx([ddp.final_loss] * 2)


class RecurrentRegressor(nn.Module):
    """Passes an LSTM's final state, whose first dimension is not the batch, to a head with weight norm."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.LSTM(3, 5, batch_first=True)
        self.head = nn.utils.parametrizations.weight_norm(nn.Linear(5, 3))

    def forward(self, sequences):
        _, (hidden, _) = self.encoder(sequences)
        return self.head(hidden[-1])


@pytest.mark.parametrize(("strategy", "workers"), [("stanza", 3), ("gear:speeds=1-1", 3), ("pipeline:pp=2", 2)])
def test_split_between_recurrent_encoder_and_parametrized_head_matches_plain_loop(strategy, workers):
    task = gt.Task(
        model=RecurrentRegressor,
        train_data=list(torch.randn(32, 4, 3, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, sequences: (model(sequences) - sequences[:, 0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    weights = train(ENGINE, parse(strategy), task, workers)[0]["weights"]
    torch.testing.assert_close(weights, plain_loop(task, steps=4, batch=8))


def test_prediction_says_to_which_run_each_verdict_applies():
    predictions = gt.predict(workload="alexnet", strategies="stanza", cluster="ethernet-10g", workers=[2, 3])
    assert "with 3 workers: 1 dense worker" in " ".join(predictions.details().split())
