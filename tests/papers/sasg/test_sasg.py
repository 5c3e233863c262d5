"""Tests of SASG (arXiv 2112.04088): special cases, upload timing and error feedback."""

from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import geartrain
from geartrain.common.errors import RunError
from geartrain.core.task.batch import Batch
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.strategies.quadratic import CLUSTER, Quadratic, QuadraticBatches, history, target


@dataclass(frozen=True)
class FullBatchQuadratic(Quadratic):
    """Worker i's loss is curvature_i / 2 * |x - b_i|^2 in every step: its gradients are those of all its data."""

    curvatures: tuple[float, ...] = (1.0, 1.0)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return (batch.targets / 2 * (model.x - batch.inputs).square()).sum()

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> "ConstantBatches":
        return ConstantBatches(self, rank)


class ConstantBatches(QuadraticBatches):
    def take(self, num_samples: int | None = None) -> Batch:
        inputs = target(self.task, self.rank, 0).unsqueeze(0)
        return Batch.pair(
            inputs, torch.full_like(inputs, self.task.curvatures[self.rank]), self.task.weights[self.rank]
        )


UNEQUAL_CURVATURES = FullBatchQuadratic(curvatures=(0.5, 4.0))


def run_sasg(text, task, steps):
    """Return the record of a run whose results are the steps in which each worker uploaded."""
    strategy = parse(text)
    workers = len(task.weights)

    def main(ctx):
        worker = strategy.bind(ctx, task)
        if ctx.role != "worker":
            return worker.run()
        batches = task.batches(ctx.rank, workers, workers, 0)
        sent = []
        for step in range(steps):
            worker.step(batches)
            if worker.step_hooks.state_dict()["local"]["age"] == 1:
                sent.append(step)
        worker.close()
        return sent

    return SimulatedEngine().run(main, CLUSTER, workers=workers, services=strategy.roles(workers).services)


def uploads(text, task, steps=24):
    """Return the steps in which each worker uploaded."""
    record = run_sasg(text, task, steps)
    assert [log.counts["uploads"] for log in record.logs[:-1]] == [len(sent) for sent in record.results[:-1]]
    return record.results[:-1]


@pytest.mark.parametrize("workers", [2, 5])
def test_upload_is_sent_once_and_reply_is_dense(workers):
    """Two of three float64 values are uploaded with int32 indices, in steps 0 to 3 and 7 of ten."""
    record = run_sasg("sasg:density=0.7,delay=4,slack=1e12", Quadratic(weights=(1 / workers,) * workers), 10)
    sent = [sum(op.nbytes for op in log.ops) for log in record.logs]
    header_bytes = 10 + 1  # one per step, and one to shut down
    assert sent == [5 * 2 * (8 + 4) + header_bytes] * workers + [10 * workers * 3 * 8]


@dataclass(frozen=True)
class TwoLayerRegression(Quadratic):
    """A network with four tensors of very different sizes, which maps each sample to itself."""

    def build_model(self, seed: int) -> nn.Module:
        model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3)).double()
        generator = torch.Generator().manual_seed(0)
        for parameter in model.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        return model

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.mse_loss(model(batch.inputs), batch.inputs)


def reference_sasg(task, steps, *, density, delay, slack):
    """The authors' formulation: a server adds uploads that include the step size, and thresholds use weight changes."""
    workers = len(task.weights)
    step_size = task.rate / workers
    model = task.build_model(0)
    sizes = [parameter.numel() for parameter in model.parameters()]

    def gradient(weights, inputs):
        nn.utils.vector_to_parameters(weights, model.parameters())
        loss = F.mse_loss(model(inputs), inputs)
        return nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))

    weights = [nn.utils.parameters_to_vector(model.parameters()).detach()]
    errors, latest = torch.zeros(2, workers, sum(sizes), dtype=torch.float64)
    sent = [[] for _ in range(workers)]
    for step in range(steps):
        moved = sum((after - before).square().sum() for before, after in pairwise(weights[-delay:]))
        threshold = slack * moved / (step_size * workers**2)
        for rank in range(workers):
            inputs = target(task, rank, step).unsqueeze(0)
            new = gradient(weights[-1], inputs)
            may_skip = step >= delay and step - sent[rank][-1] < delay
            if may_skip and (new - gradient(weights[sent[rank][-1]], inputs)).square().sum() <= threshold:
                continue
            update = step_size * new + errors[rank]
            kept = []
            for tensor in update.split(sizes):
                smallest_kept = tensor.abs().sort().values[-max(1, int(density * len(tensor)))]
                kept.append(tensor * (tensor.abs() >= smallest_kept))
            latest[rank] = torch.cat(kept)
            errors[rank] = update - latest[rank]
            sent[rank].append(step)
        weights.append(weights[-1] - latest.sum(0))
    return sent, weights[-1]


def test_sparse_stochastic_run_matches_server_that_updates_weights():
    task = TwoLayerRegression(weights=(0.25,) * 4, rate=0.0625)
    strategy = parse("sasg:density=0.2,delay=5")
    sent, weights = reference_sasg(task, 30, density=0.2, delay=5, slack=0.5)
    gaps = {after - before for steps in sent for before, after in pairwise(steps[4:])}
    assert {1, 2, 3} <= gaps  # The threshold decides, and not only the delay.

    def main(ctx):
        worker = strategy.bind(ctx, task)
        if ctx.role != "worker":
            return worker.run()
        batches = task.batches(ctx.rank, 4, 4, 0)
        for _ in range(30):
            worker.step(batches)
        worker.close()
        return nn.utils.parameters_to_vector(worker.model.parameters()).detach()

    record = SimulatedEngine().run(main, CLUSTER, workers=4, services=strategy.roles(4).services)
    assert [log.counts["uploads"] for log in record.logs[:-1]] == [len(steps) for steps in sent]
    torch.testing.assert_close(record.results[0], weights, rtol=1e-10, atol=1e-10)


