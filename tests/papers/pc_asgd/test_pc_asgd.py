"""Tests of PC-ASGD (arXiv 2208.13154): predicting and omitting stale models."""

from itertools import product

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.papers.pc_asgd import stale_models
from geartrain.papers.pc_asgd.method import extrapolate_stale_weights
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import StepRunner, run
from tests.conformance.tasks import CurveFitTask, IntegerGradTask
from tests.strategies.quadratic import Quadratic, history

EXACT = {"rtol": 1e-12, "atol": 1e-12}
FOUR = Quadratic(weights=(0.25,) * 4)
ETHERNET = load_cluster("ethernet-10g")
MULTI_GPU = load_cluster("v100x8-25g")
PAIRS = MULTI_GPU.model_copy(update={"nodes": (MULTI_GPU.nodes[0].model_copy(update={"devices_per_node": 2}),)})
"""Two workers per machine, so that every other link of a ring is delayed."""


def remote_workers(worker):
    """Workers on the other machine."""
    return (2, 3) if worker < 2 else (0, 1)


def same(one, other):
    return all(
        torch.equal(a, b)
        for actual, other_models in zip(one.x, other.x, strict=True)
        for a, b in zip(actual, other_models, strict=True)
    )


@pytest.mark.parametrize("theta", ["none", "0.0", "0.3", "1.0"])
def test_zero_delay_equals_dpsgd(theta):
    task = Quadratic(weights=(0.2,) * 5)
    assert same(history(f"pc_asgd:delay=0,theta={theta}", task, 5), history("dpsgd", task, 5))


def reference_step(run, worker, step, *, delay, theta, compensation, late):
    """Compute a worker's next model directly from the update rule and all earlier models."""
    x = run.x
    lr = run.task.rate
    others = ((worker - 1) % 4, (worker + 1) % 4)
    now = x[worker][step]
    fresh = [now, *(x[k][step] for k in others if k not in late(worker))]
    predicted = list(fresh)
    sent_step = step - delay
    for k in others if sent_step >= 0 else ():
        if k in late(worker):
            gradient = run.gradient(k, sent_step)
            moved = sum((x[worker][sent_step + r] - x[worker][sent_step] for r in range(delay)), torch.zeros(3))
            steps = delay * gradient + compensation * gradient.square() * moved
            predicted.append(x[k][sent_step] - lr * steps)
    p, c = (torch.stack(models).mean(0) for models in (predicted, fresh))
    return theta * p + (1 - theta) * c - lr * run.gradient(worker, step)


@pytest.mark.parametrize(("delay", "theta", "compensation"), [(1, 1.0, 0.0), (3, 0.25, 0.5)])
def test_stale_models_are_extrapolated_from_their_updates(delay, theta, compensation):
    """With a delay of 1 and no compensation that is the neighbor's own step of SGD. All links are late here."""
    run = history(f"pc_asgd:delay={delay},theta={theta},compensation={compensation}", FOUR, 7)
    for worker, step in product(range(4), range(7)):
        rule = reference_step(
            run, worker, step, delay=delay, theta=theta, compensation=compensation, late=lambda _: range(4)
        )
        torch.testing.assert_close(run.x[worker][step + 1], rule, **EXACT)


def test_same_machine_neighbors_are_not_delayed():
    run = history("pc_asgd:delay=2,theta=0.5,compensation=0.5", FOUR, 6, cluster=PAIRS)
    for worker, step in product(range(4), range(6)):
        rule = reference_step(run, worker, step, delay=2, theta=0.5, compensation=0.5, late=remote_workers)
        torch.testing.assert_close(run.x[worker][step + 1], rule, **EXACT)


def sgd_trajectory(x, rate, curvature, steps):
    """SGD on half of curvature * x^2."""
    models = [torch.tensor([x], dtype=torch.float64)]
    for _ in range(steps):
        models.append(models[-1] - rate * curvature * models[-1])
    return models


