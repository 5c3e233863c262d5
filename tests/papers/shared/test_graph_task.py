"""Input formats and error messages of `GraphTask`."""

import sys

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.tasks.registry import get_task
from tests.graphs import SIMULATED, random_graph

NODE_ARRAYS = {key: value.numpy() for key, value in random_graph().items() if key != "edge_index"}


@pytest.mark.extended
def test_regression_on_a_data_object():
    data = import_graph_library().data.Data(**random_graph())
    data.y = data.x[:, :2]
    task = gt.GraphTask(data, loss=lambda outputs, targets: (outputs - targets).square().sum(1), max_grad_norm=0.1)
    single = gt.train(task, strategy="single", steps=2, **SIMULATED)
    assert gt.train(task, workers=2, steps=2, **SIMULATED).quality.metrics == pytest.approx(single.quality.metrics)
    with pytest.raises(TaskError, match="one value per node"):
        gt.train(gt.GraphTask(data, loss=torch.nn.functional.mse_loss), steps=1)


def test_library_that_needs_torchscript_is_not_the_users_fault(tmp_path, monkeypatch):
    (tmp_path / "torch_geometric.py").write_text("import torch\ntorch.jit.script(len)\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "torch_geometric", raising=False)
    monkeypatch.delattr(torch.jit, "script", raising=False)
    import_graph_library.cache_clear()
    with pytest.raises(TaskError, match=r"(?s)^torch-geometric \d.*'torch<2\.16'"):
        gt.train(gt.GraphTask(random_graph()), workers=2, steps=1, **SIMULATED)


@pytest.mark.extended
def test_edge_list_from_file_and_pairs(tmp_path):
    (tmp_path / "edges").write_text("# source, target\n0,1\n\n2\t1\n1 0\n", encoding="utf-8-sig")
    graph = gt.GraphTask.from_edge_list(tmp_path / "edges", **NODE_ARRAYS).graph_source.load()
    assert graph.edge_index.T.tolist() == [[0, 1], [1, 0], [1, 2], [2, 1]]
    graph = gt.GraphTask.from_edge_list([(0, 1), (2, 3)], directed=True, **NODE_ARRAYS).graph_source.load()
    assert graph.edge_index.tolist() == [[0, 2], [1, 3]]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("0 1\n2 x\n", "cannot read the edge list .*'x'"),
        ("0 1\n2\n", "number of columns"),
        ("0 1 7\n", "two integers per edge"),
        ("0 1.5\n", "two integers per edge"),
        ("", "no edges"),
        ("0 1\n3 40\n", r"edge 1 \(3 -> 40\) is out of range"),
        ("-1 1\n", "out of range"),
    ],
)
def test_malformed_edge_file(text, message, tmp_path):
    (tmp_path / "edges").write_text(text)
    with pytest.raises(TaskError, match=message):
        gt.GraphTask.from_edge_list(tmp_path / "edges", **NODE_ARRAYS)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("x", None),
        ("x", torch.full((40, 2), torch.nan)),
        ("y", torch.zeros(39)),
        ("y", torch.full((40,), -1)),
        ("y", ["a"] * 40),
        ("train_mask", torch.arange(36, 41)),
        ("train_mask", torch.arange(39) % 2),
        ("train_mask", torch.zeros(40, dtype=torch.bool)),
        ("edge_index", torch.zeros(5, 2, dtype=torch.long)),
        ("edge_weight", torch.ones(159)),
        ("edge_attr", torch.full((160, 2), torch.inf)),
    ],
)
def test_malformed_graph_names_the_entry(key, value):
    with pytest.raises(TaskError, match=rf"the graph.* {key}\b"):
        gt.GraphTask(random_graph() | {key: value})


def test_packages_graph_stays_sparse():
    graph = get_task("packages-graph:model=sage").graph_source.load()
    assert graph.features.is_sparse and graph.features.shape == (63_681, 3627)
    assert (graph.train_mask.sum(), graph.eval_mask.sum()) == (44_722, 12_757)


def test_throughput_counts_the_nodes_of_a_step():
    options = {"cluster": "ethernet-10g", "workers": 1, "batch": 4, "steps": 1, "jobs": 1}
    comparison = gt.compare(task=gt.GraphTask(random_graph()), strategies="single,distgnn,neighbor_sampling", **options)
    assert [result.setup.samples_per_step for result in comparison.results] == [27, 27, 4]


def test_weighted_edge_list():
    edges = [(0, 1, 0.5), (1, 0, 0.5), (2, 1, 3), (2, 2, 4)]
    graph = gt.GraphTask.from_edge_list(edges, weighted=True, **NODE_ARRAYS).graph_source.load()
    assert graph.edge_inputs["edge_weight"].tolist() == [0.5, 0.5, 3, 3, 4]
    with pytest.raises(TaskError, match=r"1 and 2 .*weights"):
        gt.GraphTask.from_edge_list([*edges, (1, 2, 1)], weighted=True, **NODE_ARRAYS)


@pytest.mark.parametrize("strategy", ["single", "distgnn"])
@pytest.mark.parametrize(("model", "key"), [("sage", "edge_weight"), ("gat", "edge_attr"), ("gcn", "edge_attr")])
def test_ignored_edge_inputs_are_rejected(model, key, strategy):
    with pytest.raises(TaskError, match=f"ignores the graph's {key}"):
        gt.train(gt.GraphTask(random_graph() | {key: torch.ones(160)}, model=model), strategy=strategy, steps=1)


def test_masks_may_be_integers_or_node_numbers():
    data = random_graph()
    masks = {"train_mask": data["train_mask"].nonzero().flatten().tolist(), "val_mask": data["val_mask"].byte()}
    graph = gt.GraphTask(data | masks).graph_source.load()
    assert graph.train_mask.equal(data["train_mask"]) and graph.eval_mask.equal(data["val_mask"])