def reference_lag(task, steps, delay=10):
    """LAG-WK with a server that keeps a running sum: a worker compares with the gradient that it has sent last."""
    x = torch.tensor([1.0, -2.0, 3.0], dtype=torch.float64)
    total = torch.zeros(3, dtype=torch.float64)
    workers = len(task.weights)
    moved = []
    seen = [x]
    last = [None] * workers
    sent = [[] for _ in range(workers)]
    for step in range(steps):
        allowed = sum(moved[1 - delay :]) / task.rate / workers
        for worker in range(workers):
            gradient = task.curvatures[worker] * (x - target(task, worker, 0))
            old = last[worker]
            if step < delay or step - sent[worker][-1] >= delay or (gradient - old).square().sum() > allowed:
                total = total + (gradient - (0 if old is None else old)) / workers
                last[worker] = gradient
                sent[worker].append(step)
        x = x - task.rate * total
        moved.append((x - seen[-1]).square().sum())
        seen.append(x)
    return sent, seen


def test_dense_without_skipping_equals_synchronous():
    result, ddp = (history(text, Quadratic(), 6) for text in ("sasg:density=1.0,delay=1", "ddp"))
    assert all(map(torch.equal, result.x[0], ddp.x[0]))


def test_dense_full_batch_matches_reference_lag():
    sent, seen = reference_lag(UNEQUAL_CURVATURES, 24)
    assert uploads("sasg:density=1.0,slack=1.0", UNEQUAL_CURVATURES) == sent
    assert len(sent[0]) < 24
    for actual, reference_values in zip(
        history("sasg:density=1.0,slack=1.0", UNEQUAL_CURVATURES, 24).x[0], seen, strict=True
    ):
        torch.testing.assert_close(actual, reference_values, rtol=1e-12, atol=1e-12)


def test_no_skipping_equals_top_k_with_error_feedback():
    result, top_k = (history(text, Quadratic(), 8) for text in ("sasg:density=0.34,delay=1", "top_k:density=0.34"))
    assert all(map(torch.equal, result.x[1], top_k.x[1]))


def test_workers_upload_in_first_steps_and_within_delay():
    for sent in uploads("sasg:delay=5", UNEQUAL_CURVATURES):
        assert sent[:5] == [0, 1, 2, 3, 4]
        assert max(after - before for before, after in pairwise(sent)) <= 5


def test_more_slack_reduces_uploads():
    counts = [
        sum(map(len, uploads(f"sasg:density=1.0,slack={slack}", UNEQUAL_CURVATURES))) for slack in (0.0, 1.0, 10.0)
    ]
    assert counts == sorted(counts, reverse=True) and counts[0] == 48 > counts[-1]
    assert uploads("sasg:delay=7,slack=1e12", UNEQUAL_CURVATURES) == [[*range(7), 13, 20]] * 2


def test_momentum_tightens_the_threshold():
    text = "sasg:density=1.0,delay=5"
    plain, with_momentum = (sum(map(len, uploads(text, Quadratic(momentum=beta), 40))) for beta in (0.0, 0.99))
    assert plain < with_momentum == 80


def test_excessive_slack_slows_learning():
    """Distance from the optimum, the mean of b_i weighted by curvature, after twenty steps."""
    ends = [target(UNEQUAL_CURVATURES, worker, 0) for worker in range(2)]
    optimum = sum(c * end for c, end in zip(UNEQUAL_CURVATURES.curvatures, ends, strict=True)) / sum(
        UNEQUAL_CURVATURES.curvatures
    )
    runs = [history(f"sasg:density=1.0,slack={slack}", UNEQUAL_CURVATURES, 20).x[0][-1] for slack in (0.0, 1e12)]
    eager_error, lazy_error = ((x - optimum).norm() for x in runs)
    assert eager_error < lazy_error / 2


def test_flatter_loss_uploads_less_often():
    flat, steep = uploads("sasg:density=1.0", UNEQUAL_CURVATURES)
    assert len(flat) < len(steep)
    one, other = uploads("sasg:density=1.0,slack=1.0", FullBatchQuadratic(same=True))
    assert one == other


@pytest.mark.parametrize("rate", [0.125, 0.0625])
def test_skipping_continues_under_noise_at_optimum(rate):
    late = [step for sent in uploads("sasg:density=1.0", Quadratic(rate=rate), 60) for step in sent if step >= 40]
    assert 0 < len(late) < 20


def loop(closure, steps=3):
    """Run an attached loop with batch norm, and return the number of batches that it has tracked."""

    def main(ctx):
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with geartrain.attach(model, optimizer, strategy=parse("sasg:delay=2"), ctx=ctx):
            for step in range(steps):

                def again(step=step):
                    optimizer.zero_grad()
                    inputs = torch.randn(4, 2, generator=torch.Generator().manual_seed(10 * step + ctx.rank))
                    loss = (model(inputs) - inputs).square().mean()
                    loss.backward()
                    return loss

                if closure:
                    optimizer.step(again)
                else:
                    again()
                    optimizer.step()
        return int(model[1].num_batches_tracked)

    return SimulatedEngine().run(main, CLUSTER, workers=2).results


def test_recomputed_gradients_do_not_change_batch_norm_statistics():
    assert loop(closure=True) == [3, 3]


def test_step_without_closure_raises():
    with pytest.raises(RunError, match=r"optimizer\.step\(closure\)"):
        loop(closure=False)
