"""What must hold of Kaldi's NG-SGD (arXiv 1410.7455): its step, its averages, and the optimizer alone. See docs."""

import copy
from dataclasses import dataclass

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.data import DealtBatches
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.compute.compute import Roofline
from geartrain.strategies import parse
from geartrain.strategies.local.kaldi_ng_sgd.natural_gradient import NaturalGradient, OnlineFisher
from geartrain.training.core.worker import Task
from tests.conformance.cases import real_engine
from tests.conformance.harness import Steps, predicted, run, sent_per_step, train
from tests.conformance.tasks import Curve, Golden
from tests.strategies.quadratic import Quadratic, history, plain

EXACT = {"rtol": 1e-12, "atol": 1e-12}
ENGINE = SimulatedEngine(Roofline())


def numbers(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def seen(num_calls, dim=12, rank=4, alpha=4.0):
    """An estimate after some calls with rows whose columns have unequal sizes."""
    fisher = OnlineFisher(rank, alpha)
    for call in range(num_calls):
        fisher.precondition(numbers(64, dim, seed=call) * torch.logspace(0, -2, dim))
    return fisher


def scatter(fisher):
    """F, (dim, dim)."""
    dim = fisher.basis.shape[1]
    return fisher.basis.T @ fisher.scales.diag() @ fisher.basis + fisher.rest * torch.eye(dim, dtype=torch.float64)


def test_1_one_worker_averages_nothing_and_an_average_every_step_is_synchronous_sgd():
    alone = Quadratic(weights=(1.0,))
    assert all(
        map(torch.equal, history("kaldi_ng_sgd:period=2,natural_gradient=false", alone, 5).x[0], plain(alone, 5))
    )
    task = Quadratic(weights=(1 / 4, 1 / 4, 1 / 2))
    every, together = history("kaldi_ng_sgd:period=1,natural_gradient=false", task, 5), history("synchronous", task, 5)
    for mine, other in zip(every.x, together.x, strict=True):
        torch.testing.assert_close(mine, other, **EXACT)


def test_2_much_smoothing_leaves_rows_as_they_are():
    rows = numbers(64, 12)
    natural = seen(20, alpha=1e6).precondition(rows)[0]
    cosine = (natural * rows).sum() / natural.norm() / rows.norm()
    assert cosine > 1 - 1e-10


def test_3_the_norm_of_the_rows_is_kept_in_every_call():
    fisher = seen(0)
    for call in range(30):
        rows = numbers(16, 12, seed=call) * 10.0 ** (call % 5 - 2)
        torch.testing.assert_close(fisher.precondition(rows)[0].norm(), rows.norm(), **EXACT)


def test_4_the_basis_stays_orthonormal():
    basis = seen(300).basis
    torch.testing.assert_close(basis @ basis.T, torch.eye(4, dtype=torch.float64), rtol=0, atol=1e-10)


def test_5_the_estimate_keeps_the_trace_and_rows_are_multiplied_by_its_smoothed_inverse():
    fisher, rows = seen(8), numbers(64, 12, seed=99)
    before, eta = scatter(fisher), 1 - torch.exp(torch.tensor(-64 / 2000, dtype=torch.float64))
    natural = fisher.precondition(rows)[0]
    smoothed = before + 4.0 / 12 * before.trace() * torch.eye(12, dtype=torch.float64)
    expected = rows @ smoothed.inverse()
    torch.testing.assert_close(natural, expected * (rows.norm() / expected.norm()), **EXACT)
    blended = eta * rows.square().sum() / 64 + (1 - eta) * before.trace()
    torch.testing.assert_close(scatter(fisher).trace(), blended, **EXACT)


def test_6_it_finds_the_largest_directions_of_what_stays_the_same():
    true = torch.cat([torch.tensor([50.0, 40.0, 30.0, 20.0, 10.0]), torch.ones(25)]).double()
    turned = torch.linalg.qr(numbers(30, 30)).Q
    fisher = OnlineFisher(5, 4.0)
    for call in range(400):
        fisher.precondition(numbers(128, 30, seed=call) * true.sqrt() @ turned)
    torch.testing.assert_close((fisher.scales + fisher.rest).sort(descending=True).values, true[:5], rtol=0.1, atol=0)
    assert fisher.rest == pytest.approx(1.0, rel=0.1)


def test_7_nothing_comes_of_zeros_and_one_column_is_left_alone():
    fisher, zeros = OnlineFisher(4, 4.0), torch.zeros(8, 12, dtype=torch.float64)
    for _ in range(12):
        assert torch.equal(fisher.precondition(zeros)[0], zeros)
    assert fisher.rest >= 1e-10
    column = numbers(8, 1)
    assert torch.equal(OnlineFisher(4, 4.0).precondition(column)[0], column)


SIZES = torch.logspace(0, -1.5, 8)
INPUTS = numbers(256, 8) * SIZES
TARGETS = INPUTS @ (numbers(8, 3, seed=1) / SIZES[:, None])


@dataclass(frozen=True)
class Slanted(Task):
    """A linear model whose inputs have very unequal sizes, so that plain steps are slow along most of them."""

    name = "slanted"
    source = "made for tests"

    rate: float

    def model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Linear(8, 3, dtype=torch.float64)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=self.rate)

    def loss(self, model, batch):
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def metric(self, model):
        return {}

    def batches(self, rank, num_workers, batch, seed):
        return DealtBatches(INPUTS, TARGETS, rank=rank, num_workers=num_workers, batch=batch, seed=seed)


