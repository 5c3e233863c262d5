"""Tests of Kaldi's NG-SGD (arXiv 1410.7455): preconditioner, averaging and standalone optimizer."""

import copy
from dataclasses import dataclass

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.papers.kaldi_ng_sgd.natural_gradient import NaturalGradient, OnlineFisherEstimate
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.cases import real_engine
from tests.conformance.harness import StepRunner, predicted_traffic, run, sent_per_step, train
from tests.conformance.tasks import CurveFitTask, IntegerGradTask
from tests.strategies.quadratic import Quadratic, history, plain_trajectory

EXACT = {"rtol": 1e-12, "atol": 1e-12}
ENGINE = SimulatedEngine(DEFAULT_COMPUTE)


def random_values(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def warmed_up_fisher(num_calls, dim=12, rank=4, alpha=4.0):
    """An estimate after some calls with rows whose columns have unequal sizes."""
    fisher = OnlineFisherEstimate(rank, alpha)
    for call in range(num_calls):
        fisher.precondition(random_values(64, dim, seed=call) * torch.logspace(0, -2, dim))
    return fisher


def scatter(fisher):
    """Return the dense `(dim, dim)` Fisher estimate F."""
    dim = fisher.basis.shape[1]
    return fisher.basis.T @ fisher.scales.diag() @ fisher.basis + fisher.residual * torch.eye(dim, dtype=torch.float64)


def test_plain_averaging_reduces_to_sgd_and_synchronous():
    alone = Quadratic(weights=(1.0,))
    assert all(
        map(
            torch.equal,
            history("kaldi_ng_sgd:period=2,natural_gradient=false", alone, 5).x[0],
            plain_trajectory(alone, 5),
        )
    )
    task = Quadratic(weights=(1 / 4, 1 / 4, 1 / 2))
    every = history("kaldi_ng_sgd:period=1,natural_gradient=false", task, 5)
    together = history("ddp", task, 5)
    for actual, other in zip(every.x, together.x, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


def test_strong_smoothing_leaves_rows_unchanged():
    rows = random_values(64, 12)
    natural = warmed_up_fisher(20, alpha=1e6).precondition(rows)[0]
    cosine = (natural * rows).sum() / natural.norm() / rows.norm()
    assert cosine > 1 - 1e-10


def test_preconditioning_preserves_norm():
    fisher = warmed_up_fisher(0)
    for call in range(30):
        rows = random_values(16, 12, seed=call) * 10.0 ** (call % 5 - 2)
        torch.testing.assert_close(fisher.precondition(rows)[0].norm(), rows.norm(), **EXACT)


def test_basis_stays_orthonormal():
    basis = warmed_up_fisher(300).basis
    torch.testing.assert_close(basis @ basis.T, torch.eye(4, dtype=torch.float64), rtol=0, atol=1e-10)


def test_estimate_preserves_trace_and_applies_smoothed_inverse():
    fisher = warmed_up_fisher(8)
    rows = random_values(64, 12, seed=99)
    before = scatter(fisher)
    eta = 1 - torch.exp(torch.tensor(-64 / 2000, dtype=torch.float64))
    natural = fisher.precondition(rows)[0]
    smoothed = before + 4.0 / 12 * before.trace() * torch.eye(12, dtype=torch.float64)
    expected = rows @ smoothed.inverse()
    torch.testing.assert_close(natural, expected * (rows.norm() / expected.norm()), **EXACT)
    blended = eta * rows.square().sum() / 64 + (1 - eta) * before.trace()
    torch.testing.assert_close(scatter(fisher).trace(), blended, **EXACT)


def test_estimate_finds_top_eigenvalues_of_stationary_data():
    true = torch.cat([torch.tensor([50.0, 40.0, 30.0, 20.0, 10.0]), torch.ones(25)]).double()
    rotation = torch.linalg.qr(random_values(30, 30)).Q
    fisher = OnlineFisherEstimate(5, 4.0)
    for call in range(400):
        fisher.precondition(random_values(128, 30, seed=call) * true.sqrt() @ rotation)
    torch.testing.assert_close(
        (fisher.scales + fisher.residual).sort(descending=True).values, true[:5], rtol=0.1, atol=0
    )
    assert fisher.residual == pytest.approx(1.0, rel=0.1)


def test_zero_rows_and_single_column_are_unchanged():
    fisher = OnlineFisherEstimate(4, 4.0)
    zeros = torch.zeros(8, 12, dtype=torch.float64)
    for _ in range(12):
        assert torch.equal(fisher.precondition(zeros)[0], zeros)
    assert fisher.residual >= 1e-10
    column = random_values(8, 1)
    assert torch.equal(OnlineFisherEstimate(4, 4.0).precondition(column)[0], column)


SIZES = torch.logspace(0, -1.5, 8)
INPUTS = random_values(256, 8) * SIZES
TARGETS = INPUTS @ (random_values(8, 3, seed=1) / SIZES[:, None])


@dataclass(frozen=True)
class IllConditionedTask(Task):
    """A linear model whose inputs have very unequal sizes, so that plain steps are slow along most of them."""

    name = "slanted"
    source = "made for tests"

    rate: float

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Linear(8, 3, dtype=torch.float64)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def batch_loss(self, model, batch):
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank, num_workers, batch, seed):
        return ShardedBatches(
            DataSource.from_tensors(INPUTS, TARGETS), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )


def final_loss(text, rate, steps, workers=1):
    """The loss of all data after so many steps, with 32 samples for each worker in each."""
    weight, bias = train(ENGINE, parse(text), IllConditionedTask(rate), workers, steps=steps, batch=32 * workers)[0][
        "weights"
    ]
    return nn.functional.mse_loss(INPUTS @ weight.T + bias, TARGETS).item()


@pytest.mark.extended
def test_beats_tuned_sgd_on_ill_conditioned_task():
    plain_best, natural_best = (
        min(final_loss(f"kaldi_ng_sgd:{settings}", rate, 48) for rate in (1.0, 2.0, 4.0))
        for settings in ("natural_gradient=false", "alpha=0.1,max_change=none")
    )
    assert natural_best < 0.5 * plain_best


@pytest.mark.extended
def test_four_workers_with_scaled_learning_rate_match_one():
    one = final_loss("kaldi_ng_sgd", 0.1, 64)
    four = final_loss("kaldi_ng_sgd:period=4", 0.4, 16, workers=4)
    assert four == pytest.approx(one, rel=0.02)
    assert final_loss("kaldi_ng_sgd:period=4", 0.1, 16, workers=4) > 1.1 * one


@pytest.mark.parametrize("bound", [1e-4, 0.075, None])
def test_max_change_bounds_layer_update(bound):
    model = nn.Linear(6, 4).double()
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=100.0), model, max_change=bound)
    before = [p.detach().clone() for p in model.parameters()]
    model(random_values(32, 6)).square().mean().backward()
    optimizer.step()
    moved = sum((p - old).square().sum() for p, old in zip(model.parameters(), before, strict=True)).sqrt()
    assert (moved <= 32 * bound) if bound else (moved > 32 * 0.075)


