"""Tests that a loop which bypasses the attached strategy fails at its first step."""

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import RunError, StrategyError
from geartrain.strategies import parse
from tests.trainer.loops import make_linear_model, rank_inputs, run


def run_steps(ctx, model, optimizer, steps=2):
    for _ in range(steps):
        optimizer.zero_grad()
        model(rank_inputs(ctx)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("strategy", ["dpsgd", "pipe_sgd"])
def test_a_saved_step_method_raises_if_strategy_owns_step(strategy):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        step = optimizer.step
        with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx):
            step()

    with pytest.raises(RunError, match="saved before attach"):
        run(main)


@pytest.mark.parametrize("strategy", ["dpsgd", "diloco:period=2"])
def test_second_optimizer_on_same_parameters_raises(strategy):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(strategy), ctx=ctx):
            run_steps(ctx, model, torch.optim.Adam(model.parameters()))

    with pytest.raises(RunError, match=r"\(Adam\)"):
        run(main)


def test_unrelated_and_nested_optimizers_are_allowed():
    class Nested(torch.optim.SGD):
        """Steps through another optimizer of the same parameters."""

        def step(self, closure=None):
            torch.optim.SGD(self.param_groups[0]["params"], lr=0.5).step()

    def main(ctx):
        model, _ = make_linear_model(ctx)
        other, its = make_linear_model(ctx)
        optimizer = Nested(model.parameters(), lr=0.5)
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
            run_steps(ctx, other, its)
            run_steps(ctx, model, optimizer)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


class DoubleStepSGD(torch.optim.SGD):
    """An SGD optimizer that calls `super().step()` twice per step."""

    def step(self, closure=None):
        super().step()
        super().step()


def test_nested_super_steps_count_as_one_step():
    def main(ctx):
        found = []
        for kind, rate in ((torch.optim.SGD, 0.5), (DoubleStepSGD, 0.25)):
            model, _ = make_linear_model(ctx)
            optimizer = kind(model.parameters(), lr=rate)
            with geartrain.attach(model, optimizer, strategy=parse("diloco:period=2"), ctx=ctx):
                run_steps(ctx, model, optimizer, steps=3)
            found.append(model.weight.tolist())
        return found

    for plain, doubled in run(main):
        assert plain == doubled


def assert_change_raises(change, match):
    def main(ctx):
        model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
            run_steps(ctx, model, optimizer)
            change(model, optimizer)
            run_steps(ctx, model, optimizer)

    with pytest.raises(RunError, match=match) as caught:
        run(main)
    assert caught.value.step == 2


def test_changing_trainable_parameters_raises():
    assert_change_raises(lambda model, _: model[0].requires_grad_(False), "0.weight, 0.bias became frozen")
    assert_change_raises(lambda model, _: model.append(nn.Linear(1, 1)), "2.weight, 2.bias became trainable")
    assert_change_raises(
        lambda _, optimizer: optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]}),
        "not in the model were added to the optimizer",
    )


def test_manually_assigned_gradients_are_synced():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
            for _ in range(2):
                parameters = list(model.parameters())
                found = torch.autograd.grad(model(rank_inputs(ctx)).sum(), parameters)
                for parameter, gradient in zip(parameters, found, strict=True):
                    parameter.grad = gradient
                optimizer.step()
        return model.weight.grad.tolist()

    assert run(main) == [[[3.0] * 3]] * 2


def test_optimizer_can_be_attached_again_after_the_job():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy="dpsgd", ctx=ctx):
            run_steps(ctx, model, optimizer)
        assert "step" not in vars(optimizer)
        with geartrain.attach(model, optimizer, strategy="ddp", ctx=ctx):
            run_steps(ctx, model, optimizer)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


def test_a_finished_job_cannot_be_used():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy="ddp", ctx=ctx) as job:
            run_steps(ctx, model, optimizer)
            job.finish()
        with pytest.raises(StrategyError, match="has ended"), job:
            pass
        with pytest.raises(StrategyError, match="has ended"):
            job.load_state_dict({})

    run(main, 1)


def test_mismatched_optimizers_across_workers_raise():
    def rates(ctx):
        model, _ = make_linear_model(ctx)
        with geartrain.attach(
            model, torch.optim.SGD(model.parameters(), lr=1.0 + ctx.rank), strategy=parse("ddp"), ctx=ctx
        ):
            pass

    def trained(ctx):
        model, _ = make_linear_model(ctx)
        optimizer = torch.optim.Adam(model.parameters())
        if ctx.rank == 0:
            run_steps(ctx, model, optimizer)
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
            pass

    for main in (rates, trained):
        with pytest.raises(StrategyError, match="differs: optimizer"):
            run(main)


def test_optimizer_state_is_broadcast_from_worker_0():
    def main(ctx):
        model, _ = make_linear_model(ctx)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
        run_steps(ctx, model, optimizer)  # with other gradients on each worker
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
            run_steps(ctx, model, optimizer)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


def run_with_batch_weights(ask, workers=2):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx, batch_weight=lambda: ask(ctx.rank)):
            run_steps(ctx, model, optimizer)
        return model.weight.grad.tolist()

    return run(main, workers)


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        ((0.5, 0.25), "0.5, 0.25, which add up to 0.75"),
        ((1.5, -0.5), "1.5, -0.5, which add up to 1;"),
        ((0.5, float("nan")), "0.5, nan, which add up to nan"),
        ((0.5, None), "0.5, nan"),
    ],
)
def test_invalid_batch_weights_raise(weights, message):
    with pytest.raises(RunError, match=message):
        run_with_batch_weights(lambda rank: weights[rank])


def test_non_callable_batch_weight_raises():
    with pytest.raises(StrategyError, match=r"batch_weight.* 0\.0"):
        geartrain.attach(nn.Linear(1, 1), None, strategy=parse("ddp"), ctx=None, batch_weight=0.0)


def test_batch_weight_is_called_once_per_step():
    calling_ranks = []

    def ask(rank):
        calling_ranks.append(rank)
        return (0.25, 0.75)[rank]

    assert run_with_batch_weights(ask) == [[[0.25 * 2 + 0.75 * 4] * 3]] * 2
    assert sorted(calling_ranks) == [0, 0, 1, 1]
    with pytest.raises(RunError, match=r"0.5, which add up to 0.5"):
        run_with_batch_weights(lambda rank: 0.5, workers=1)
