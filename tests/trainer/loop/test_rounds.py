"""Tests of clients that own their data, are drawn for rounds, keep state, and come and go."""

import copy
import re
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import ConcatDataset, DataLoader, TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError, RankFailed, TaskError
from geartrain.simulator.cluster import InjectedFault, RecoveryTimes, load_cluster
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.strategies.local.fragment import inner_state_dict, load_inner_state_dict
from geartrain.strategies.local.hooks import LocalSGDHooks
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.tasks import text
from geartrain.trainer.loop.roster import draw

CLUSTER = load_cluster("ethernet-100m")
LOCAL_BATCH = 4


def client_data(client):
    """Between 3 and 11 samples, each of which names its client."""
    generator = torch.Generator().manual_seed(client)
    size = 3 + 2 * (client % 5)
    inputs = torch.randn(size, 3, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, inputs.sum(1, keepdim=True) + client % 7, torch.full((size,), client))


def build():
    model = nn.Linear(3, 1, dtype=torch.float64)
    nn.init.constant_(model.weight, 0.1)
    nn.init.zeros_(model.bias)
    return model


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


def loss(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def regression(**changes):
    options = {"model": build, "partition": client_data, "loss": loss, "optimizer": build_optimizer, "shuffle": False}
    return gt.Task(**(options | changes))


def train(task, strategy, steps, workers=4, events=(), **options):
    cluster = CLUSTER.model_copy(update={"events": tuple(events), "recovery": RecoveryTimes(detect=0.01)})
    options = {"engine": "simulated", "cluster": cluster, "batch": LOCAL_BATCH * workers} | options
    return gt.train(task, strategy=strategy, steps=steps, workers=workers, progress=False, **options)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def plain_fedavg(cohorts, epochs, *, keeps_momentum, build_optimizer=build_optimizer):
    shared = weights(build())
    states = {}
    for cohort in cohorts:
        total = torch.zeros_like(shared)
        for client in cohort:
            model = build()
            nn.utils.vector_to_parameters(shared.clone(), model.parameters())
            optimizer = build_optimizer(model)
            if keeps_momentum and client in states:
                optimizer.load_state_dict(states[client])
            for _ in range(epochs):
                for batch in DataLoader(client_data(client), LOCAL_BATCH):
                    optimizer.zero_grad()
                    loss(model, batch).backward()
                    optimizer.step()
            states[client] = copy.deepcopy(optimizer.state_dict())
            total += len(client_data(client)) * weights(model)
        shared = total / sum(len(client_data(client)) for client in cohort)
    return shared


@pytest.mark.parametrize(
    ("clients", "workers", "options", "engine"),
    [
        (4, 4, "", "simulated"),
        (7, 3, "", "simulated"),
        (7, 3, ",reset_optimizer=true", "simulated"),
        (3, 1, "", "simulated"),
        pytest.param(3, 2, "", "real", marks=pytest.mark.extended),
        pytest.param(3, 2, ",exchange=auto", "real", marks=pytest.mark.extended),
    ],
)
def test_fedavg_equals_a_plain_loop(clients, workers, options, engine):
    where = {"engine": "real", "cluster": "local"} if engine == "real" else {}
    result = train(regression(clients=clients), f"fedavg:period=6,local_epochs=2{options}", 30, workers, **where)
    cohorts = [draw(clients, workers, 0, index) for index in range(5)]
    expected = plain_fedavg(cohorts, 2, keeps_momentum="reset" not in options)
    torch.testing.assert_close(weights(result.model), expected, rtol=1e-6, atol=1e-7)


RECORDED_FROM_PFL = {
    "weights=samples": [1.0296914879232646, 0.3505398616194725, 1.5170214198529721, 3.736325651407242],
    "weights=equal": [0.9073783256113529, 0.319314768910408, 1.6332692936062814, 3.4296244978904724],
    "outer_optimizer=adam": [0.1406367505539964, 0.13847608837235462, 0.14838005647674038, 0.04913403734821746],
}
"""The final weights from `FederatedAveraging` of Apple's pfl 0.6.0, on PyTorch 2.13.

Its user sampler gave the cohorts below, and each client trained two epochs with a new optimizer. The first and third
runs used `WeightByDatapoints`, and the second `WeightByUser`. The central optimizer was `SGD(lr=1)`, and in the third
run `Adam(lr=0.01, betas=(0.9, 0.99), eps=1e-3)`.
"""


@pytest.mark.parametrize("option", RECORDED_FROM_PFL)
def test_fedavg_equals_pfl(option):
    cohorts = [draw(7, 3, 0, index) for index in range(5)]
    assert cohorts == [[2, 3, 4], [0, 3, 5], [0, 3, 4], [0, 2, 6], [0, 5, 6]]
    result = train(regression(clients=7), f"fedavg:period=6,local_epochs=2,reset_optimizer=true,{option}", 30, 3)
    assert weights(result.model).tolist() == pytest.approx(RECORDED_FROM_PFL[option], rel=1e-6)


class DecayingSGD(torch.optim.Optimizer):
    """Keeps its state in its groups, as Prodigy and the schedule-free optimizers do, and under a name, as MADGRAD."""

    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": 0.05, "k": 0})

    @torch.no_grad()
    def step(self):
        self.state["calls"] = self.state.get("calls", 0) + 1
        for group in self.param_groups:
            group["k"] += 1
            group["decay"] = 0.9 * group.get("decay", 1.0)
            for parameter in group["params"]:
                parameter -= group["lr"] * group["decay"] / (group["k"] + self.state["calls"]) * parameter.grad


@pytest.mark.parametrize("resets", [False, True])
def test_optimizer_state_in_the_groups_belongs_to_the_client(resets):
    task = regression(clients=5, optimizer=lambda model: DecayingSGD(model))
    result = train(task, f"fedavg:period=3,local_epochs=1,reset_optimizer={str(resets).lower()}", 12, workers=2)
    cohorts = [draw(5, 2, 0, index) for index in range(4)]
    expected = plain_fedavg(cohorts, 1, keeps_momentum=not resets, build_optimizer=DecayingSGD)
    torch.testing.assert_close(weights(result.model), expected, rtol=1e-6, atol=1e-7)


def test_schedule_free_optimizer_starts_anew_in_training_mode():
    schedulefree = pytest.importorskip("schedulefree")
    model = build()
    optimizer = schedulefree.SGDScheduleFree(model.parameters(), lr=0.05)
    new_state = copy.deepcopy(inner_state_dict(optimizer))
    optimizer.train()
    for _ in range(2):
        loss(model, client_data(0).tensors).backward()
        optimizer.step()
        assert optimizer.param_groups[0]["k"] == 1
        load_inner_state_dict(optimizer, new_state)


def test_new_optimizer_keeps_the_schedule():
    rates = []

    class Recording(DecayingSGD):
        def step(self):
            rates.append(self.param_groups[0]["lr"])
            super().step()

    task = regression(
        optimizer=lambda model: Recording(model), lr_scheduler=lambda optimizer: ExponentialLR(optimizer, 0.5)
    )
    train(task, "local_sgd:period=2,reset_optimizer=true", 4, workers=2)
    assert rates[-1] == pytest.approx(0.05 / 8)


def communicating_loss(model, batch):
    if torch.distributed.is_initialized():
        torch.distributed.all_reduce(torch.ones(1))
    return loss(model, batch)


@pytest.mark.parametrize(
    ("strategy", "events"),
    [
        ("local_sgd:local_epochs=1", []),
        ("ddp", [InjectedFault(at=0.0, node=1, action="leaves")]),
    ],
)
def test_loss_with_collectives_is_refused_if_workers_sit_out(strategy, events):
    with pytest.raises(TaskError, match="skip steps"):
        train(regression(loss=communicating_loss), strategy, 8, events=events)


def test_loss_may_communicate_if_every_worker_runs_a_client():
    result = train(regression(loss=communicating_loss, clients=5), "fedavg:period=2", 4, workers=2)
    assert result.quality.losses == train(regression(clients=5), "fedavg:period=2", 4, workers=2).quality.losses


def test_after_step_sees_the_gradients_at_the_end_of_a_round():
    has_gradient = []
    task = regression(after_step=lambda model, step: has_gradient.append(model.weight.grad is not None))
    train(task, "local_sgd:period=1", 2, workers=2)
    assert has_gradient[-4:] == [True] * 4


def test_period_fits_the_epochs_of_the_largest_client():
    assert train(regression(), "fedavg:local_epochs=2", 6, workers=5).setup.steps_per_period == 6
    with pytest.raises(gt.GeartrainError, match=r"client \d+ has"):
        train(regression(clients=50), "fedavg:period=1,local_epochs=2", 2)


def test_result_counts_the_rounds_and_warns_of_unfinished_epochs():
    whole = train(regression(), "fedavg:local_epochs=2", 12, workers=5)
    short = train(regression(), "fedavg:local_epochs=2", 14, workers=5)
    (warning,) = set(short.warnings) - set(whole.warnings)
    assert "18" in warning
    (rounds,) = [field.text for field in short.summary_fields() if field.label == "Rounds"]
    assert re.findall(r"\d+", rounds) == ["2", "6", "2"]


def test_local_batch_may_be_the_whole_data_of_the_largest_client():
    data = client_data(4)
    task = regression(train_data=data, partition=[[0, 1], [2, 3, 4, 5, 6, 7]])
    result = train(task, "fedavg:period=1,local_epochs=1", 1, workers=2, batch=12)
    model = build()
    loss(model, data[:8]).backward()
    build_optimizer(model).step()
    torch.testing.assert_close(weights(result.model), weights(model), rtol=1e-6, atol=1e-7)


def test_steps_that_all_clients_sat_out_are_not_missing_after_a_resume(tmp_path):
    options = {"task": regression(), "strategy": "fedavg:period=4,local_epochs=1", "workers": 2, "out": tmp_path}
    first = train(steps=4, **options)
    assert sorted(first.quality.losses) == [1, 2]
    assert set(train(steps=8, resume=True, **options).notes) <= set(first.notes)


def test_held_out_data_of_all_clients_stands_in_for_eval_data():
    task = regression(clients=6, eval_partition=lambda client: client_data(client + 20))
    result = train(task, "fedavg:period=2", 4, workers=2, evaluate_every=2)
    together = ConcatDataset([client_data(client + 20) for client in range(6)])
    expected = loss(result.model, next(iter(DataLoader(together, len(together))))).item()
    assert result.quality.metrics["loss"] == pytest.approx(expected)
    assert result.quality.evaluations[4]["loss"] == pytest.approx(expected)
    assert result.quality.evaluations[2]["loss"] != pytest.approx(expected)


def test_comparison_does_not_advise_clients_to_pool_their_data():
    task = regression(clients=4, eval_partition=client_data)
    options = {"cluster": CLUSTER, "workers": 2, "batch": 8, "steps": 8, "jobs": 1, "progress": False}
    (verdict,) = gt.compare(task=task, strategies=["fedavg", "local_sgd"], **options).verdicts
    assert verdict.speedup < 1
    assert verdict.beats_one_worker is None


def build_with_batch_norm():
    return nn.Sequential(nn.BatchNorm1d(3, dtype=torch.float64), build())


def test_clients_with_batch_norm_equal_a_plain_loop_and_get_no_warning():
    data = client_data(4)
    parts = [[0, 1, 2], [3, 4, 5, 6]]
    task = regression(model=build_with_batch_norm, train_data=data, partition=parts)
    result = train(task, "fedavg:period=1,local_epochs=1,reset_optimizer=true", 3, workers=2)
    shared = build_with_batch_norm()
    for _ in range(3):
        mean = dict.fromkeys(shared.state_dict(), 0)
        for part in parts:
            model = copy.deepcopy(shared)
            loss(model, data[part]).backward()
            build_optimizer(model).step()
            for name, value in model.state_dict().items():
                mean[name] = mean[name] + value.double() * len(part) / 7
        mean["0.num_batches_tracked"] = model[0].num_batches_tracked
        shared.load_state_dict(mean)
    torch.testing.assert_close(result.model.state_dict(), shared.state_dict(), rtol=1e-6, atol=1e-7)
    assert not result.warnings


def recording_task(seen, **changes):
    """Appends the client of each training step of a simulated worker to `seen`."""

    def recording_loss(model, batch):
        if torch.distributed.is_initialized() and torch.distributed.get_world_size() > 2 and model.training:
            seen.append(batch[2][0].item())
        return loss(model, batch)

    return regression(loss=recording_loss, **changes)


def test_only_drawn_clients_compute():
    seen = []
    train(recording_task(seen, clients=8), "fedavg:period=3", 6, workers=3)
    assert sorted(seen) == sorted(3 * (draw(8, 3, 0, 0) + draw(8, 3, 0, 1)))


WIDE_MODEL_BYTES = 4 * 256 * 64


def wide_task(clients):
    data = TensorDataset(torch.randn(64, 256, generator=torch.Generator().manual_seed(0)), torch.ones(64, 64))
    return regression(model=lambda: nn.Linear(256, 64, bias=False), train_data=data, partition="iid", clients=clients)


@pytest.mark.parametrize(
    ("strategy", "clients", "workers", "models"),
    [
        ("fedavg:period=2,codec=random_k,density=0.1", 2, 2, 0.1 + 0.1),
        ("fedavg:period=2,codec=random_k,density=0.1", 8, 2, 0.1 + 1),
        ("fedavg:period=2,codec=int8,block_size=1024", 8, 2, 0.25 + 1),
        ("fedavg:period=2,codec=low_rank,rank=4", 8, 2, 2 * (4 / 64 + 4 / 256) + 1),
        ("fedavg:period=2,outer_optimizer=adam", 8, 2, 1 + 1),
        ("fedavg:period=2", 8, 1, 1 + 1),
        ("local_sgd:period=2,codec=random_k,density=0.1", 8, 2, 0.1 + 1),
        ("ddp:codec=fp16", 8, 2, 2 * (0.5 + 1)),
        ("ddp:codec=fp16,exchange=server", 8, 2, 2 * (0.5 + 0.5 + 1)),
    ],
)
def test_sampled_client_downloads_the_model(strategy, clients, workers, models):
    task = wide_task(clients)
    result = train(task, strategy, 6, workers)
    sent = result.traffic.cumulative_bytes
    assert (sent[6] - sent[4]) / workers / WIDE_MODEL_BYTES == pytest.approx(models, rel=0.01)
    if clients == workers:
        return
    seconds = result.timing.loss_times[6] - result.timing.loss_times[4]
    run = gt.Run(task=task, strategy=strategy, cluster=CLUSTER, workers=workers, batch=LOCAL_BATCH * workers)
    for simulated in (False, True):
        assert 2 * predict_one(run.to_spec(), simulated=simulated).step_time == pytest.approx(seconds, rel=0.05)


def test_sampled_client_trains_on_the_weights_of_a_peer():
    seen = {0: [], 1: []}

    def recording_loss(model, batch):
        if torch.distributed.is_initialized() and torch.distributed.get_world_size() == 2:
            seen[torch.distributed.get_rank()].append((weights(model), batch))
        return loss(model, batch)

    # With this local weight, the round leaves both replicas as they are.
    train(regression(loss=recording_loss, clients=5), "local_sgd:period=1,local_weight=1", 2, workers=2, evaluate=False)
    model = build()
    loss(model, seen[0][-2][1]).backward()
    build_optimizer(model).step()
    torch.testing.assert_close(seen[1][-1][0], weights(model))


def test_gossip_warns_that_sampled_clients_download_nothing():
    resident, sampled = (train(regression(clients=clients), "dpsgd", 2).warnings for clients in (4, 5))
    assert len(sampled) == len(resident) + 1


@pytest.mark.parametrize("clients", [3, 8])
def test_returning_node_downloads_the_outer_optimizer_only_without_a_server(clients):
    results = {}
    for exchange, models in (("server", 1), ("all_gather", 3)):  # Adam has two moments
        strategy = f"local_sgd:period=1,outer_optimizer=adam,exchange={exchange}"
        without = train(wide_task(clients), strategy, 2, 3, [InjectedFault(at=1e3, node=2, action="joins")])
        events = [InjectedFault(at=0.9 * without.timing.loss_times[2], node=2, action="joins")]  # in the second round
        results[exchange] = train(wide_task(clients), strategy, 6, 3, events)
        first, second = (rank["bytes_sent"] for rank in results[exchange].nodes.ranks[:2])
        assert (first - second) / WIDE_MODEL_BYTES == pytest.approx(models, rel=0.01)
    torch.testing.assert_close(weights(results["server"].model), weights(results["all_gather"].model))


def test_clients_are_loaded_only_when_drawn():
    loaded = []

    def load(client):
        loaded.append(client)
        return client_data(client)

    train(regression(partition=load, clients=10_000), "fedavg:period=2", 6, evaluate=False)
    drawn = [client for index in range(3) for client in draw(10_000, 4, 0, index)]
    assert sorted(client for client in loaded if client > 3) == sorted(drawn)  # the first ones serve the checks


class CountingHooks(LocalSGDHooks):
    client_state = ("_visits",)

    def __init__(self, *arguments):
        self._visits = torch.zeros(())
        super().__init__(*arguments)

    def after_backward(self):
        self._visits += 1
        super().after_backward()

    def step_metrics(self):
        return {"visits": self._visits.item()}


@dataclass(frozen=True, kw_only=True)
class Counting(LocalSGD):
    name = "counting"

    def create_hooks(self, ctx, loop):
        return CountingHooks(self, ctx, loop)


def test_state_follows_its_client_also_to_other_workers(tmp_path):
    task = regression(clients=6)
    train(task, Counting(period=1), 4, workers=3, out=tmp_path, checkpoint_every=4)
    result = train(task, Counting(period=1), 8, workers=2, batch=12, out=tmp_path, resume=True)
    visits = [0] * 6
    for index in range(8):
        cohort = draw(6, 3 if index < 4 else 2, 0, index)
        for client in cohort:
            visits[client] += 1
        expected = sum(visits[client] for client in cohort) / len(cohort)
        assert result.quality.strategy_metrics["visits"][index + 1] == pytest.approx(expected)


def step_time(strategy, step):
    """Return when `step` ends in a run without events."""
    return train(regression(), strategy, step, evaluate=False).timing.loss_times[step]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("clients", "options", "has_events"),
    [(9, "", False), (9, ",local_epochs=1", False), (4, "", True)],
)
def test_resumes_exactly(tmp_path, clients, options, has_events):
    strategy = f"diloco:period=3,codec=top_k,density=0.5{options}"
    events = []
    if has_events:
        events = [InjectedFault(at=0.0, node=0, action=f"leaves for {step_time(strategy, 9)} s")]
    task = regression(clients=clients, shuffle=True)
    whole = train(task, strategy, 18, events=events)
    train(task, strategy, 7, events=events, out=tmp_path, checkpoint_every=7)
    resumed = train(task, strategy, 18, events=events, out=tmp_path, resume=True)
    assert resumed.quality.losses == whole.quality.losses
    assert torch.equal(weights(resumed.model), weights(whole.model))


