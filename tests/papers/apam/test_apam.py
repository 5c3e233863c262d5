"""Tests of APAM: update rule, server state, delays, speedup and accuracy."""

import math
import statistics

import pytest
import torch
from scipy import stats

from geartrain.common.errors import StrategyError
from geartrain.papers.apam.method import APAM, AMSGradUpdateRule
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.setups import uniform_workload
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.servers import asynchronous
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance import harness
from tests.conformance.tasks import CurveFitTask

CLUSTER = load_cluster("ethernet-1g")


def run(text, task, workers, steps, *, batch=12):
    strategy = parse(text)
    main = Trainer(strategy=strategy, task=task, steps=steps, batch=batch)
    return SimulatedEngine().run(main, CLUSTER, workers=workers, services=strategy.roles(workers).services)


def serial(strategy, task, steps, batch):
    """Return the weights after applying the update rule tensor by tensor, without a server."""
    model = task.build_model(0)
    parameters = list(model.parameters())
    m, v, vhat = ([torch.zeros_like(p) for p in parameters] for _ in range(3))
    batches = task.batches(0, 1, batch, seed=3)
    for k in range(1, steps + 1):
        model.zero_grad()
        task.batch_loss(model, batches.take()).backward()
        alpha = strategy.lr / (math.sqrt(k) if strategy.lr_schedule == "inverse_root" else 1)
        if strategy.bias_correction:
            alpha = alpha * math.sqrt(1 - strategy.beta2**k) / (1 - strategy.beta1**k)
        for i, p in enumerate(parameters):
            with torch.no_grad():
                g = p.grad.add(p, alpha=strategy.weight_decay) if strategy.weight_decay else p.grad
                m[i].lerp_(g, 1 - strategy.beta1)
                v[i].mul_(strategy.beta2).addcmul_(g, g, value=1 - strategy.beta2)
                vhat[i] = torch.maximum(vhat[i], v[i])
                p.addcdiv_(m[i], vhat[i].sqrt() + strategy.eps, value=-alpha)
    return [p.detach() for p in parameters]


# 1. and 5. One worker


@pytest.mark.parametrize(
    "text",
    [
        "apam",
        "apam:bias_correction=false,eps=1e-30",
        "apam:lr_schedule=inverse_root,weight_decay=0.1,beta1=0.8,beta2=0.99,lr=0.01",
    ],
)
def test_one_worker_is_serial_amsgrad_bit_for_bit(text):
    actual = harness.train(SimulatedEngine(), parse(text), CurveFitTask(), 1, steps=8)[0]["weights"]
    assert all(map(torch.equal, actual, serial(parse(text), CurveFitTask(), 8, 8)))


def test_adam_rule_matches_torch_adam():
    """torch's Adam puts eps elsewhere, so that a tiny one is needed for them to be the same rule."""
    actual = harness.train(SimulatedEngine(), parse("apam:rule=adam,lr=0.01,eps=1e-30"), CurveFitTask(), 1, steps=8)
    for a, b in zip(actual[0]["weights"], harness.plain_loop(CurveFitTask(rate=0.01), steps=8, batch=8), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-4, atol=1e-5)


def test_artificial_delay_without_history_is_serial():
    """D = 1 model to draw from is max_delay = 0; and with more, the first gradient is at the only model there is."""
    assert APAM(max_delay=0) == APAM()
    one = harness.train(SimulatedEngine(), parse("apam:max_delay=5"), CurveFitTask(), 1, steps=1)[0]["weights"]
    assert all(map(torch.equal, one, serial(APAM(), CurveFitTask(), 1, 8)))


# 2. and 3. The state lives at the master


def replay(strategy, x, log):
    """x, m, v, vhat after these gradients, written as in the paper; in double precision."""
    m, v, vhat = (torch.zeros_like(x) for _ in range(3))
    for k, gradient in enumerate(log, start=1):
        g = gradient.double() + strategy.weight_decay * x
        alpha = strategy.lr / (math.sqrt(k) if strategy.lr_schedule == "inverse_root" else 1)
        m = strategy.beta1 * m + (1 - strategy.beta1) * g
        v = strategy.beta2 * v + (1 - strategy.beta2) * g * g
        vhat = torch.maximum(vhat, v)
        first = 1 - strategy.beta1**k
        second = math.sqrt(1 - strategy.beta2**k)
        correction = {"sgd": 1.0, "momentum": 1 / first}.get(strategy.rule, second / first)
        alpha *= correction if strategy.bias_correction else 1
        step = {
            "sgd": g,
            "momentum": m,
            "adam": m / (v.sqrt() + strategy.eps),
            "amsgrad": m / (vhat.sqrt() + strategy.eps),
        }
        x = x - alpha * step[strategy.rule]
    return x, m, v, vhat


