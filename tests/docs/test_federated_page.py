"""Compares the methods and the clients of docs/research/federated.md with plain loops."""

import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.core.task.client_batches import ClientBatches
from geartrain.simulator.cluster import InjectedFault
from geartrain.strategies.servers.asynchronous import AsyncServerService
from geartrain.trainer.loop.roster import draw
from tests.docs.pages import PAGES, find_examples
from tests.trainer.loop.test_rounds import CLUSTER, LOCAL_BATCH, build, client_data, loss, regression, train, weights

LR = 0.05
SCAFFOLD = "scaffold.py:Scaffold:period=3,local_epochs=1"
FEDBUFF = "fedbuff.py:FedBuff:period=2"
CLOSE = {"rtol": 1e-6, "atol": 1e-7}


@pytest.fixture(autouse=True)
def files_of_the_page(workdir):
    for example in find_examples(PAGES["research/federated.md"]):
        if example.kind == "file":
            (workdir / example.title).write_text(example.source, encoding="utf-8")


def sgd_task(clients):
    return regression(clients=clients, optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=LR))


def gradient(point, batch):
    model = build()
    nn.utils.vector_to_parameters(point.clone(), model.parameters())
    return nn.utils.parameters_to_vector(torch.autograd.grad(loss(model, batch), list(model.parameters())))


def test_fedprox_equals_a_plain_loop():
    clients = 7
    result = train(sgd_task(clients), "fedprox.py:FedProx:mu=2,period=6,local_epochs=2", 18, 2)
    shared = weights(build())
    for index in range(3):
        datasets = [client_data(client) for client in draw(clients, 2, 0, index)]
        total = torch.zeros_like(shared)
        for data in datasets:
            local = shared
            for batch in 2 * list(DataLoader(data, LOCAL_BATCH)):
                local = local - LR * (gradient(local, batch) + 2 * (local - shared))
            total += len(data) * local
        shared = total / sum(map(len, datasets))
    torch.testing.assert_close(weights(result.model), shared, **CLOSE)


def plain_scaffold(cohorts, num_clients, global_lr=1.0):
    """Algorithm 1 of arXiv 1910.06378, with option II."""
    x = weights(build())
    c = torch.zeros_like(x)
    controls = [torch.zeros_like(x)] * num_clients
    for cohort in cohorts:
        changes = []
        control_changes = []
        for client in cohort:
            y = x
            batches = DataLoader(client_data(client), LOCAL_BATCH)
            for batch in batches:
                y = y - LR * (gradient(y, batch) - controls[client] + c)
            control = controls[client] - c + (x - y) / (len(batches) * LR)
            changes.append(y - x)
            control_changes.append(control - controls[client])
            controls[client] = control
        x = x + global_lr * sum(changes) / len(cohort)
        c = c + sum(control_changes) / num_clients
    return x


@pytest.mark.parametrize(
    ("clients", "workers", "engine"),
    [
        (7, 3, "simulated"),
        pytest.param(3, 2, "real", marks=pytest.mark.slow),
    ],
)
def test_scaffold_equals_a_plain_loop(clients, workers, engine):
    where = {"engine": "real", "cluster": "local"} if engine == "real" else {}
    result = train(sgd_task(clients), f"{SCAFFOLD},outer_lr=0.8", 18, workers, **where)
    cohorts = [draw(clients, workers, 0, index) for index in range(6)]
    torch.testing.assert_close(weights(result.model), plain_scaffold(cohorts, clients, 0.8), **CLOSE)


def test_scaffold_leaves_out_the_round_in_which_a_client_dies():
    time = train(sgd_task(4), SCAFFOLD, 6, evaluate=False).timing.loss_times[6] * 0.99  # during the second exchange
    result = train(sgd_task(4), SCAFFOLD, 12, events=[InjectedFault(at=time, node=0, action="dies")])
    expected = plain_scaffold([[0, 1, 2, 3], *[[1, 2, 3]] * 3], 4)
    torch.testing.assert_close(weights(result.model), expected, **CLOSE)


def test_scaffold_gives_a_client_that_joins_the_shared_control_variate():
    result = train(sgd_task(4), SCAFFOLD, 9, events=[InjectedFault(at=1e-9, node=0, action="joins")])
    expected = plain_scaffold([[1, 2, 3], [0, 1, 2, 3], [0, 1, 2, 3]], 4)
    torch.testing.assert_close(weights(result.model), expected, **CLOSE)


def test_scaffold_resumes_within_a_round():
    whole = train(sgd_task(5), SCAFFOLD, 12, 2)
    train(sgd_task(5), SCAFFOLD, 7, 2, out="run", checkpoint_every=7)
    resumed = train(sgd_task(5), SCAFFOLD, 12, 2, out="run", resume=True)
    assert torch.equal(weights(resumed.model), weights(whole.model))


