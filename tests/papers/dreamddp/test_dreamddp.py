"""Tests of DreamDDP (arXiv 2502.11058): special cases, averaging order, timing and convergence.

The schedule search is tested in `test_layer_schedule.py`.
"""

import pytest
import torch

import geartrain
from geartrain.papers.dreamddp.layer_schedule import (
    add_all_reduces_in_idle_time,
    exposed_all_reduce_time,
    search_layer_to_step_assignment,
)
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, predicted_traffic, run, sent_per_step
from tests.conformance.tasks import CurveFitTask, SequentialIntegerGradTask
from tests.strategies.non_iid import CLUSTER
from tests.strategies.quadratic import Quadratic, history
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload

EXACT = {"rtol": 1e-13, "atol": 1e-13}
WEIGHTS = (1 / 4, 1 / 8, 1 / 2, 1 / 8)


def test_period_one_equals_synchronous():
    task = Quadratic(weights=WEIGHTS, momentum=0.9, decay=0.01)
    result = history("dreamddp:period=1", task, 8)
    ddp = history("ddp", task, 8)
    for actual, other in zip(result.x, ddp.x, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


@pytest.mark.parametrize(
    "options", ["codec=int8,error_feedback=true,outer_optimizer=nesterov", "aggregator=median,warmup=2"]
)
def test_period_one_is_local_sgd_with_the_same_options(options):
    task = Quadratic(weights=WEIGHTS, momentum=0.9)
    result = history(f"dreamddp:period=1,{options}", task, 6)
    torch.testing.assert_close(result.x, history(f"local_sgd:period=1,{options}", task, 6).x, **EXACT)


def test_outer_step_replaces_the_average_before_the_optimizer_step():
    run = history("dreamddp:period=1,order=average_first,outer_optimizer=nesterov", Quadratic(weights=WEIGHTS), 5)
    theta = run.x[0][0].clone()
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    for t in range(5):
        theta.grad = theta - run.mean(t)
        outer.step()
        torch.testing.assert_close(run.x[1][t + 1], theta - run.task.rate * run.gradient(1, t), **EXACT)


def test_traffic_with_a_codec_is_that_of_its_cost():
    strategy = parse("dreamddp:period=2,schedule=even,codec=int8,block_size=4")
    record = run(SIMULATED, StepRunner(strategy, CurveFitTask(), steps=6, batch=8), 3)
    assert sent_per_step(record, 6, 4) == list(predicted_traffic(strategy, CurveFitTask(), 3))


def test_the_order_of_the_authors_code_averages_before_the_optimizer_step():
    """So the mean follows the mean gradient, each worker's at its own model."""
    run = history("dreamddp:period=1,order=average_first", Quadratic(weights=WEIGHTS), 6)
    for t in range(6):
        for worker in range(4):
            expected = run.mean(t) - run.task.rate * run.gradient(worker, t)
            torch.testing.assert_close(run.x[worker][t + 1], expected, **EXACT)
        torch.testing.assert_close(run.mean(t + 1), run.mean(t) - run.task.rate * run.mean_gradient(t), **EXACT)


@pytest.mark.parametrize("schedule", ["searched", "even", "even,order=average_first"])
def test_each_period_sends_model_once(schedule):
    """With two workers, a ring sends exactly the tensor size, so two more periods send two more models."""

    def sent(steps):
        strategy = parse(f"dreamddp:period=3,schedule={schedule}")
        record = run(SIMULATED, StepRunner(strategy, SequentialIntegerGradTask(), steps=steps, batch=8), 2)
        return sum(op.nbytes for op in record.logs[0].ops)

    size = sum(parameter.nbytes for parameter in SequentialIntegerGradTask().build_model(0).parameters())
    assert sent(10) - sent(4) == 2 * size


def algorithm_one(task, steps, workers, batch):
    """The paper's Algorithm 1 in plain PyTorch, for two layers and a period of 2. Returns each worker's weights."""
    models = [task.build_model(0) for _ in range(workers)]
    optimizers = [task.build_optimizer(model) for model in models]
    loaders = [task.batches(rank, workers, batch, seed=3) for rank in range(workers)]
    for step in range(steps):
        shares = []
        for model, optimizer, loader in zip(models, optimizers, loaders, strict=True):
            samples = loader.take()
            shares.append(samples.num_samples / batch)
            optimizer.zero_grad()
            task.batch_loss(model, samples).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm or torch.inf)
            optimizer.step()
        layer = 2 if step % 2 == 0 else 0
        with torch.no_grad():
            for replicas in zip(*(model[layer].parameters() for model in models), strict=True):
                mean = sum(share * replica for share, replica in zip(shares, replicas, strict=True))
                for replica in replicas:
                    replica.copy_(mean)
    return [[parameter.detach() for parameter in model.parameters()] for model in models]