@pytest.mark.parametrize("action", ["leaves", "dies"])
@pytest.mark.parametrize("strategy", ["fedavg:period=2", "ddp"])
def test_data_leaves_with_its_client(strategy, action):
    seen = []
    train(recording_task(seen), strategy, 12, events=[InjectedFault(at=1e-9, node=1, action=action)])
    assert set(seen[-18:]) == {0, 2, 3}


def test_resuming_with_fewer_workers_does_not_split_the_data_again(tmp_path):
    seen = []
    owners = torch.arange(40) % 4
    data = TensorDataset(torch.ones(40, 3, dtype=torch.float64), torch.ones(40, 1, dtype=torch.float64), owners)
    data.targets = owners
    task = recording_task(seen, train_data=data, partition="sorted", shuffle=True)
    train(task, "fedavg:period=2", 2, out=tmp_path, checkpoint_every=2)
    seen.clear()
    train(task, "fedavg:period=2", 10, workers=3, batch=16, out=tmp_path, resume=True)
    assert sorted(seen) == sorted(8 * [0, 1, 2])
    with pytest.raises(ConfigurationError, match="4 client"):
        train(task, "fedavg:period=2", 12, workers=5, batch=16, out=tmp_path, resume=True)


def test_rounds_without_a_dead_client_equal_a_plain_loop():
    strategy = "fedavg:period=3,local_epochs=1"
    time = step_time(strategy, 6) * 0.99  # during the second exchange
    result = train(regression(), strategy, 9, events=[InjectedFault(at=time, node=0, action="dies")])
    expected = plain_fedavg([[0, 1, 2, 3], [1, 2, 3], [1, 2, 3]], 1, keeps_momentum=True)
    torch.testing.assert_close(weights(result.model), expected, rtol=1e-6, atol=1e-7)
    assert result.timing.loss_times[7] > time + 0.01  # the time to notice it
    assert list(result.nodes.lost_workers) == [0]