def left(text, rate, steps, workers=1):
    """The loss of all data after so many steps, with 32 samples for each worker in each."""
    weight, bias = train(ENGINE, parse(text), Slanted(rate), workers, steps=steps, batch=32 * workers)[0]["weights"]
    return nn.functional.mse_loss(INPUTS @ weight.T + bias, TARGETS).item()


def test_8_an_ill_conditioned_task_is_learned_faster_than_by_sgd_at_its_best_rate():
    plain_best, natural_best = (
        min(left(f"kaldi_ng_sgd:{settings}", rate, 48) for rate in (1.0, 2.0, 4.0))
        for settings in ("natural_gradient=false", "alpha=0.1,max_change=none")
    )
    assert natural_best < 0.5 * plain_best


def test_8_four_workers_at_four_times_the_rate_learn_as_much_from_a_sample_as_one():
    one, four = left("kaldi_ng_sgd", 0.1, 64), left("kaldi_ng_sgd:period=4", 0.4, 16, workers=4)
    assert four == pytest.approx(one, rel=0.02)
    assert left("kaldi_ng_sgd:period=4", 0.1, 16, workers=4) > 1.1 * one


@pytest.mark.parametrize("bound", [1e-4, 0.075, None])
def test_9_a_layer_moves_no_further_than_its_bound(bound):
    model = nn.Linear(6, 4).double()
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=100.0), model, max_change=bound)
    before = [p.detach().clone() for p in model.parameters()]
    model(numbers(32, 6)).square().mean().backward()
    optimizer.step()
    moved = sum((p - old).square().sum() for p, old in zip(model.parameters(), before, strict=True)).sqrt()
    assert (moved <= 32 * bound) if bound else (moved > 32 * 0.075)


def test_9_a_single_row_moves_its_layer_by_the_bound():
    """There the sum of the products of norms is the length of the step itself."""
    model = nn.Linear(6, 4).double()
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=100.0), model, max_change=0.01)
    before = torch.cat([model.weight, model.bias[:, None]], 1).detach()
    model(numbers(1, 6)).square().sum().backward()
    optimizer.step()
    moved = torch.cat([model.weight, model.bias[:, None]], 1).detach() - before
    torch.testing.assert_close(moved.norm().item(), 0.01, **EXACT)


def test_the_gradient_is_that_of_natural_rows():
    """Weight and bias, over two calls of the layer in one backward, against the sum over rows written out."""
    model, x = nn.Linear(6, 4).double(), numbers(20, 6)
    optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1), model, max_change=None)
    seeds = numbers(20, 4, seed=1)
    torch.autograd.backward([model(x[:8]), model(x[8:])], [seeds[:8], seeds[8:]])
    rows = torch.cat([x, torch.ones(20, 1).double()], 1)
    order = [*range(8, 20), *range(8)]  # backward begins with the last call
    inputs, outputs = OnlineFisher(3, 4.0), OnlineFisher(2, 4.0)  # of half of the columns
    natural = outputs.precondition(20 * seeds[order])[0].T / 20 @ inputs.precondition(rows[order])[0]
    torch.testing.assert_close(torch.cat([model.weight.grad, model.bias.grad[:, None]], 1), natural, **EXACT)
    optimizer.close()
    model.zero_grad()
    model(x).backward(seeds)
    torch.testing.assert_close(model.weight.grad, seeds.T @ x, **EXACT)


