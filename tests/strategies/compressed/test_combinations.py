"""Combinations of `ddp`'s options, against plain PyTorch."""

from dataclasses import dataclass

import pytest
import torch

import geartrain as gt
from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange.reducer import create_reducer
from geartrain.core.membership import Members, Membership
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedContext
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, train
from tests.conformance.tasks import CurveFitTask
from tests.strategies.compressed.user_parts import WeightedMean

NUMEL = 45


def values_of(rank, dtype=torch.float32):
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(rank)).to(dtype)


def reduce(text, weights, *, rounds=1, background=False, dtype=torch.float32):
    """Reduce the same values for some rounds. Return each worker's results and residuals."""

    def main(ctx):
        reducer = create_reducer(parse(text), ctx, [BucketSpec(((5, 9),), dtype, ctx.device)], background=background)
        members = ctx.membership(None).start_round()
        results = []
        for _ in range(rounds):
            results.append(values_of(ctx.rank, dtype))
            reducer.start(0, results[-1], weights[ctx.rank], members)
            reducer.wait()
        reducer.close()
        return results, reducer.residuals()

    return SIMULATED.run(main, CLUSTER, workers=len(weights)).results


def round_in_blocks(x, largest):
    parts = []
    for block in x.split(4):
        scale = block.abs().max() / largest
        parts.append((block / scale).round() * scale)
    return torch.cat(parts)


@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize(("codec", "largest"), [("int8", 127), ("int4,error_feedback=true", 7)])
def test_all_to_all_rounds_each_value_and_then_the_sum(codec, largest, background):
    weights = [0.5, 0.125, 0.375]
    total = sum(round_in_blocks(weight * values_of(rank), largest) for rank, weight in enumerate(weights))
    results = reduce(f"ddp:codec={codec},block_size=4", weights, background=background)
    torch.testing.assert_close(results[0][0][0], round_in_blocks(total, largest))
    assert all(torch.equal(own[0], results[0][0][0]) for own, _ in results)


@pytest.mark.parametrize(
    "options", ["codec=int4,block_size=4", "codec=bf16,exchange=all_to_all", "codec=low_rank,rank=1,exchange=ring"]
)
def test_error_feedback_loses_nothing_in_any_phase(options):
    results = reduce(f"ddp:{options},error_feedback=true", [0.25] * 4, rounds=3)
    kept = sum(residuals[0] for _, residuals in results)
    torch.testing.assert_close(sum(results[0][0]) + kept, 3 * sum(values_of(rank) for rank in range(4)) / 4)
    assert kept.any()


def test_residuals_of_bfloat16_values_are_float32():
    results = reduce("top_k:density=0.1", [0.5, 0.5], rounds=40, dtype=torch.bfloat16)
    kept = sum(residuals[0] for _, residuals in results)
    expected = 20 * sum(values_of(rank, torch.bfloat16).float() for rank in range(2))
    sent = sum(result.float() for result in results[0][0])
    # An element that one worker sends alone is exact. The result is rounded if both send it in the same round.
    assert kept.dtype == torch.float32 and (sent + kept - expected).abs().median() < 1e-5


def test_all_to_all_traffic_does_not_grow_with_the_workers():
    workload = task_workload(Digits())
    for workers in (2, 4, 16):
        sent = CostModel.of(parse("ddp:codec=int8")).step_cost(workload, Placement(CLUSTER, workers), 64).sent[0].nbytes
        assert sent == pytest.approx(2 * (workers - 1) / workers * workload.num_parameters, rel=0.1)


@pytest.mark.parametrize("exchange", ["all_to_all", "all_gather"])
def test_median_leaves_out_a_worker_without_samples(exchange):
    results = reduce(f"ddp:aggregator=median,exchange={exchange}", [0.5, 0.0, 0.2, 0.2, 0.1])
    expected = torch.stack([values_of(rank) for rank in (0, 2, 3, 4)]).quantile(0.5, dim=0)
    torch.testing.assert_close(results[1][0][0], expected)


@dataclass(frozen=True)
class CountedItems(CurveFitTask):
    """Averages over the positive targets only, so the workers' losses have different numbers of items."""

    def batch_loss(self, model, batch):
        is_counted = batch.targets > 0
        errors = (model(batch.inputs) - batch.targets).square() * is_counted
        return errors.sum() / is_counted.sum().clamp(min=1), is_counted.sum()


@pytest.mark.parametrize("num_microbatches", [1, 2])
@pytest.mark.parametrize("task", [CurveFitTask(linear=True), CountedItems(linear=True)], ids=["samples", "items"])
def test_aggregator_gets_unweighted_gradients_and_their_weights(task, num_microbatches):
    strategy = gt.DDP(aggregator=WeightedMean, num_microbatches=num_microbatches)
    actual, expected = (train(SIMULATED, each, task, 3)[0]["weights"] for each in (strategy, gt.DDP()))
    torch.testing.assert_close(actual, expected)