def test_client_that_joins_gets_the_model_over_the_network():
    strategy = "fedavg:period=3,local_epochs=1"
    events = [InjectedFault(at=1e-9, node=0, action="joins")]
    result = train(regression(), strategy, 9, events=events)
    expected = plain_fedavg([[1, 2, 3], [0, 1, 2, 3], [0, 1, 2, 3]], 1, keeps_momentum=True)
    torch.testing.assert_close(weights(result.model), expected, rtol=1e-6, atol=1e-7)
    assert result.nodes.ranks[1]["bytes_sent"] - result.nodes.ranks[2]["bytes_sent"] >= 4 * 8


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy",
    [
        "ddp",
        "top_k",
        "local_sgd:period=2,warmup=6",
        "cocod_sgd:period=2",
        "local_sgd:period=4,period_seconds=1e-9",
        "streaming_diloco:period=4,fragments=2,delay=1",
        "fedavg:period=2",
    ],
)
def test_members_agree_after_much_churn(strategy):
    interval = step_time(strategy, 8)
    events = [
        InjectedFault(every=2 * interval, node="all", action=f"dies for {interval} s"),
        InjectedFault(every=interval, node="all", action=f"leaves for {interval} s"),
    ]
    task = regression(eval_data=client_data(0), ema_decay=0.5, clients=6 if strategy.startswith("fedavg") else None)
    cluster = CLUSTER.model_copy(update={"events": tuple(events), "recovery": RecoveryTimes(detect=interval / 9)})
    result = train(task, strategy, 40, cluster=cluster, evaluate_every=4)
    assert result.steps == 40 and len(result.quality.evaluations) == 10 and len(result.nodes.events) > 4
    assert result.quality.metrics["loss"] == pytest.approx(loss(result.model, client_data(0).tensors).item())
    assert result.quality.metrics["loss"] < 9