class ClippedCurveFitTask(CurveFitTask):
    max_grad_norm = 0.05


@pytest.mark.parametrize("task", [CurveFitTask(), ClippedCurveFitTask()], ids=["in backward", "after the step"])
def test_training_follows_the_algorithm_of_the_paper_and_keeps_no_copy(task):
    def main(ctx):
        worker = parse("dreamddp:period=2,schedule=even").bind(ctx, task)
        batches = task.batches(ctx.rank, 3, 8, seed=3)
        for _ in range(5):
            worker.step(batches)
        weights = [parameter.detach().clone() for parameter in worker.model.parameters()]
        fragments = worker.step_hooks._fragments.values()
        kept_bytes = sum(tensor.nbytes for fragment in fragments for tensor in fragment.own_tensors())
        worker.finish()
        worker.close()
        return weights, kept_bytes

    results = SIMULATED.run(main, CLUSTER, workers=3).results
    torch.testing.assert_close(results, [(weights, 0) for weights in algorithm_one(task, 5, 3, 8)])
    assert len(parse("dreamddp").warnings_for_task(task)) == (task.max_grad_norm is not None)


def test_only_scheduled_layers_are_averaged():
    """Of two layers and a period of 2, the last one goes first."""

    def main(ctx):
        model = CurveFitTask().build_model(0)
        batches = CurveFitTask().batches(ctx.rank, 3, 9, seed=3)
        seen = []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        strategy = parse("dreamddp:period=2,schedule=even,order=average_first")
        with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx):
            for _ in range(4):
                optimizer.zero_grad()
                before = [p.detach().clone() for p in model.parameters()]
                CurveFitTask().batch_loss(model, batches.take()).backward()
                seen.append((before, [p.detach().clone() for p in model.parameters()]))
                optimizer.step()
        return seen

    workers = SimulatedEngine().run(main, CLUSTER, workers=3).results
    for t in range(1, 4):
        averaged, rest = (slice(2, 4), slice(0, 2)) if t % 2 == 0 else (slice(0, 2), slice(2, 4))
        first = workers[0][t][1]
        for before, after in (worker[t] for worker in workers):
            assert all(map(torch.equal, after[averaged], first[averaged]))
            assert all(map(torch.equal, after[rest], before[rest]))
        assert not torch.equal(workers[0][t][0][averaged.start], workers[1][t][0][averaged.start])


@pytest.mark.parametrize(
    ("backward", "comm_time", "plain", "local"),
    [(0.0888, 5.6424, 5.7312, 0.6474), (0.0632, 1.2185, 1.2817, 0.1839), (0.0556, 1.1295, 1.1851, 0.1674)],
    ids=["gpt2-1g", "gpt2-5g", "llama2-10g"],
)
def test_step_times_match_authors_estimates(backward, comm_time, plain, local):
    """Their table in seconds, on machines whose steps and all-reduces are as theirs; they average after 99 of 1000."""
    network = cluster(comm_time / backward)
    unit = backward / local_step_time(network)
    assert unit * round_time("ddp:overlap=false", network) == pytest.approx(plain, rel=1e-3)
    assert unit * round_time("local_sgd:period=10", network) / 10 == pytest.approx(local, rel=0.01)