def test_single_row_update_reaches_max_change():
    """There the sum of the products of norms is the length of the step itself."""
    model = nn.Linear(6, 4).double()
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=100.0), model, max_change=0.01)
    before = torch.cat([model.weight, model.bias[:, None]], 1).detach()
    model(random_values(1, 6)).square().sum().backward()
    optimizer.step()
    moved = torch.cat([model.weight, model.bias[:, None]], 1).detach() - before
    torch.testing.assert_close(moved.norm().item(), 0.01, **EXACT)


def test_gradient_matches_preconditioned_rows():
    """Weight and bias, over two calls of the layer in one backward, against the sum over rows written out."""
    model = nn.Linear(6, 4).double()
    x = random_values(20, 6)
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1), model, max_change=None)
    seeds = random_values(20, 4, seed=1)
    torch.autograd.backward([model(x[:8]), model(x[8:])], [seeds[:8], seeds[8:]])
    rows = torch.cat([x, torch.ones(20, 1).double()], 1)
    order = [*range(8, 20), *range(8)]  # backward begins with the last call
    # of half of the columns
    inputs = OnlineFisherEstimate(3, 4.0)
    outputs = OnlineFisherEstimate(2, 4.0)
    natural = outputs.precondition(20 * seeds[order])[0].T / 20 @ inputs.precondition(rows[order])[0]
    torch.testing.assert_close(torch.cat([model.weight.grad, model.bias.grad[:, None]], 1), natural, **EXACT)
    optimizer.close()
    model.zero_grad()
    model(x).backward(seeds)
    torch.testing.assert_close(model.weight.grad, seeds.T @ x, **EXACT)