def test_run_waits_while_nobody_is_available():
    events = [InjectedFault(at=1e-9, node="all", action="leaves for 5 s")]
    assert train(regression(), "fedavg:period=2", 8, events=events).timing.training_time > 5
    with pytest.raises(RankFailed, match="none will come back"):
        train(regression(), "fedavg:period=2", 8, events=[InjectedFault(at=1e-9, node="all", action="leaves")])


def test_event_of_a_client_without_a_node_is_refused():
    with pytest.raises(ConfigurationError, match="names 7"):
        train(regression(clients=9), "fedavg", 4, events=[InjectedFault(at=1.0, node=7, action="leaves")])


def test_each_client_is_evaluated_on_its_own_held_out_data():
    task = regression(clients=6, eval_partition=lambda client: client_data(client + 20))
    result = train(task, "fedavg:period=2", 4)
    expected = [loss(result.model, client_data(client + 20).tensors).item() for client in range(6)]
    assert [result.quality.client_metrics[client]["loss"] for client in range(6)] == pytest.approx(expected)


def test_own_model_of_each_client_is_evaluated_on_its_held_out_data():
    task = regression(partition=lambda client: client_data(5 * client + 1), eval_partition=client_data)
    result = train(task, "dpsgd", 1)
    for client in range(4):  # all start with the same weights, so the first mixing changes nothing
        model = build()
        loss(model, client_data(5 * client + 1)[:LOCAL_BATCH]).backward()
        build_optimizer(model).step()
        expected = loss(model, client_data(client).tensors).item()
        assert result.quality.client_replica_metrics[client]["loss"] == pytest.approx(expected)