def test_prediction_is_exact_with_curvature_and_second_order_without():
    errors = []
    for rate in (0.02, 0.01):
        models = sgd_trajectory(3.0, rate, 2.0, 5)
        change = models[1] - models[0]
        moved = sum(x - models[0] for x in models[:5])
        exact = extrapolate_stale_weights(models[0], change, moved, 5, float(rate * 2.0 / change.square()))
        torch.testing.assert_close(exact, models[5], **EXACT)
        errors.append((extrapolate_stale_weights(models[0], change, moved, 5, 0.0) - models[5]).abs().item())
    assert 3.5 < errors[0] / errors[1] < 4.5


def test_theta_zero_ignores_stale_models(monkeypatch):
    clean = history("pc_asgd:delay=2,theta=0.0", FOUR, 5, cluster=PAIRS)
    take = stale_models._PeerChannel.receive_stale_peer_state

    def poisoned(link):
        step = take(link)
        if step is not None and len(link.steps) > 1:
            step.model = [torch.full_like(flat, float("nan")) for flat in step.model]
        return step

    monkeypatch.setattr(stale_models._PeerChannel, "receive_stale_peer_state", poisoned)
    assert same(history("pc_asgd:delay=2,theta=0.0", FOUR, 5, cluster=PAIRS), clean)
    assert history("pc_asgd:delay=2,theta=0.5", FOUR, 5, cluster=PAIRS).x[0][-1].isnan().all()


@pytest.mark.parametrize("theta", ["none", "0.5", "1.0"])
def test_equal_models_are_a_fixed_point(theta):
    run = history(f"pc_asgd:delay=2,theta={theta}", Quadratic(weights=(0.25,) * 4, rate=0.0), 6, cluster=PAIRS)
    torch.testing.assert_close(run.x[3][-1], run.x[0][0], rtol=0, atol=1e-15)


@pytest.mark.extended
def test_prediction_helps_with_delay_and_blend_is_best():
    """Measure four noisy workers' distance from the optimum, with every other link delayed."""
    task = Quadratic(weights=(0.25,) * 4, rate=0.05)
    settings = {"as they came": "theta=1.0,compensation=none", "predicted": "theta=1.0", "blend": "theta=0.5"}

    def left(delay, rest):
        return sum(x[-1].norm() for x in history(f"pc_asgd:delay={delay},{rest}", task, 60, cluster=PAIRS).x)

    four, ten = ({name: left(delay, rest) for name, rest in settings.items()} for delay in (4, 10))
    assert 0 < four["as they came"] - four["blend"] < ten["as they came"] - ten["blend"]
    assert four["predicted"] < ten["predicted"]
    assert four["blend"] < min(four["predicted"], left(4, "theta=0.0"))


def test_default_learns_from_late_neighbors():
    """With only late neighbors, dropping is the worker's own step, which `theta=none` always prefers."""
    alone = history("pc_asgd:delay=2,theta=0.0", FOUR, 6)
    assert same(history("pc_asgd:delay=2,theta=none", FOUR, 6), alone)
    assert not same(history("pc_asgd:delay=2", FOUR, 6), alone)


@pytest.mark.extended
def test_prediction_overshoots_without_noise_if_delay_times_rate_is_large():
    """Equal workers follow x(t+1) = (1/2 - lr) x(t) + (1 - delay lr) x(t - delay) / 2, with a curvature of 1."""

    def distance(rate, options):
        run = history(f"pc_asgd:delay=8,{options}", Quadratic(rate=rate, spread=0.0), 40)
        return max(x.norm() for x in run.x[0][-9:]) / run.x[0][0].norm()

    assert distance(0.05, "theta=1,compensation=0") < distance(0.05, "theta=1,compensation=none")
    assert distance(0.5, "theta=1,compensation=0") > 1
    assert distance(0.5, "compensation=0") < 0.1


