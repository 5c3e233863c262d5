"""DistGNN against PyTorch Geometric in one process, and the properties of its partitions and exchanges."""

import gc
import pickle

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.distgnn.partition import partition_graph
from geartrain.papers.distgnn.reducers import DelayedCrossPartitionReducer
from geartrain.papers.shared.graph.data import build_node_graph
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.harness import CLUSTER, StepRunner, run, sent_per_step
from tests.graphs import SIMULATED, assert_matches_plain_loop, random_graph, tiny_graph_task
from tests.tiers import matrix_case


def pyg():
    return import_graph_library().nn


class TwoLayers(nn.Module):
    def __init__(self, layer, between=torch.tanh, **options):
        super().__init__()
        self.first = layer(6, 8, **options)
        self.between = between
        self.second = layer(8, 3, **options)

    def forward(self, x, edge_index, **edge_inputs):
        return self.second(self.between(self.first(x, edge_index, **edge_inputs)), edge_index, **edge_inputs)


USER_MODELS = {
    "gin": lambda: pyg().GIN(6, 8, 2, 3),
    "jumping knowledge": lambda: pyg().GCN(6, 8, 3, 3, jk="cat", cached=True),
    "gatv2": lambda: pyg().GAT(6, 8, 2, 3, v2=True, heads=2),
    "gat without loops": lambda: pyg().GAT(6, 8, 2, 3, heads=4, add_self_loops=False),
    "graph conv": lambda: TwoLayers(pyg().GraphConv, nn.LayerNorm(8), aggr="mean"),
    "gated": lambda: TwoLayers(pyg().ResGatedGraphConv),
}
REJECTED_MODELS = {
    "max": (lambda: TwoLayers(pyg().SAGEConv, aggr="max"), "SAGEConv .* max"),
    "batch norm": (lambda: pyg().GCN(6, 8, 2, 3, norm="batch_norm"), "norms.0.module"),
    "degrees": (lambda: TwoLayers(pyg().ChebConv, K=2), "outputs change"),
    "softmax": (lambda: TwoLayers(pyg().TransformerConv), "outputs change"),
    "max pooling": (lambda: TwoLayers(pyg().SAGEConv, lambda x: x - x.amax(0)), "outputs change"),
    "graph norm": (lambda: TwoLayers(pyg().SAGEConv, pyg().LayerNorm(8)), "outputs change"),
}


@pytest.mark.extended
@pytest.mark.parametrize("model", ["gcn", "sage", "gat", *USER_MODELS])
def test_exact_matches_pyg(model):
    assert_matches_plain_loop(USER_MODELS.get(model, model), "distgnn", 3)


@pytest.mark.parametrize("model", ["gcn", "sage", "gat"])
def test_metis_and_sparse_features(model):
    data = random_graph()
    assert_matches_plain_loop(model, "distgnn:partitioner=metis", 2, data | {"x": data["x"].relu().to_sparse()})


@pytest.mark.parametrize(("model", "edges"), [("gcn", [[0], [2]]), ("gat", [[0], [2]]), ("sage", [[], []])])
def test_empty_partitions_and_isolated_nodes(model, edges):
    assert_matches_plain_loop(model, "distgnn", 4, random_graph(3) | {"edge_index": torch.tensor(edges).long()})


@pytest.mark.parametrize("name", REJECTED_MODELS)
def test_unsupported_models_are_rejected(name):
    model, reason = REJECTED_MODELS[name]
    with pytest.raises(StrategyError, match=reason):
        gt.train(tiny_graph_task(model), workers=2, steps=1)


def test_dropout_is_accepted_and_delayed_attention_is_not():
    task = tiny_graph_task(lambda: pyg().GAT(6, 8, 2, 3, dropout=0.5))
    gt.DistGNN().check_task(task, 2)
    with pytest.raises(StrategyError, match="softmax"):
        gt.DistGNN(exchange="delayed").check_task(task, 2)


@pytest.mark.parametrize("exchange", ["exact", "forward", "delayed", "none"])
def test_one_worker_matches_pyg(exchange):
    assert_matches_plain_loop("gcn", f"distgnn:exchange={exchange}", 1)