def steps_of(optimizer, model, first, last):
    for step in range(first, last):
        optimizer.zero_grad()
        model(numbers(16, 6, seed=step)).square().mean().backward()
        optimizer.step()
    return [p.detach().clone() for p in model.parameters()]


def optimizer_for(model):
    return NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model)


def test_the_optimizer_goes_on_from_a_saved_state():
    first = nn.Linear(6, 4).double()
    optimizer = optimizer_for(first)
    steps_of(optimizer, first, 0, 3)
    second = nn.Linear(6, 4).double()
    second.load_state_dict(first.state_dict())
    other = optimizer_for(second)
    other.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert all(map(torch.equal, steps_of(optimizer, first, 3, 6), steps_of(other, second, 3, 6)))


class Attached:
    """A loop of a user's own with the optimizer, attached to a strategy."""

    def __init__(self, text):
        self.text = text

    def __call__(self, ctx):
        torch.manual_seed(0)
        model = nn.Linear(6, 4).double()
        with geartrain.attach(parse(self.text), model, optimizer_for(model), ctx) as optimizer:
            for step in range(4):
                optimizer.zero_grad()
                model(numbers(16, 6, seed=10 * step + ctx.rank)).square().mean().backward()
                optimizer.step()
        return [p.detach().clone() for p in model.parameters()]


@pytest.mark.parametrize("text", ["synchronous", "local_sgd:period=2", "kaldi_ng_sgd:period=2,natural_gradient=false"])
def test_the_optimizer_under_attach(text):
    """Workers estimate apart, and their models are equal at the end all the same."""
    first, second = ENGINE.run(Attached(text), load_cluster("ethernet-10g"), workers=2).results
    assert all(map(torch.equal, first, second)) and all(p.isfinite().all() for p in first)


def test_natural_gradients_of_natural_gradients_are_refused():
    with pytest.raises(Exception, match="natural already"):
        ENGINE.run(Attached("kaldi_ng_sgd"), load_cluster("ethernet-10g"), workers=2)


def test_bytes_are_those_of_local_sgd():
    """Nothing is sent beside the models."""
    record = run(ENGINE, Steps(parse("kaldi_ng_sgd:period=2"), Golden(), 4, 9), 3)
    assert sent_per_step(record, 4) == list(predicted(parse("local_sgd:period=2"), Golden(), 3))


@pytest.mark.multi
def test_real_processes_train():
    """To the bit as simulated ones: two models have one sum."""
    main = Steps(parse("kaldi_ng_sgd:period=2"), Curve(), 5, 8)
    for real, simulated in zip(run(real_engine(), main, 2).results, run(ENGINE, main, 2).results, strict=True):
        assert real["losses"] == simulated["losses"]
        assert all(map(torch.equal, real["weights"], simulated["weights"]))


def averages(text, steps, states=None):
    """How many models were averaged by the end of each step, and what a run leaves."""
    record = run(ENGINE, Steps(parse(text), Curve(), steps, 8, states), 2)
    large = [op.posted for op in record.logs[0].ops if op.kind == "all_reduce" and op.size > 8]
    return [sum(posted < mark.end for posted in large) for mark in record.logs[0].steps], record


def test_models_are_averaged_every_so_many_seconds():
    """Two steps show how long they take; then the time of about 5 of them goes by between two averages."""
    _, record = averages("kaldi_ng_sgd:period=2", 2)
    seconds = record.logs[0].steps[1].begin  # of a first step, which is as long as any before an average
    counts, _ = averages(f"kaldi_ng_sgd:period=2,period_seconds={5 * seconds!r}", 12)
    assert counts[:3] == [0, 1, 1]
    assert counts[-1] in (2, 3)


def test_seconds_go_on_from_a_saved_state():
    text = "kaldi_ng_sgd:period=2,period_seconds=1e-7"
    whole = averages(text, 6)[1].results
    saved = averages(text, 3)[1].results
    rest = averages(text, 3, tuple(result["state"] for result in saved))[1].results
    for one, two, full in zip(saved, rest, whole, strict=True):
        assert one["losses"] + two["losses"] == full["losses"]


def test_seconds_need_numbers_and_are_above_0():
    with pytest.raises(StrategyError, match="shapes alone have none"):
        run(ENGINE, Steps(parse("kaldi_ng_sgd:period_seconds=60"), Curve(), 1, 8), 2, meta=True)
    with pytest.raises(StrategyError, match="give a number above 0"):
        parse("kaldi_ng_sgd:period_seconds=0")
    assert len(train(ENGINE, parse("kaldi_ng_sgd"), Curve(), 1)) == 1