@pytest.mark.parametrize(
    "text",
    [
        "apam:lr=0.01",
        "apam:rule=adam,lr_schedule=inverse_root,weight_decay=0.1,lr=0.01",
        "apam:rule=momentum,beta1=0.5",
        "apam:rule=sgd,lr=0.1",
    ],
)
def test_replaying_the_log_of_gradients_reproduces_the_state(text, monkeypatch):
    """Replay five workers' gradients in the order in which the master applied them."""
    log = []
    update_with = asynchronous.AsyncServerService._apply_worker_gradients
    masters = []

    def logged(server, group):
        if not masters:
            masters.append((server, server._flat.double()))
        log.append(server._pushed_gradients[group[0]].clone())
        before = server._optimizer.rule.vhat.clone()
        update_with(server, group)
        assert (server._optimizer.rule.vhat >= before).all()
        assert parse(text).rule != "amsgrad" or (server._optimizer.rule.vhat >= server._optimizer.rule.v).all()

    monkeypatch.setattr(asynchronous.AsyncServerService, "_apply_worker_gradients", logged)
    run(text, CurveFitTask(), 5, 6, batch=17)
    server, start = masters[0]
    assert len(log) == 30
    x, m, v, vhat = replay(parse(text), start, log)
    torch.testing.assert_close(server._flat.double(), x, rtol=1e-5, atol=1e-6)
    assert not torch.allclose(x, start, atol=1e-3)
    kept = {"sgd": {}, "momentum": {"m": m}, "adam": {"m": m, "v": v}}.get(
        parse(text).rule, {"m": m, "v": v, "vhat": vhat}
    )
    for name, expected in kept.items():
        torch.testing.assert_close(getattr(server._optimizer.rule, name).double(), expected, rtol=1e-5, atol=1e-8)


def test_server_state_resumes_exactly():
    """Saved after each gradient and loaded into another master, it gives the same bits as one that was never saved."""
    log = torch.randn(20, 7, generator=torch.Generator().manual_seed(1))
    x = torch.zeros(7)
    y = torch.zeros(7)
    update = AMSGradUpdateRule(APAM(), x)
    for g in log:
        other = AMSGradUpdateRule(APAM(), y)
        other.load_state_dict(update.state_dict())
        for one in (update, other):
            one.gradient.copy_(g)
            one.apply()
        assert torch.equal(x, y)


def test_workers_hold_no_moments():
    results = harness.train(SimulatedEngine(), parse("apam"), CurveFitTask(), 2)
    assert set(results[0]["state"][0]) == {"model", "backward", "history"}
    assert set(results[2]["state"]["optimizer"]["rule"]) == {"step", "m", "v", "vhat"}


# 4. Updates and delays


def test_all_gradients_are_applied_and_the_mean_delay_is_one_less_than_the_workers():
    record = run("apam", CurveFitTask(), 4, 25)
    ages = [age for mark in record.logs[-1].steps for age in mark.values["staleness"]]
    assert len(ages) == 100
    assert ages[:4] == [0, 1, 2, 3]
    assert statistics.fmean(ages[4:-4]) == pytest.approx(3, abs=0.05)


@pytest.mark.extended
def test_artificial_delays_are_uniform():
    record = run("apam:max_delay=4,lr=0.0001", CurveFitTask(), 1, 400)
    delays = [mark.values["staleness"] for mark in record.logs[0].steps]
    assert delays[0] == 0 and delays[1] <= 1
    counts = [delays[5:].count(delay) for delay in range(5)]
    assert sum(counts) == 395
    assert stats.chisquare(counts).pvalue > 0.01


def test_invalid_options_raise():
    with pytest.raises(StrategyError, match="max_delay=3"):
        parse("apam:max_delay=3").roles(2)
    for text in ("lr=0", "beta1=1", "eps=0"):
        with pytest.raises(StrategyError, match=text):
            parse(f"apam:{text}")


# 6. Speed-up


@pytest.mark.extended
def test_speedup_is_linear_until_the_link_of_the_master_is_busy():
    """A gradient takes 80 ms, and sending it or the reply 8 ms, so the master can serve 12 workers."""
    workload = uniform_workload("a megabyte", parameters=250_000, forward_flop=1e11)

    def updates_per_second(workers):
        job = FullSizeJob(workload=workload, cluster=CLUSTER, workers=workers, batch=workers, compute=Roofline())
        return workers / Lab("default").simulate(job.with_throughput(12.5), "apam:rule=sgd", steps=12).step_time

    assert updates_per_second(4) == pytest.approx(4 * updates_per_second(1), rel=0.05)
    assert updates_per_second(20) == pytest.approx(125, rel=0.1)


# 7. Quality


@pytest.mark.slow
def test_quality_does_not_depend_on_the_number_of_workers():
    """All runs use 400 gradients of 32 samples. Accuracies are within 5 percent, and SGD is far below."""
    accuracy = {
        workers: run("apam", Digits(), workers, 400 // workers, batch=32 * workers).results[0].metrics["accuracy"]
        for workers in (1, 4, 8)
    }
    assert max(accuracy.values()) - min(accuracy.values()) < 0.05 and min(accuracy.values()) > 0.9
    plain = run("apam:rule=sgd,lr=0.05", Digits(), 8, 50, batch=256).results[0].metrics["accuracy"]
    assert plain < accuracy[8]