@pytest.mark.parametrize("partitioner", ["libra", "metis"])
def test_partition_invariants(partitioner):
    graph = build_node_graph(random_graph(500, 4000))
    replicas = []
    for count in (2, 4, 8):
        parts = list(partition_graph(graph, count, partitioner))
        edges = torch.cat([part.node_ids[part.edge_index] for part in parts], 1)
        assert sorted(edges.T.tolist()) == sorted(graph.edge_index.T.tolist())
        assert sorted(torch.cat([part.node_ids[part.is_root] for part in parts]).tolist()) == list(range(500))
        assert all(len(part.node_ids.unique()) == part.num_nodes for part in parts)
        assert max(part.edge_index.shape[1] for part in parts) < 1.05 * 4000 / count
        replicas.append(sum(part.num_nodes for part in parts))
    assert 500 < replicas[0] < replicas[1] < replicas[2]


def test_forward_exchange_is_exact_only_for_one_layer():
    assert_matches_plain_loop(lambda: pyg().GCNConv(6, 3), "distgnn:exchange=forward", 3)
    exact, forward = (run_steps(text, 2).results[0]["losses"] for text in ("distgnn", "distgnn:exchange=forward"))
    assert forward[0] == exact[0] and forward[1] != pytest.approx(exact[1], rel=1e-8)


def run_steps(text, steps, model="gcn"):
    return run(SimulatedEngine(), StepRunner(parse(text), tiny_graph_task(model), steps, 8), 3)


def test_no_exchange_trains_on_independent_graphs():
    task = tiny_graph_task("sage")
    model = task.build_model(0)
    graph = task.graph_source.load()
    for part in partition_graph(graph, 3):
        losses = nn.functional.cross_entropy(model(part.features, part.edge_index), part.labels, reduction="none")
        ((losses / part.num_replicas)[part.train_mask].sum() / graph.train_mask.sum()).backward()
    task.build_optimizer(model).step()
    for exchange in ("none", "delayed"):  # nothing delayed has arrived in the first step
        weights = run_steps(f"distgnn:exchange={exchange}", 1, "sage").results[0]["weights"]
        torch.testing.assert_close(weights, list(model.parameters()))


def test_traffic_and_time_of_each_exchange():
    records = [
        run_steps(f"distgnn:exchange={text}", 4, "sage") for text in ("none", "delayed,delay=2", "forward", "exact")
    ]
    sent = [sum(traffic.nbytes for traffic in sent_per_step(record, 4, skip=2)) for record in records]
    leaves = sum(part.num_nodes for part in partition_graph(build_node_graph(random_graph()), 3)) - 40
    first_layer, second_layer = (2 * leaves * (width + 1) * 8 for width in (6, 8))
    forward_bytes = first_layer + second_layer
    assert [nbytes - sent[0] for nbytes in sent[1:]] == [forward_bytes / 2, forward_bytes, forward_bytes + second_layer]
    log = records[0].logs[0]
    assert {op.kind for op in log.ops if op.posted >= log.steps[0].begin} == {"all_reduce"}
    times = [record.logs[0].steps[-1].end - record.logs[0].steps[-1].begin for record in records]
    assert times[0] < times[1] < times[2] < times[3]


def test_delayed_aggregates_have_the_stated_age():
    """Each replica contributes a one-hot vector of the step, so a total shows the age of each of its summands."""
    parts = list(partition_graph(build_node_graph(random_graph()), 3))
    delay = 2
    replicated = torch.cat([part.node_ids[part.num_replicas > 1] for part in parts]).unique()
    one_hot = torch.eye(3 * delay)

    def main(ctx):
        part = parts[ctx.rank]
        reducer = DelayedCrossPartitionReducer(part, ctx.workers, delay)
        num_leaves = part.num_replicas.unsqueeze(1) - 1
        for step in range(3 * delay):
            expected = one_hot[step].repeat(part.num_nodes, 1)
            totals = reducer.sum(expected.clone())
            reducer.end_step()
            in_bin = torch.isin(part.node_ids, replicated[step % delay :: delay])
            roots = in_bin & part.is_root
            leaves = in_bin & ~part.is_root
            if step >= delay:
                expected[roots] += num_leaves[roots] * one_hot[step - delay]
            if step >= 2 * delay:
                expected[leaves] = one_hot[step - delay] + num_leaves[leaves] * one_hot[step - 2 * delay]
            assert torch.equal(totals, expected)
        reducer.wait_for_transfers()

    SimulatedEngine().run(main, CLUSTER, workers=3)


