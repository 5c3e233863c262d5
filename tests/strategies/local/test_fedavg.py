"""`exchange=server`, and `fedavg`, its preset."""

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.simulator.cluster import InjectedFault
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import CLUSTER, StepRunner, run
from tests.conformance.tasks import CurveFitTask
from tests.engines import real_engine
from tests.strategies.round_timing import BATCH, cluster, round_time, workload
from tests.trainer.loop.test_rounds import regression, step_time, train, weights

WORKERS = 3
SIZES = (3, 3, 2)


def final_weights(text, engine=SimulatedEngine, steps=6):
    results = run(engine(), StepRunner(parse(text), CurveFitTask(), steps, 8), WORKERS).results[:WORKERS]
    for result in results:
        assert all(map(torch.equal, result["weights"], results[0]["weights"]))
    return results[0]["weights"]


def federated_reference(combine, create_outer):
    """Three rounds of two steps, in plain PyTorch."""
    task = CurveFitTask()
    shared = task.build_model(0)
    outer = create_outer(shared.parameters())
    models = [task.build_model(0) for _ in SIZES]
    optimizers = [task.build_optimizer(model) for model in models]
    loaders = [task.batches(rank, WORKERS, 8, seed=3) for rank in range(WORKERS)]
    for _ in range(3):
        for model, optimizer, loader in zip(models, optimizers, loaders, strict=True):
            model.load_state_dict(shared.state_dict())
            for _ in range(2):
                optimizer.zero_grad()
                task.batch_loss(model, loader.take()).backward()
                optimizer.step()
        for name, parameter in shared.named_parameters():
            changes = [parameter.detach() - model.get_parameter(name).detach() for model in models]
            parameter.grad = combine(torch.stack(changes))
        outer.step()
    return [parameter.detach() for parameter in shared.parameters()]


def weighted_mean(changes):
    return sum(size / 8 * change for size, change in zip(SIZES, changes, strict=True))


def plain_sgd(parameters):
    return torch.optim.SGD(parameters, lr=1.0)


@pytest.mark.parametrize(
    ("options", "combine", "create_outer"),
    [
        ("", weighted_mean, plain_sgd),
        (",outer_optimizer=adam", weighted_mean, lambda p: torch.optim.Adam(p, lr=0.01, betas=(0.9, 0.99), eps=1e-3)),
        (",aggregator=median", lambda changes: changes.median(dim=0).values, plain_sgd),
    ],
    ids=["fedavg", "fedadam", "median"],
)
def test_equals_a_plain_loop(options, combine, create_outer):
    torch.testing.assert_close(final_weights(f"fedavg:period=2{options}"), federated_reference(combine, create_outer))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "exchange"),
    [
        ("codec=top_k,density=0.3,delay=1", "all_gather"),
        ("codec=int4,error_feedback=true", "all_gather"),
        ("codec=sign,outer_lr=0.01", "all_gather"),
        ("codec=terngrad", "all_gather"),
        ("codec=random_k,density=0.5,aggregator=median", "all_gather"),
        ("codec=random_k,density=0.5", "native"),
        ("codec=low_rank,rank=1,min_ratio=0.0,delay=2", "native"),
        ("codec=terngrad_shared", "native"),
        ("codec=int8,block_size=4", "all_to_all"),
    ],
)
def test_a_codec_gives_what_it_gives_without_a_server(options, exchange):
    expected = final_weights(f"local_sgd:period=2,{options},exchange={exchange}")
    torch.testing.assert_close(final_weights(f"fedavg:period=2,{options}"), expected)


