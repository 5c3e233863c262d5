"""In a user's loop, a parameter that no worker has used is left alone, as in a single process."""

import pytest
import torch
from torch import nn

import geartrain as gt
from tests.trainer.loops import run

STEPS = 12


def train(ctx, strategy, weights=(0.5, 0.5), **options):
    """Return the head that nobody uses, the one that only the second worker uses, and their first values."""
    torch.manual_seed(0)
    model = nn.ModuleDict({name: nn.Linear(8, 8) for name in ("body", "idle", "second")})
    initial = {name: module.weight.detach().clone() for name, module in model.items()}
    optimizer = torch.optim.Adam(model.parameters(), 0.01, weight_decay=0.01)
    with gt.attach(model, optimizer, strategy=strategy, ctx=ctx, batch_weight=lambda: weights[ctx.rank], **options):
        for _ in range(STEPS):
            optimizer.zero_grad()
            hidden = model["body"](torch.randn(4, 8))
            (model["second"](hidden) if ctx.rank == 1 else hidden).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
    return {name: module.weight.detach() - initial[name] for name, module in model.items()}


@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        ("ddp", {}),
        ("ddp:exchange=all_to_all", {}),
        ("ddp:exchange=all_gather", {}),
        ("ddp:codec=bf16", {}),
        ("ddp:codec=int4,adaptive_bits=true", {}),
        ("ddp:delay=1", {"skip_unused": True}),
        ("ddp:delay=1,delay_after=3,codec=int4,adaptive_bits=true", {}),
        ("ddp:codec=int8", {"skip_unused": True}),
    ],
)
def test_only_used_parameters_change(strategy, options):
    first, second = run(lambda ctx: train(ctx, strategy, **options))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert not first["idle"].any() and first["second"].any()


@pytest.mark.parametrize("strategy", ["ddp", "ddp:delay=1"])
def test_what_only_a_worker_without_weight_has_used_is_unused_on_all(strategy):
    first, second = run(lambda ctx: train(ctx, strategy, weights=(1.0, 0.0)))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert not first["second"].any() and first["body"].any()