@pytest.mark.extended
def test_median_across_sharded_replicas_is_that_of_whole_replicas():
    task = CurveFitTask(linear=True)
    sharded = parse("parallel:dp_replicate=3,dp_shard=2,replicate=ddp:aggregator=median")
    actual = train(SIMULATED, sharded, task, 6, batch=12)[0]["weights"]
    torch.testing.assert_close(actual, train(SIMULATED, gt.DDP(aggregator="median"), task, 3, batch=12)[0]["weights"])


@pytest.mark.parametrize("name", ["top_k", "gtop_k", "powersgd", "qsgd", "terngrad", "sign_sgd"])
def test_presets_take_the_options_of_their_family(name):
    task = CurveFitTask(linear=True)
    plain = train(SIMULATED, parse(name), task, 2, steps=2)[0]["weights"]
    both = parse(f"{name}:activation_checkpoint=full,num_microbatches=2")
    torch.testing.assert_close(train(SIMULATED, both, task, 2, steps=2)[0]["weights"], plain)


def test_declarations_follow_from_the_options():
    for text, is_exact in [("ddp:exchange=all_to_all", True), ("ddp:codec=bf16", False), ("qsgd:codec=none", True)]:
        strategy = parse(text)
        assert (strategy.effect == "exact", strategy.on_resize == "equal") == (is_exact, is_exact)
        assert strategy.has_layout_independent_state == is_exact


class ScriptedMembership(Membership):
    """All workers are members. Every first attempt is reported as failed, and the last worker may have rejoined."""

    def __init__(self, ctx, rejoins):
        is_last = ctx.rank == ctx.num_workers - 1
        self._members = Members(group=ctx.group(range(ctx.num_workers)), nodes=ctx.nodes, rejoined=rejoins and is_last)
        self._attempts = 0

    def start_round(self):
        return self._members

    def finish_round(self, succeeded):
        assert succeeded
        self._attempts += 1
        return self._attempts % 2 == 0


def let_members_change(monkeypatch, rejoins=False):
    monkeypatch.setattr(SimulatedContext, "members_can_change", True)
    monkeypatch.setattr(SimulatedContext, "membership", lambda ctx, state: ScriptedMembership(ctx, rejoins))


@pytest.mark.parametrize(
    "text", ["ddp", "ddp:overlap=false,exchange=ring", "powersgd:min_ratio=0.0", "sign_sgd", "qsgd:bucket_size=64B"]
)
def test_repeated_round_gives_the_result_of_one(text, monkeypatch):
    task = CountedItems(linear=True) if text.startswith("ddp") else CurveFitTask(linear=True)
    expected = train(SIMULATED, parse(text), task, 2)[0]["weights"]
    let_members_change(monkeypatch)
    torch.testing.assert_close(train(SIMULATED, parse(text), task, 2)[1]["weights"], expected)


def test_rejoined_worker_contributes_nothing_and_takes_the_shared_state(monkeypatch):
    let_members_change(monkeypatch, rejoins=True)

    def main(ctx):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.Adam(model.parameters())
        with gt.attach(model, optimizer, strategy=gt.DDP(), ctx=ctx) as job:
            model(torch.tensor([[1.0, 2.0, torch.nan][ctx.rank]])).backward()
            gradient = model.weight.grad.item()
            optimizer.step()
            hooks = job.step_hooks
            hooks.load_shared_state_dict(hooks.shared_state_dict())
        return gradient, optimizer.param_groups[0]["betas"], optimizer.state[model.weight]["step"].item()

    assert SIMULATED.run(main, CLUSTER, workers=3).results == [(1.5, (0.9, 0.999), 1.0)] * 3


@dataclass(frozen=True)
class OverflowsOnOneWorker(CurveFitTask):
    """The gradient of the first worker overflows in every step."""

    autocast = torch.float16

    def batch_loss(self, model, batch):
        loss = super().batch_loss(model, batch)
        if len(batch.inputs) == 3:
            loss.register_hook(lambda gradient: gradient * torch.inf)
        return loss


def test_members_agree_to_skip_a_step_that_overflows(monkeypatch):
    let_members_change(monkeypatch)
    initial = list(OverflowsOnOneWorker().build_model(0).parameters())
    for result in train(SIMULATED, gt.DDP(), OverflowsOnOneWorker(), 2, steps=12, batch=5):
        torch.testing.assert_close(result["weights"], initial, rtol=0, atol=0)


def test_unfreezing_keeps_the_residuals():
    def main(ctx):
        class Frozen(CurveFitTask):
            def build_model(self, seed):
                model = super().build_model(seed)
                model[0].requires_grad_(False)
                return model

        task = Frozen()
        worker = gt.TopK(density=0.2).bind(ctx, task)
        batches = task.batches(ctx.rank, 2, 8, seed=0)
        worker.step(batches)
        [before] = worker.step_hooks.exchange.gradient_history()
        worker.model[0].requires_grad_(True)
        worker.start_training(list(worker.model[0].parameters()))
        [after] = worker.step_hooks.exchange.gradient_history()
        assert len(after) > len(before) and torch.equal(after[after != 0], before[before != 0])
        worker.step(batches)
        worker.close()

    SIMULATED.run(main, CLUSTER, workers=2)
