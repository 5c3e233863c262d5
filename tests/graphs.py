"""Small graphs, and a plain PyTorch Geometric training loop to compare with."""

import torch
from torch.nn import functional as F

import geartrain as gt

SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}


def random_graph(nodes=40, edges=160, features=6, dtype=torch.float64):
    """Return a directed graph with hubs, self-loops, repeated edges and two isolated nodes."""
    generator = torch.Generator().manual_seed(0)
    train_mask = torch.arange(nodes) % 3 != 1
    return {
        "x": torch.randn(nodes, features, generator=generator, dtype=dtype),
        "edge_index": ((nodes - 2) * torch.rand(2, edges, generator=generator) ** 2).long(),
        "y": torch.randint(3, (nodes,), generator=generator),
        "train_mask": train_mask,
        "val_mask": ~train_mask,
    }


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


def tiny_graph_task(model="gcn", data=None):
    if isinstance(model, str):
        return gt.GraphTask(data or random_graph(), model=model, hidden_size=8, optimizer=sgd)
    return gt.GraphTask(data or random_graph(), model=lambda: model().double(), optimizer=sgd)


def assert_matches_plain_loop(model, strategy, workers, data=None):
    """Assert that weights, losses and metrics are those of the unmodified model on the whole graph."""
    data = data or random_graph()
    task = tiny_graph_task(model, data)
    edge_inputs = {key: data[key] for key in ("edge_weight", "edge_attr") if key in data}
    reference = task.build_model(0)
    optimizer, losses = sgd(reference), []

    def loss_on(mask):
        return F.cross_entropy(reference(data["x"], data["edge_index"], **edge_inputs)[mask], data["y"][mask])

    for _ in range(2):
        optimizer.zero_grad()
        loss = loss_on(data["train_mask"])
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    result = gt.train(task, strategy=strategy, workers=workers, steps=2, **SIMULATED)
    actual = (result.model.state_dict(), list(result.quality.losses.values()), result.quality.metrics["loss"])
    expected = (reference.state_dict(), losses, loss_on(data["val_mask"]).item())
    torch.testing.assert_close(actual, expected, rtol=1e-10, atol=1e-12)