def plain_fedbuff(arrivals, num_clients, num_workers, buffer_size, server_lr, num_batches):
    """Return the model of arXiv 2106.06639 and each change's staleness, given the workers in the order of arrival."""
    x = weights(build())
    version = 0
    pulled = [(x, version)] * num_workers
    buffer = []
    stalenesses = []
    for position, worker in enumerate(arrivals):
        round_index = arrivals[:position].count(worker)
        data = client_data(draw(num_clients, num_workers, 0, round_index)[worker])
        start, start_version = pulled[worker]
        y = start
        velocity = 0
        for step in range(min(2, num_batches[worker] - 2 * round_index)):
            indices = torch.arange(step * LOCAL_BATCH, (step + 1) * LOCAL_BATCH) % len(data)
            velocity = 0.5 * velocity + gradient(y, data[indices])
            y = y - LR * velocity
        stalenesses.append(version - start_version)
        buffer.append((y - start) / (1 + stalenesses[-1]) ** 0.5)
        if len(buffer) == buffer_size:
            x = x + server_lr * sum(buffer) / buffer_size
            version += 1
            buffer = []
        pulled[worker] = (x, version)
    return x, stalenesses


@pytest.mark.parametrize("buffer_size", [2, 4])
def test_fedbuff_equals_a_plain_loop(monkeypatch, buffer_size):
    arrivals = []
    apply = AsyncServerService._apply_worker_gradients

    def logged(server, group):
        arrivals.extend(group)
        apply(server, group)

    num_batches = [0, 0, 0]
    take = ClientBatches.take

    def counted_take(batches):
        if batches._round_batches is not None:  # not a check before the training
            num_batches[batches._rank] += 1
        return take(batches)

    monkeypatch.setattr(ClientBatches, "take", counted_take)
    monkeypatch.setattr(AsyncServerService, "_apply_worker_gradients", logged)
    cluster = CLUSTER.model_validate({**CLUSTER.model_dump(), "overrides": {"nodes": [{"node": 0, "speed": 0.1}]}})
    strategy = f"{FEDBUFF},buffer_size={buffer_size},server_lr=0.8"
    result = train(regression(clients=7), strategy, 12, 3, cluster=cluster)
    expected, stalenesses = plain_fedbuff(arrivals, 7, 3, buffer_size, 0.8, num_batches)
    torch.testing.assert_close(weights(result.model), expected, **CLOSE)
    assert sum(num_batches) == 3 * 12 and num_batches[0] < num_batches[1] and max(stalenesses) > 0
    assert arrivals[: arrivals.index(0)].count(1) > 1  # nobody waits for the slow worker


def test_fedbuff_resumes_with_a_partly_filled_buffer():
    strategy = f"{FEDBUFF},buffer_size=3"
    train(regression(clients=7), strategy, 5, 1, out="run", checkpoint_every=5)
    resumed = train(regression(clients=7), strategy, 12, 1, out="run", resume=True)
    expected, _ = plain_fedbuff([0] * 6, 7, 1, 3, 1.0, [12])
    torch.testing.assert_close(weights(resumed.model), expected, **CLOSE)


def test_server_rule_must_say_whether_it_has_updated():
    Path("silent.py").write_text(Path("fedbuff.py").read_text().replace("return True", "return"))
    with pytest.raises(gt.GeartrainError, match="returned None"):
        train(regression(), "silent.py:FedBuff", 4, 2)


def build_classifier():
    model = nn.Linear(16, 10)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def image_loss(model, batch):
    assert batch["image"].dtype == torch.uint8
    return nn.functional.cross_entropy(model(batch["image"].flatten(1) / 255), batch["label"])


@pytest.mark.extended
@pytest.mark.newest_torch
def test_clients_of_flower_datasets_equal_a_plain_loop(monkeypatch):
    monkeypatch.syspath_prepend(Path(sys.prefix, "programs", "site-packages"))  # see the Makefile
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    import datasets
    from PIL import Image

    pixels = np.random.default_rng(0).integers(256, size=(5000, 4, 4), dtype=np.uint8)
    columns = {"image": [Image.fromarray(image) for image in pixels], "label": np.arange(5000) % 10}
    images = datasets.DatasetDict(train=datasets.Dataset.from_dict(columns))
    monkeypatch.setattr(datasets, "load_dataset", lambda **options: images)  # replaces only the download
    # Once another test has imported torchvision, `datasets` looks there for a video reader that it no longer has.
    monkeypatch.setattr(datasets.config, "TORCHVISION_AVAILABLE", False)
    load_client = runpy.run_path("flower_clients.py")["client_data"]

    task = gt.Task(
        model=build_classifier,
        loss=image_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=LR),
        partition=load_client,
        clients=100,
        shuffle=False,
    )
    result = train(task, "fedavg:period=2", 4, 3)

    shared = weights(build_classifier())
    for index in range(2):
        parts = [load_client(client) for client in draw(100, 3, 0, index)]
        assert len({len(part) for part in parts}) > 1
        total = torch.zeros_like(shared)
        for part in parts:
            model = build_classifier()
            nn.utils.vector_to_parameters(shared.clone(), model.parameters())
            optimizer = torch.optim.SGD(model.parameters(), lr=LR)
            for start in (0, LOCAL_BATCH):
                optimizer.zero_grad()
                image_loss(model, part[start : start + LOCAL_BATCH]).backward()
                optimizer.step()
            total += len(part) * weights(model)
        shared = total / sum(len(part) for part in parts)
    torch.testing.assert_close(weights(result.model), shared, **CLOSE)