LAYERS = 20
PERIOD = 5


def expected_period_time(ratio, schedule):
    """Return a period's duration in step times, for equal layers and forward taking a third of a step."""
    ready = [2 / 3 * (layer + 1) / LAYERS for layer in range(LAYERS)]
    comm_time = [ratio / LAYERS] * LAYERS
    layers_by_step = search_layer_to_step_assignment(ready, comm_time, PERIOD)
    if schedule == "filled":
        layers_by_step = add_all_reduces_in_idle_time(layers_by_step, ready, comm_time)
    return PERIOD + sum(exposed_all_reduce_time(averaged, ready, comm_time) for averaged in layers_by_step)


@pytest.mark.extended
@pytest.mark.parametrize("schedule", ["filled", "searched"])
@pytest.mark.parametrize("ratio", [0.1, 3.0, 100.0])
def test_speedup_peaks_when_all_reduce_lasts_one_period_of_backward(ratio, schedule):
    network = cluster(ratio)
    result = round_time(f"dreamddp:period={PERIOD},schedule={schedule}", network, tensors=LAYERS) / local_step_time(
        network
    )
    assert result == pytest.approx(expected_period_time(ratio, schedule), rel=0.02)
    cost = CostModel.of(parse(f"dreamddp:period={PERIOD},schedule={schedule}")).step_cost(
        workload(LAYERS), Placement(network, 4), BATCH
    )
    assert PERIOD * cost.step_time == pytest.approx(result * local_step_time(network), rel=1e-3)
    gain = (PERIOD + ratio) / result  # over local SGD of the same period
    assert gain > 1.3 if ratio == 3.0 else 0.99 < gain < 1.05


def loss_and_drift(text):
    """The loss of the last steps, and the largest distance of the workers' models from their mean after a backward."""

    def main(ctx):
        task = Digits()
        model = task.build_model(0)
        batches = task.batches(ctx.rank, 4, 64, seed=0)
        losses = []
        models = []
        optimizer = task.build_optimizer(model)
        with geartrain.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for number in range(70):
                optimizer.zero_grad()
                loss = task.batch_loss(model, batches.take())
                loss.backward()
                if number >= 60:
                    losses.append(loss.item())
                    models.append(torch.cat([p.detach().flatten() for p in model.parameters()]))
                optimizer.step()
        return sum(losses) / len(losses), torch.stack(models)

    results = SimulatedEngine().run(main, CLUSTER, workers=4).results
    models = torch.stack([models for _, models in results])
    distances = (models - models.mean(0)).norm(dim=2).mean(0)
    return sum(loss for loss, _ in results) / 4, distances.max().item()


@pytest.mark.slow
def test_loss_and_drift_are_comparable_to_local_sgd():
    (result, distances) = loss_and_drift("dreamddp:period=5,schedule=even")
    (local, local_distance) = loss_and_drift("local_sgd:period=5")
    assert result <= 1.1 * local
    assert distances <= local_distance


def test_simulated_mean_excludes_profiling_period():
    spec = RunSpec(
        workload=workload(LAYERS),
        cluster=cluster(3.0),
        strategy=parse("dreamddp:period=5"),
        ranks=4,
        batch=BATCH,
    )
    assert simulate(spec).step_time == pytest.approx(predict(spec).step_time, rel=1e-3)


@pytest.mark.extended
def test_gpt2_on_64_hosts_is_no_slower_than_with_local_sgd():
    """Here a large all-reduce has twenty times the fixed cost of a small one."""
    strategies = ["local_sgd:period=5", "dreamddp:period=5"]
    local, dream = geartrain.predict(
        workload="gpt2", cluster="ethernet-10g", workers=64, batch=64, strategies=strategies
    )
    assert dream.step_time < 1.01 * local.step_time