def test_single_worker_trains_on_the_samples_of_all_clients_together():
    data = ConcatDataset([client_data(0), client_data(1)])
    result = train(regression(train_data=data, partition=[[0, 1], [3, 5]]), "single", 1, workers=1)
    batch = next(iter(DataLoader(data, batch_sampler=[[0, 1, 3, 5]])))
    assert result.quality.losses[1] == pytest.approx(loss(build(), batch).item())


def test_single_worker_without_train_data_draws_a_client_for_each_step():
    frozen = regression(clients=6, optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.0))
    result = train(frozen, "single", 3, workers=1)
    for step in range(3):
        data = client_data(draw(6, 1, 0, step)[0])
        batch = data[torch.arange(LOCAL_BATCH) % len(data)]
        assert result.quality.losses[step + 1] == pytest.approx(loss(build(), batch).item())


def test_each_page_of_the_documentation_is_a_client(monkeypatch):
    pages = [b"a" * 90, b"b" * 3, b"c" * 30]
    corpus = torch.tensor(list(b"\n".join(pages)))
    monkeypatch.setattr(text, "_load_corpus", lambda: text._Corpus(corpus, corpus, ""))
    inputs, targets = text.split_into_sequences(corpus, 8)
    parts, held_out = text._split_by_page(8)
    assert [(len(part), len(rest)) for part, rest in zip(parts, held_out, strict=True)] == [(9, 2), (3, 0)]
    for part, rest, letter in zip(parts, held_out, b"ac", strict=True):
        windows = [*part, *rest]
        assert (inputs[windows] == letter).all() and (targets[windows] == letter).all()


@pytest.mark.parametrize(
    ("clients", "strategy"),
    [(3, "fedavg"), (100, "sparta:exchange=server"), (100, "fedavg:delay=1"), (100, "dasgd")],
)
def test_impossible_rounds_are_refused(clients, strategy):
    with pytest.raises(ConfigurationError):
        train(regression(clients=clients), strategy, 4)
