"""Laws of every attached strategy, about gradient scalers and about loops that write weights."""

import copy

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import geartrain as gt
from geartrain.strategies import parse
from tests.conformance.cases import FAMILY_STRATEGIES
from tests.recipes.recipes import plain_diloco
from tests.tiers import matrix_case
from tests.trainer.loops import ATTACHABLE, data, run


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 16), nn.Tanh(), nn.Linear(16, 2))


def weights(model):
    return parameters_to_vector(model.parameters()).detach()


def loss_of(model, ctx, step):
    inputs, targets = data(ctx.rank, step, samples=32)
    return nn.functional.mse_loss(model(inputs), targets)


def train_with_scaler(ctx, text, *, enabled=True, fused=False, overflow_step=None):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, fused=fused)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=1, enabled=enabled)
    with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
        for step in range(6):
            optimizer.zero_grad()
            loss = loss_of(model, ctx, step)
            if (step, ctx.rank) == (overflow_step, 1):
                loss = loss * (torch.inf if enabled else 0.0)
            scaler.scale(loss).backward()
            if step % 2:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            dist.all_reduce(loss.detach())
    return weights(model)


@pytest.mark.extended
@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("text", ATTACHABLE)
def test_a_loss_scale_changes_nothing(text, fused):
    original_step = torch.amp.GradScaler.step
    expected = run(lambda ctx: train_with_scaler(ctx, text, enabled=False, fused=fused))
    torch.testing.assert_close(run(lambda ctx: train_with_scaler(ctx, text, fused=fused)), expected)
    assert torch.amp.GradScaler.step is original_step


@pytest.mark.extended
@pytest.mark.parametrize(("step", "fused"), [(0, False), (3, False), (3, True)])
@pytest.mark.parametrize("text", ATTACHABLE)
def test_training_survives_an_overflow_on_one_worker(text, step, fused):
    first, second = run(lambda ctx: train_with_scaler(ctx, text, fused=fused, overflow_step=step))
    assert first.isfinite().all() and not torch.equal(first, weights(make_model()))
    torch.testing.assert_close(first, second)


@pytest.mark.parametrize("text", ["diloco:period=4", "dpsgd", "demo"])
def test_an_overflow_costs_only_that_workers_gradient(text):
    expected = run(lambda ctx: train_with_scaler(ctx, text, enabled=False, overflow_step=3))
    torch.testing.assert_close(run(lambda ctx: train_with_scaler(ctx, text, overflow_step=3)), expected)


def load(model, saved, how, folder):
    if how == "method":
        model.load_state_dict(saved.state_dict())
    elif how == "dcp":
        dcp.save(saved.state_dict(), checkpoint_id=folder, no_dist=True)
        dcp.load(model.state_dict(), checkpoint_id=folder, no_dist=True)
    elif how == "rebind":
        vector_to_parameters(weights(saved), model.parameters())
    else:
        for parameter, value in zip(model.parameters(), saved.parameters(), strict=True):
            parameter.data.copy_(value)


ROLLBACKS = [
    matrix_case(text, how, load_step, in_ci=how == "data" or parse(text).name in FAMILY_STRATEGIES)
    for text in ATTACHABLE
    if parse(text).effect != "lossy"  # without residuals
    for how, load_step in [("method", 8), ("dcp", 7), ("rebind", 6), ("data", 8), ("data", 9)]
]


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize(("text", "how", "load_step"), ROLLBACKS)
def test_a_rollback_stays_if_no_gradient_follows(text, how, load_step, tmp_path):
    def main(ctx):
        model = make_model()
        saved = copy.deepcopy(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for step in range(14):
                if step == 4:
                    common = weights(model)
                    dist.broadcast(common, 0)
                    vector_to_parameters(common, saved.parameters())
                if step == load_step:
                    if step == 9:  # the loop notices a spike only after backward
                        loss_of(model, ctx, step).backward()
                    load(model, saved, how, tmp_path / str(ctx.rank))
                optimizer.zero_grad()
                (loss_of(model, ctx, step) * (step < load_step)).backward()
                optimizer.step()
        torch.testing.assert_close(weights(model), weights(saved))

    run(main)


@pytest.mark.parametrize("text", ["diloco:period=4", "streaming_diloco:period=4,fragments=2"])
def test_workers_agree_again_after_one_has_loaded_weights(text):
    def main(ctx):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for step in range(9):
                if (step, ctx.rank) == (5, 1):
                    model[2].reset_parameters()
                optimizer.zero_grad()
                loss_of(model, ctx, step).backward()
                optimizer.step()
        return weights(model)

    assert torch.equal(*run(main))


def test_a_loop_that_keeps_resetting_the_strategy_is_told():
    def main(ctx):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy=gt.DiLoCo(period=2), ctx=ctx):
            for step in range(10):
                loss_of(model, ctx, step).backward()
                optimizer.step()
                if step % 2:
                    model[2].reset_parameters()

    with pytest.warns(RuntimeWarning, match="replacing"):
        run(main)


EDITS = {
    "clamp": lambda weight: weight.clamp_(-0.1, 0.1),
    "decay": lambda weight: weight.mul_(0.999),
    "mask": lambda weight: weight.view(-1)[::2].zero_(),
    "normalize": lambda weight: weight.div_(weight.norm(dim=-1, keepdim=True)),
}


@pytest.mark.parametrize("edit", EDITS)
def test_constraints_on_the_weights_train_as_in_plain_pytorch(edit):
    def constrain(model):
        for parameter in model.parameters():
            EDITS[edit](parameter.data)

    def main(ctx, is_plain):
        model = make_model()
        constrain(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with (
            plain_diloco(model, optimizer)
            if is_plain
            else gt.attach(model, optimizer, strategy=gt.DiLoCo(period=4), ctx=ctx)
        ):
            for step in range(16):
                optimizer.zero_grad()
                loss_of(model, ctx, step).backward()
                optimizer.step()
                constrain(model)
        return weights(model)

    torch.testing.assert_close(run(lambda ctx: main(ctx, False)), run(lambda ctx: main(ctx, True)))
