"""What all plugs share, held against `attach`, without the libraries."""

import pytest
import torch
from torch import nn

import geartrain
from geartrain.api.integrations.library_loop import LibraryLoop
from geartrain.common.errors import StrategyError
from geartrain.strategies import parse
from tests.training.loops import run


def one(ctx):
    model = nn.Linear(4, 2)
    with torch.no_grad():
        model.weight.copy_(torch.arange(8.0).view(2, 4) / 8)
        model.bias.zero_()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def steps(model, optimizer, ctx, numbers):
    for number in numbers:
        optimizer.zero_grad()
        generator = torch.Generator().manual_seed(10 * number + ctx.rank)
        model(torch.randn(8, 4, generator=generator)).square().mean().backward()
        optimizer.step()


def begun(strategy, model, optimizer, **options):
    loop = LibraryLoop(strategy)
    loop.begin(model, [optimizer], **{"accumulate": 1, "last_backward": lambda: True, "scaled": False, **options})
    return loop


def weights(model):
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize("strategy", ["synchronous", "diloco:period=3", "top_k:density=0.3", "dear"])
def test_it_trains_like_attach_and_goes_on_from_what_it_saved(strategy, tmp_path):
    def main(ctx):
        model, optimizer = one(ctx)
        with geartrain.attach(parse(strategy), model, optimizer, ctx) as stepper:
            steps(model, stepper, ctx, range(5))
        expected = weights(model)

        model, optimizer = one(ctx)
        loop = begun(strategy, model, optimizer)
        steps(model, loop.optimizer, ctx, range(2))
        loop.apply_pending_updates()
        loop.save(tmp_path / "state")
        of_library = [model.state_dict(), optimizer.state_dict()] if ctx.rank == 0 else [None, None]
        torch.distributed.broadcast_object_list(of_library, group=ctx.workers, group_src=0)
        loop.leave()

        model, optimizer = one(ctx)
        model.load_state_dict(of_library[0])
        optimizer.load_state_dict(of_library[1])
        loop = begun(strategy, model, optimizer)
        loop.load(tmp_path / "state")
        steps(model, loop.optimizer, ctx, range(2, 5))
        loop.end()
        return expected, weights(model)

    for expected, found in run(main):
        assert all(torch.equal(a, b) for a, b in zip(expected, found, strict=True))


def test_another_number_of_workers_goes_on(tmp_path):
    def save(ctx):
        model, optimizer = one(ctx)
        loop = begun("diloco:period=3", model, optimizer)
        steps(model, loop.optimizer, ctx, range(2))
        loop.save(tmp_path)
        loop.end()

    def load(ctx):
        model, optimizer = one(ctx)
        loop = begun("diloco:period=3", model, optimizer)
        loop.load(tmp_path)
        steps(model, loop.optimizer, ctx, range(2, 4))
        loop.save(tmp_path)
        loop.end()
        return weights(model)

    run(save)
    first, *others = run(load, 3)
    assert all(torch.equal(a, b) for other in others for a, b in zip(first, other, strict=True))
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"worker-{worker}-of-3" for worker in range(3)]
    (tmp_path / "worker-1-of-3").rename(tmp_path.parent / "elsewhere")
    with pytest.raises(StrategyError, match="state of 2 of 3 workers"):
        run(load, 3)


@pytest.mark.parametrize(
    ("strategy", "options", "match"),
    [
        ("parameter_server", {}, "cannot be attached to a loop"),
        ("diloco", {"scaled": True}, "does not work with float16"),
        ("dear", {"clips": True}, "clipping them would have no effect"),
    ],
)
def test_what_cannot_be_honoured_is_refused(strategy, options, match):
    with pytest.raises(StrategyError, match=match):
        run(lambda ctx: begun(strategy, *one(ctx), **options))


def test_several_optimizers_are_refused():
    with pytest.raises(StrategyError, match="the model has 2"):
        LibraryLoop("synchronous").begin(
            nn.Linear(1, 1), [None, None], accumulate=1, last_backward=lambda: True, scaled=False
        )


def test_a_checkpoint_of_something_else_starts_the_strategy_anew(tmp_path):
    def main(ctx):
        model, optimizer = one(ctx)
        loop = begun("diloco", model, optimizer)
        loop.load(tmp_path / "none")
        loop.end()

    with pytest.warns(UserWarning, match="no state of diloco"):
        run(main)