def test_the_better_candidate_is_taken():
    """Each step is that of theta=0 or theta=1, and both occur."""
    run = history("pc_asgd:delay=2,theta=none,compensation=0.0", FOUR, 12, cluster=PAIRS)
    taken = set()
    for worker, step in product(range(4), range(2, 12)):
        candidates = []
        for theta in (0.0, 1.0):
            rule = reference_step(run, worker, step, delay=2, theta=theta, compensation=0.0, late=remote_workers)
            direction = rule - run.x[worker][step]
            candidates.append((-(direction @ run.gradient(worker, step)) / direction.norm(), theta, rule))
        _, theta, best = max(candidates, key=lambda one: one[:2])
        torch.testing.assert_close(run.x[worker][step + 1], best, **EXACT)
        taken.add(theta)
    assert taken == {0.0, 1.0}


FAR = ETHERNET.model_copy(
    update={
        "topology": ETHERNET.topology.model_copy(
            update={"link": ETHERNET.topology.link.model_copy(update={"latency": 0.004})}
        )
    }
)


def seconds(text, steps=30):
    """Return the duration of a run with 1 ms of compute per step and 4 ms of latency."""

    def main(ctx):
        worker = parse(text).bind(ctx, FOUR)
        batches = FOUR.batches(ctx.rank, 4, 4, 0)
        for _ in range(steps):
            ctx.clock.sleep(0.001)
            worker.step(batches)
        now = ctx.clock.now()
        worker.finish()
        worker.close()
        return now

    return max(SimulatedEngine(ConstantCompute(0.0)).run(main, FAR, workers=4).results)


@pytest.mark.extended
def test_adaptive_delay_hides_latency():
    assert seconds("pc_asgd:delay=0") > 30 * 0.004
    assert seconds("pc_asgd") < 30 * 0.001 + 0.02
    assert seconds("pc_asgd:delay=6") < 30 * 0.001 + 0.001


@pytest.mark.parametrize(("settings", "sent"), [("delay=0", 1), ("delay=2", 2), ("delay=2,theta=0.0", 1)])
def test_traffic_is_model_plus_update_for_delayed_neighbors(settings, sent):
    record = run(SIMULATED, StepRunner(parse(f"pc_asgd:{settings}"), IntegerGradTask(), 4, 8), 4)
    size = sum(parameter.nbytes for parameter in IntegerGradTask().build_model(0).parameters())
    for log in record.logs:  # after the last step all models are averaged, which is no message
        messages = [op.nbytes for op in log.ops if op.kind == "send"]
        assert messages == [size] * (4 * 2 * sent)


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_train():
    """Without delay, losses equal the simulated ones. With adaptive delays, the final models agree."""
    exact = StepRunner(parse("pc_asgd:delay=0"), CurveFitTask(), 4, 9)
    free = StepRunner(parse("pc_asgd"), CurveFitTask(), 40, 60)
    real = run(real_engine(), exact, 3).results
    simulated = run(SIMULATED, exact, 3).results
    assert [one["losses"] for one in real] == [one["losses"] for one in simulated]
    first, *others = results = run(real_engine(), free, 3).results
    before, after = (sum(result["losses"][step] for result in results) for step in (0, -1))  # of all data
    assert after < before
    assert all(torch.equal(a, b) for other in others for a, b in zip(other["weights"], first["weights"], strict=True))


def attached(ctx):
    """Train with `attach` and return the weights."""
    torch.manual_seed(0)
    model = nn.Linear(6, 4).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with geartrain.attach(model, optimizer, strategy=parse("pc_asgd:delay=2"), ctx=ctx):
        for step in range(6):
            inputs = torch.randn(16, 6, generator=torch.Generator().manual_seed(10 * step + ctx.rank)).double()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


def test_attached_workers_end_with_same_model():
    first, *others = SIMULATED.run(attached, ETHERNET, workers=3).results
    assert all(parameter.isfinite().all() for parameter in first)
    assert all(map(torch.equal, first * len(others), [parameter for other in others for parameter in other]))


def test_delay_on_single_machine_raises():
    with pytest.raises(StrategyError, match="delay="):
        SIMULATED.run(attached, PAIRS, workers=2)
