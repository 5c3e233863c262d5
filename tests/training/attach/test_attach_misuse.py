"""A loop that goes round what is attached is told so, at its first step."""

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import RunError, StrategyError
from geartrain.strategies import parse
from tests.training.loops import inputs_of, run, small


def take(ctx, model, optimizer, steps=2):
    for _ in range(steps):
        optimizer.zero_grad()
        model(inputs_of(ctx)).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("strategy", ["dear", "pipe_sgd"])
def test_the_old_optimizer_under_a_strategy_that_owns_the_step(strategy):
    def main(ctx):
        model, optimizer = small(ctx)
        with geartrain.attach(parse(strategy), model, optimizer, ctx):
            take(ctx, model, optimizer)

    with pytest.raises(RunError, match=r"step with the one that attach gives back: `with geartrain.attach") as caught:
        run(main)
    assert caught.value.step == 0


@pytest.mark.parametrize("strategy", ["dear", "diloco:period=2"])
def test_another_optimizer_for_the_same_parameters(strategy):
    def main(ctx):
        model, optimizer = small(ctx)
        with geartrain.attach(parse(strategy), model, optimizer, ctx):
            take(ctx, model, torch.optim.Adam(model.parameters()))

    with pytest.raises(RunError, match="another optimizer than the attached one, a Adam, steps the same parameters"):
        run(main)


def test_optimizers_that_have_nothing_to_do_with_it():
    class Nested(torch.optim.SGD):
        """Steps through another optimizer of the same parameters."""

        def step(self, closure=None):
            torch.optim.SGD(self.param_groups[0]["params"], lr=0.5).step()

    def main(ctx):
        model, _ = small(ctx)
        other, its = small(ctx)
        with geartrain.attach(parse("synchronous"), model, Nested(model.parameters(), lr=0.5), ctx) as optimizer:
            take(ctx, other, its)
            take(ctx, model, optimizer)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


class Doubled(torch.optim.SGD):
    """Two steps of its base in one."""

    def step(self, closure=None):
        super().step()
        super().step()


def test_a_step_made_of_steps_is_one():
    def main(ctx):
        found = []
        for kind, rate in ((torch.optim.SGD, 0.5), (Doubled, 0.25)):
            model, _ = small(ctx)
            optimizer = kind(model.parameters(), lr=rate)
            with geartrain.attach(parse("diloco:period=2"), model, optimizer, ctx):
                take(ctx, model, optimizer, steps=3)
            found.append(model.weight.tolist())
        return found

    for plain, doubled in run(main):
        assert plain == doubled


def changed(change, match):
    def main(ctx):
        model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with geartrain.attach(parse("synchronous"), model, optimizer, ctx):
            take(ctx, model, optimizer)
            change(model, optimizer)
            take(ctx, model, optimizer)

    with pytest.raises(RunError, match=match) as caught:
        run(main)
    assert caught.value.step == 2


def test_what_is_trained_stays_as_it_was_attached():
    changed(lambda model, _: model[0].requires_grad_(False), "0.weight, 0.bias became frozen")
    changed(lambda model, _: model.append(nn.Linear(1, 1)), "2.weight, 2.bias became trainable")
    changed(
        lambda _, optimizer: optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]}),
        "parameters inside the block that are not the model's",
    )


def test_gradients_that_came_without_a_hook():
    def main(ctx):
        model, optimizer = small(ctx)
        with geartrain.attach(parse("synchronous"), model, optimizer, ctx):
            for _ in range(2):
                parameters = list(model.parameters())
                found = torch.autograd.grad(model(inputs_of(ctx)).sum(), parameters)
                for parameter, gradient in zip(parameters, found, strict=True):
                    parameter.grad = gradient
                optimizer.step()
        return model.weight.grad.tolist()

    assert run(main) == [[[3.0] * 3]] * 2


def test_after_the_block():
    def main(ctx):
        model, optimizer = small(ctx)
        with geartrain.attach(parse("dear"), model, optimizer, ctx) as stepper:
            running = geartrain.attached(stepper)
            take(ctx, model, stepper)
        with pytest.raises(RunError, match="the block of attach has ended, and this optimizer with it"):
            stepper.step()
        with pytest.raises(StrategyError, match="the attach block has ended"):
            running.load_state_dict({})
        # The name that the first block gave is what a second one is given.
        with geartrain.attach(parse("synchronous"), model, stepper, ctx) as again:
            assert again is optimizer
            take(ctx, model, again)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


def test_a_block_is_opened_once_and_not_forgotten():
    def main(ctx):
        model, optimizer = small(ctx)
        block = geartrain.attach(parse("synchronous"), model, optimizer, ctx)
        with block:
            take(ctx, model, optimizer)
        with pytest.raises(StrategyError, match=r"call attach\(...\) again"), block:
            pass
        with pytest.warns(RuntimeWarning, match="without `with` does nothing"):
            geartrain.attach(parse("synchronous"), model, optimizer, ctx)

    run(main, 1)


def test_optimizers_that_differ_between_workers():
    def rates(ctx):
        model, _ = small(ctx)
        with geartrain.attach(parse("synchronous"), model, torch.optim.SGD(model.parameters(), lr=1.0 + ctx.rank), ctx):
            pass

    def trained(ctx):
        model, _ = small(ctx)
        optimizer = torch.optim.Adam(model.parameters())
        if ctx.rank == 0:
            take(ctx, model, optimizer)
        with geartrain.attach(parse("synchronous"), model, optimizer, ctx):
            pass

    for main in (rates, trained):
        with pytest.raises(StrategyError, match="what differs: optimizer, its options or how far it has trained"):
            run(main)


def test_what_the_optimizer_keeps_becomes_that_of_worker_0():
    def main(ctx):
        model, _ = small(ctx)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
        take(ctx, model, optimizer)  # with other gradients on each worker
        with geartrain.attach(parse("synchronous"), model, optimizer, ctx):
            take(ctx, model, optimizer)
        return model.weight.tolist()

    first, second = run(main)
    assert first == second


def weighted(ask, workers=2):
    def main(ctx):
        model, optimizer = small(ctx)
        with geartrain.attach(parse("synchronous"), model, optimizer, ctx, batch_weight=lambda: ask(ctx.rank)):
            take(ctx, model, optimizer)
        return model.weight.grad.tolist()

    return run(main, workers)


@pytest.mark.parametrize(
    ("weights", "told"),
    [
        ((0.5, 0.25), "0.5, 0.25, which add up to 0.75"),
        ((1.5, -0.5), "1.5, -0.5, which add up to 1;"),
        ((0.5, float("nan")), "0.5, nan, which add up to nan"),
        ((0.5, None), "0.5, nan"),
    ],
)
def test_batch_weights_that_are_no_shares(weights, told):
    with pytest.raises(RunError, match=told):
        weighted(lambda rank: weights[rank])


def test_a_batch_weight_is_asked_for_in_each_step():
    with pytest.raises(StrategyError, match=r"is a function that gives .*, and not 0\.0"):
        geartrain.attach(parse("synchronous"), nn.Linear(1, 1), None, None, batch_weight=0.0)


def test_batch_weights_are_asked_once_a_step():
    asked = []

    def ask(rank):
        asked.append(rank)
        return (0.25, 0.75)[rank]

    assert weighted(ask) == [[[0.25 * 2 + 0.75 * 4] * 3]] * 2
    assert sorted(asked) == [0, 0, 1, 1]
    with pytest.raises(RunError, match=r"0.5, which add up to 0.5"):
        weighted(lambda rank: 0.5, workers=1)