def test_only_rank_zero_loads_the_graph(tmp_path):
    def load():
        with (tmp_path / "loads").open("a") as file:
            file.write("x")
        return random_graph()

    trainer = Trainer(strategy=gt.DistGNN(), task=gt.GraphTask(load), steps=1, batch=3)
    trainer.check(3)
    copies = [pickle.loads(pickle.dumps(trainer)) for _ in range(3)]  # as real processes receive it
    SimulatedEngine().run(lambda ctx: copies[ctx.rank](ctx), CLUSTER, workers=3)
    assert (tmp_path / "loads").read_text() == "xx"
    assert all(copy.task.graph_source._graph is None for copy in copies)


@pytest.mark.extended
@pytest.mark.parametrize(("text", "tolerance"), [("distgnn", 1e-10), ("distgnn:exchange=delayed,delay=1", 0.1)])
def test_resume_with_more_workers(text, tolerance, tmp_path):
    options = {"task": tiny_graph_task(), "strategy": text, **SIMULATED}
    gt.train(workers=2, steps=2, out=tmp_path, **options)
    resumed = gt.train(workers=3, steps=4, out=tmp_path, resume=True, **options)
    assert resumed.quality.losses == pytest.approx(
        gt.train(workers=2, steps=4, **options).quality.losses, rel=tolerance
    )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_packages_graph_reaches_reference_accuracy():
    assert gt.train("packages-graph", workers=2, steps=60, **SIMULATED).quality.metrics["accuracy"] >= 0.73


@pytest.mark.parametrize("strategy", ["distgnn", "neighbor_sampling"])
def test_edge_dropout_works_except_with_gcn(strategy):
    class DropsEdges(TwoLayers):
        def forward(self, x, edge_index):
            return super().forward(x, import_graph_library().utils.dropout_edge(edge_index, training=self.training)[0])

    options = {"strategy": strategy, "workers": 2, "steps": 1, **SIMULATED}
    assert gt.train(tiny_graph_task(lambda: DropsEdges(pyg().SAGEConv)), **options).quality.losses[1] > 0
    with pytest.raises(StrategyError, match=r"GCNConv .*edge_index"):
        gt.train(tiny_graph_task(lambda: DropsEdges(pyg().GCNConv)), **options)


EDGE_INPUT_MODELS = {
    "gcn": ("edge_weight", "gcn"),
    "improved": ("edge_weight", lambda: TwoLayers(pyg().GCNConv, improved=True)),
    "no loops": ("edge_weight", lambda: TwoLayers(pyg().GCNConv, add_self_loops=False)),
    "graph conv": ("edge_weight", lambda: TwoLayers(pyg().GraphConv, aggr="mean")),
    "gated": ("edge_attr", lambda: TwoLayers(pyg().ResGatedGraphConv, edge_dim=2)),
}


@pytest.mark.extended
# CI runs every model with `distgnn`, and the sampler with edge weights and with edge features.
@pytest.mark.parametrize(
    ("name", "strategy"),
    [
        matrix_case(name, strategy, in_ci=strategy == "distgnn" or name in ("gcn", "gated"))
        for name in EDGE_INPUT_MODELS
        for strategy in ("distgnn", "neighbor_sampling:fanouts=99-99")
    ],
)
def test_edge_weights_and_features_match_pyg(name, strategy):
    key, model = EDGE_INPUT_MODELS[name]
    data = random_graph()
    if name == "no loops":
        data["edge_index"], _ = import_graph_library().utils.remove_self_loops(data["edge_index"])
    values = data["x"][data["edge_index"].sum(0) % 40, :2] + torch.linspace(0, 1, data["edge_index"].shape[1])[:, None]
    data[key] = values[:, 0].relu() if key == "edge_weight" else values
    assert_matches_plain_loop(model, strategy, 3, data)


@pytest.mark.multi
@pytest.mark.extended
def test_no_rank_keeps_a_graph_that_was_given_as_an_object():
    task = tiny_graph_task(data=random_graph(1001, 500))
    gt.DistGNN().check_task(task, 2)

    def count_rows_of_largest_tensor(ctx):
        worker = gt.DistGNN().bind(ctx, task)
        worker.step(None)
        worker.prepare_evaluation()
        gc.collect()
        return max(len(value) for value in gc.get_objects() if type(value) is torch.Tensor and value.dim() == 2)

    assert max(RealEngine().run(count_rows_of_largest_tensor, workers=2).results) < 700