@pytest.mark.parametrize(
    ("options", "upload", "download"),
    [
        ("codec=none", lambda n: 4 * n, lambda n: 4 * n),
        ("codec=int8,block_size=1000", lambda n: n + 4, lambda n: n + 4),
        ("codec=int8,block_size=1000,error_feedback=true", lambda n: n + 4, lambda n: 4 * n),
        ("codec=top_k,density=0.5", lambda n: 8 * (n // 2), lambda n: 4 * n),
    ],
)
def test_bytes_of_a_round(options, upload, download):
    numel = sum(parameter.numel() for parameter in CurveFitTask().build_model(0).parameters())
    record = run(SimulatedEngine(), StepRunner(parse(f"fedavg:period=2,{options}"), CurveFitTask(), 2, 8), WORKERS)
    sent = [sum(op.nbytes for op in log.ops if op.kind == "send") for log in record.logs]
    assert sent == [upload(numel) + 8 + 4] * WORKERS + [WORKERS * (download(numel) + 8)]  # weight, shutdown


@pytest.mark.parametrize("text", ["fedavg:period=2", "fedavg:period=2,delay=1,codec=int8", "ddp:exchange=server"])
def test_the_cost_is_the_simulated_time(text):
    strategy = parse(text)
    place = cluster(3.0)
    cost = CostModel.of(strategy).step_cost(workload(), Placement(place, 4, strategy.roles(4).services), BATCH)
    assert cost.step_time * strategy.steps_per_period == pytest.approx(round_time(text, place), rel=0.01)


def test_the_link_of_the_server_sets_the_time():
    strategy = parse("fedavg:period=1")
    placement = Placement(cluster(3.0), 4, strategy.roles(4).services)
    one_way = placement.route(0, 4).delay + 4 * (workload().gradient_bytes + 8) / placement.bandwidth(0, 4)
    cost = CostModel.of(strategy).step_cost(workload(), placement, BATCH)
    assert cost.exposed_communication == pytest.approx(2 * one_way, rel=0.02)
    assert cost.services[0]["uploads"] >= 4 * workload().gradient_bytes


@pytest.mark.parametrize(("num_nodes", "server_node"), [(4, 3), (3, 0)])
def test_the_server_takes_a_free_machine_or_shares_the_first(tmp_path, num_nodes, server_node):
    path = tmp_path / "clients.toml"
    path.write_text(
        f'name = "clients"\nsource = "chosen"\n[[nodes]]\nname = "client"\ncount = {num_nodes}\ndevice = "rtx-4090"\n'
        '[topology]\nkind = "star"\nlink = { bandwidth = "100 Mbit/s", latency = "1 ms" }\n'
    )
    assert Placement(load_cluster(path), 3, parse("fedavg").roles(3).services).nodes == (0, 1, 2, server_node)


@pytest.mark.parametrize("options", ["delay=0", "delay=2,codec=int8,aggregator=median"])
def test_the_first_worker_serves_a_users_loop(options):
    strategy = parse(f"fedavg:period=2,weights=equal,{options}")

    def main(ctx):
        task = CurveFitTask()
        model = task.build_model(0)
        batches = task.batches(ctx.rank, WORKERS, 8, seed=3)
        optimizer = task.build_optimizer(model)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx):
            for _ in range(6):
                optimizer.zero_grad()
                task.batch_loss(model, batches.take()).backward()
                optimizer.step()
        return [parameter.detach() for parameter in model.parameters()]

    for result in SimulatedEngine().run(main, CLUSTER, workers=WORKERS).results:
        torch.testing.assert_close(result, final_weights(str(strategy)))


@pytest.mark.parametrize("options", ["codec=random_k,density=0.5", "codec=sign,outer_lr=0.01", "aggregator=median"])
def test_only_the_available_clients_reach_the_server(options):
    def train_without_one_node(name):
        events = [InjectedFault(at=1e3, node=1, action="joins")]
        return train(regression(clients=6), f"{name}:period=2,{options}", 6, events=events).model.state_dict()

    torch.testing.assert_close(train_without_one_node("fedavg"), train_without_one_node("local_sgd"))


@pytest.mark.parametrize(
    ("clients", "codec", "ranks"),
    [(5, "int8", {"server"}), (2, "none", {"server"}), (2, "top_k", {"server"}), (2, "int8", {0, 1})],
)
def test_ranks_that_run_the_outer_optimizer(monkeypatch, clients, codec, ranks):
    seen = set()
    step = torch.optim.Adam.step

    def recording_step(optimizer):
        if not optimizer.param_groups[0]["params"][0].is_meta:
            seen.add(torch.distributed.get_rank() if torch.distributed.is_initialized() else "server")
        step(optimizer)

    monkeypatch.setattr(torch.optim.Adam, "step", recording_step)
    train(regression(clients=clients), f"fedavg:period=1,outer_optimizer=adam,codec={codec}", 2, workers=2)
    assert seen == ranks


def test_the_server_undoes_the_step_of_a_failed_round():
    results = []
    for name in ("fedavg", "local_sgd"):
        strategy = f"{name}:period=2,outer_optimizer=adam"
        events = [InjectedFault(at=0.95 * step_time(strategy, 4), node=0, action="dies")]  # in the second exchange
        results.append(weights(train(regression(), strategy, 6, events=events).model))
    torch.testing.assert_close(*results)


@pytest.mark.extended
@pytest.mark.parametrize(("clients", "options"), [(5, "codec=random_k,density=0.5"), (2, "delay=2")])
def test_the_server_resumes_its_optimizer(tmp_path, clients, options):
    task = regression(clients=clients)
    options = f"period=2,outer_optimizer=adam,{options}"
    train(task, f"fedavg:{options}", 4, workers=2, out=tmp_path, checkpoint_every=4)
    for steps in (5, 8):  # the first of these saves before the server's next round
        resumed = train(task, f"fedavg:{options}", steps, workers=2, out=tmp_path, resume=True, checkpoint_every=1)
    expected = train(task, f"local_sgd:{options}", 8, workers=2)
    torch.testing.assert_close(weights(resumed.model), weights(expected.model))


@pytest.mark.extended
def test_a_resume_that_would_lose_the_outer_optimizer_is_refused(tmp_path):
    options = {"task": regression(clients=3), "strategy": "fedavg:period=1,outer_optimizer=adam,codec=int8"}
    train(steps=1, workers=2, batch=12, out=tmp_path, checkpoint_every=1, **options)
    with pytest.raises(GeartrainError, match="2 worker"):
        train(steps=2, workers=3, batch=12, out=tmp_path, resume=True, **options)


def test_an_elastic_job_cannot_have_a_parameter_server():
    assert not parse("fedavg").supports_elastic and not parse("ddp:exchange=server").supports_elastic
    assert parse("fedavg:exchange=auto").supports_elastic


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_give_the_simulated_weights():
    text = "fedavg:period=2,delay=1,codec=int8"
    torch.testing.assert_close(final_weights(text, real_engine), final_weights(text))
