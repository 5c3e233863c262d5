"""Compares `TrainingLoopAdapter` with `attach`, without any third-party library."""

from copy import deepcopy

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.integrations.loop_adapter import TrainingLoopAdapter
from geartrain.strategies import parse
from tests.trainer.loops import run


def make_model_and_optimizer(ctx):
    model = nn.Linear(4, 2)
    with torch.no_grad():
        model.weight.copy_(torch.arange(8.0).view(2, 4) / 8)
        model.bias.zero_()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def run_steps(model, optimizer, ctx, numbers):
    for number in numbers:
        optimizer.zero_grad()
        generator = torch.Generator().manual_seed(10 * number + ctx.rank)
        model(torch.randn(8, 4, generator=generator)).square().mean().backward()
        optimizer.step()


def begin_loop(strategy, model, optimizer):
    loop = TrainingLoopAdapter(strategy)
    loop.attach_strategy(model, [optimizer], num_microbatches=1, last_backward=lambda: True)
    return loop


def weights(model):
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize(
    "strategy",
    [
        "ddp",
        "diloco:period=3",
        "top_k:density=0.3",
        "ddp:codec=int4,aggregator=median,error_feedback=true",
        "dear",
        "dpsgd",
        "dasgd",
        "dreamddp",
        "diloco:period=2,delay=1,codec=int8,block_size=4,error_feedback=true",
        "dreamddp:period=2,schedule=even,codec=top_k,density=0.3,outer_optimizer=adam",
    ],
)
def test_library_loop_matches_attach_across_resume(strategy, tmp_path):
    def main(ctx):
        model, optimizer = make_model_and_optimizer(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(strategy), ctx=ctx):
            run_steps(model, optimizer, ctx, range(5))
        expected = weights(model)

        model, optimizer = make_model_and_optimizer(ctx)
        loop = begin_loop(strategy, model, optimizer)
        run_steps(model, optimizer, ctx, range(2))
        with loop.use_synchronized_model():
            loop.save_strategy_state(tmp_path / "state")
            of_library = deepcopy([model.state_dict(), optimizer.state_dict()])
        torch.distributed.broadcast_object_list(of_library, group=ctx.workers, group_src=0)
        loop.abort()

        model, optimizer = make_model_and_optimizer(ctx)
        model.load_state_dict(of_library[0])
        optimizer.load_state_dict(of_library[1])
        loop = begin_loop(strategy, model, optimizer)
        loop.load_strategy_state(tmp_path / "state")
        run_steps(model, optimizer, ctx, range(2, 5))
        loop.detach_strategy()
        return expected, weights(model)

    for expected, found in run(main):
        assert all(torch.equal(a, b) for a, b in zip(expected, found, strict=True))


def train_and_save(folder, strategy="diloco:period=3", saved=None, workers=2):
    """Train two steps, after resuming if `saved` is a model's state. Returns each worker's saved and final weights."""

    def main(ctx):
        model, optimizer = make_model_and_optimizer(ctx)
        model.load_state_dict(saved or model.state_dict())
        loop = begin_loop(strategy, model, optimizer)
        try:
            if saved:
                loop.load_strategy_state(folder)
            run_steps(model, optimizer, ctx, range(2))
            with loop.use_synchronized_model():
                loop.save_strategy_state(folder)
                state = deepcopy(model.state_dict())
            loop.detach_strategy()
        finally:
            loop.abort()  # an open block keeps a global optimizer hook, which later tests would see
        return state, weights(model)

    return run(main, workers)


def test_foreign_or_damaged_state_raises(tmp_path):
    (saved, _), (other, _) = train_and_save(tmp_path)
    torch.testing.assert_close(saved, other, rtol=0, atol=0)
    for strategy in ("powersgd", "ddp", "diloco:period=4"):
        with pytest.raises(StrategyError, match="diloco:period=3"):
            train_and_save(tmp_path, strategy, saved)
    with pytest.raises(StrategyError, match="different weights"):
        train_and_save(tmp_path, saved={name: tensor + 1 for name, tensor in saved.items()})
    file = tmp_path / "worker-1-of-2" / "state.safetensors"
    file.write_bytes(file.read_bytes()[:-4] + b"1234")
    with pytest.raises(StrategyError, match="is damaged"):
        train_and_save(tmp_path, saved=saved)


@pytest.mark.extended
def test_resume_with_different_worker_count(tmp_path):
    saved, _ = train_and_save(tmp_path)[0]
    first, *others = (final for _, final in train_and_save(tmp_path, saved=saved, workers=3))
    assert all(torch.equal(a, b) for other in others for a, b in zip(first, other, strict=True))
    assert sorted(path.name for path in tmp_path.iterdir()) == [f"worker-{worker}-of-3" for worker in range(3)]
    (tmp_path / "worker-1-of-3").rename(tmp_path.parent / "elsewhere")
    with pytest.raises(StrategyError, match="2 of 3"):
        train_and_save(tmp_path, saved=saved, workers=3)


def test_a_strategy_that_cannot_be_attached_raises():
    with pytest.raises(StrategyError, match="cannot be attached to a loop"):
        run(lambda ctx: begin_loop("parameter_server", *make_model_and_optimizer(ctx)))


def test_missing_strategy_state_warns(tmp_path):
    def main(ctx):
        model, optimizer = make_model_and_optimizer(ctx)
        loop = begin_loop("diloco", model, optimizer)
        loop.load_strategy_state(tmp_path / "none")
        loop.detach_strategy()

    with pytest.warns(UserWarning, match="no state of diloco"):
        run(main)


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("strategy", ["diloco:period=2", "diloco:period=3", "local_sgd:period=3", "pipe_sgd"])
def test_kept_weights_get_no_last_update(strategy, workers):
    def main(ctx):
        model, optimizer = make_model_and_optimizer(ctx)
        loop = begin_loop(strategy, model, optimizer)
        run_steps(model, optimizer, ctx, range(3))
        model.bias.data.fill_(2 * ctx.rank + 1)
        loop.detach_strategy()
        return model.bias.tolist()

    assert run(main, workers) == [[workers, workers]] * workers