def steps_of(optimizer, model, first, last):
    for step in range(first, last):
        optimizer.zero_grad()
        model(random_values(16, 6, seed=step)).square().mean().backward()
        optimizer.step()
    return [p.detach().clone() for p in model.parameters()]


def optimizer_for(model):
    return NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model)


def test_optimizer_resumes_exactly():
    first = nn.Linear(6, 4).double()
    optimizer = optimizer_for(first)
    steps_of(optimizer, first, 0, 3)
    second = nn.Linear(6, 4).double()
    second.load_state_dict(first.state_dict())
    other = optimizer_for(second)
    other.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert all(map(torch.equal, steps_of(optimizer, first, 3, 6), steps_of(other, second, 3, 6)))


class Attached:
    """A `main(ctx)` that trains with `NaturalGradient` attached to a strategy."""

    def __init__(self, text):
        self.text = text

    def __call__(self, ctx):
        torch.manual_seed(0)
        model = nn.Linear(6, 4).double()
        optimizer = optimizer_for(model)
        with geartrain.attach(model, optimizer, strategy=parse(self.text), ctx=ctx):
            for step in range(4):
                optimizer.zero_grad()
                model(random_values(16, 6, seed=10 * step + ctx.rank)).square().mean().backward()
                optimizer.step()
        return [p.detach().clone() for p in model.parameters()]


@pytest.mark.parametrize("text", ["ddp", "local_sgd:period=2", "kaldi_ng_sgd:period=2,natural_gradient=false"])
def test_attached_optimizer_ends_with_equal_models(text):
    """This holds although each worker has its own Fisher estimates."""
    first, second = ENGINE.run(Attached(text), load_cluster("ethernet-10g"), workers=2).results
    assert all(map(torch.equal, first, second)) and all(p.isfinite().all() for p in first)


def test_double_preconditioning_raises():
    with pytest.raises(StrategyError, match="NaturalGradient"):
        ENGINE.run(Attached("kaldi_ng_sgd"), load_cluster("ethernet-10g"), workers=2)


def test_traffic_equals_local_sgd():
    """Only the models are sent."""
    record = run(ENGINE, StepRunner(parse("kaldi_ng_sgd:period=2"), IntegerGradTask(), 4, 9), 3)
    assert sent_per_step(record, 4) == list(predicted_traffic(parse("local_sgd:period=2"), IntegerGradTask(), 3))


@pytest.mark.multi
def test_real_run_matches_simulation():
    """The match is exact, because the sum of two models does not depend on their order."""
    main = StepRunner(parse("kaldi_ng_sgd:period=2"), CurveFitTask(), 5, 8)
    for real, simulated in zip(run(real_engine(), main, 2).results, run(ENGINE, main, 2).results, strict=True):
        assert real["losses"] == simulated["losses"]
        assert all(map(torch.equal, real["weights"], simulated["weights"]))


@pytest.mark.parametrize("shape", [(20, 6), (4, 5, 6)])
def test_in_place_activation_does_not_change_natural_gradients(shape):
    initial = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2)).double()

    def gradients(inplace):
        model = copy.deepcopy(initial)
        model[1].inplace = inplace
        optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1), model)
        model(random_values(*shape)).square().mean().backward()
        optimizer.close()
        return [parameter.grad for parameter in model.parameters()]

    torch.testing.assert_close(gradients(inplace=True), gradients(inplace=False), **EXACT)
