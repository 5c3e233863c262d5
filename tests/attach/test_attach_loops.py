"""Tests of the training loop patterns that `attach` supports or rejects."""

import contextlib

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import geartrain
from geartrain.common.errors import RunError, StrategyError
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import general_strategies, parse
from tests.trainer.loops import BUCKETS, CLUSTER, Net, UserLoop, count_hooks, make_linear_model, rank_inputs, run


def test_two_loops_in_one_program():
    def main(ctx):
        pairs = [make_linear_model(ctx), make_linear_model(ctx)]
        with contextlib.ExitStack() as stack:
            for model, optimizer in pairs:
                stack.enter_context(geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx))
            first, second = (model for model, _ in pairs)
            for _ in range(2):
                for _, optimizer in pairs:
                    optimizer.zero_grad()
                (first(rank_inputs(ctx)).sum() + 2 * second(rank_inputs(ctx)).sum()).backward()
                for _, optimizer in pairs:
                    optimizer.step()
        return [model.weight.grad.tolist() for model, _ in pairs]

    record = SimulatedEngine().run(main, CLUSTER, workers=2)
    assert record.results == [[[[3.0] * 3], [[6.0] * 3]]] * 2
    assert [mark.step for mark in record.logs[0].steps if mark.end >= 0] == [0, 1]


def test_closure_step_averages_gradients():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):

            def closure():
                optimizer.zero_grad()
                loss = model(rank_inputs(ctx)).sum()
                loss.backward()
                return loss

            for _ in range(2):
                optimizer.step(closure)
        return [p.grad.clone() for p in model.parameters()]

    record = SimulatedEngine().run(main, CLUSTER, workers=2)
    for weight, bias in record.results:
        assert weight.tolist() == [[3.0] * 3] and bias.tolist() == [2.0]  # the mean of 2 and 4; of 2 and 2
    assert sum(op.kind == "all_reduce" for op in record.logs[0].ops) == 3  # checksums, then one in each step


def test_gradient_scaler_skips_a_step_on_all_workers():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        weights = []
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):
            for step in range(3):
                optimizer.zero_grad()
                factor = float("inf") if step == 1 and ctx.rank == 1 else 1.0
                scaler.scale(model(rank_inputs(ctx)).sum() * factor).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0, error_if_nonfinite=False)
                scaler.step(optimizer)
                scaler.update()
                weights.append(model.weight.detach().clone())
        return weights, scaler.get_scale()

    (first, scale), (second, other_scale) = run(main)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    assert torch.equal(first[0], first[1]) and not torch.equal(first[1], first[2])
    assert scale == other_scale == 2.0


def test_early_step_syncs_accumulated_gradients():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx, num_microbatches=3):
            for _ in range(2):
                model(rank_inputs(ctx)).sum().backward()
            optimizer.step()
        return model.weight.grad.clone()

    assert [gradient.tolist() for gradient in run(main)] == [[[6.0] * 3]] * 2


def test_last_backward_callback_controls_sync():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        ends = iter([False, True, True])
        seen = []
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx, last_backward=lambda: next(ends)):
            for steps in (False, True, True):
                model(rank_inputs(ctx)).sum().backward()
                seen.append(model.weight.grad.tolist())
                if steps:
                    optimizer.step()
                    optimizer.zero_grad()
        return seen

    first, second = run(main)
    assert first[0] != second[0] and first[1:] == second[1:] == [[[6.0] * 3], [[3.0] * 3]]


def test_worker_without_gradients_stays_in_sync():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):
            for step in range(2):
                optimizer.zero_grad()
                if step == 0 or ctx.rank == 0:
                    model(rank_inputs(ctx)).sum().backward()
                optimizer.step()
        return model.weight.detach().clone(), model.weight.grad.clone()

    (weight, gradient), (other_weight, other_gradient) = run(main)
    assert torch.equal(weight, other_weight) and torch.equal(gradient, other_gradient)
    assert gradient.tolist() == [[1.0] * 3]


def test_a_step_before_the_first_backward_does_nothing():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):
            optimizer.step()
            return [p.grad for p in model.parameters()]

    assert run(main) == [[None, None]] * 2


class CheckpointedBlocks(nn.Module):
    """Blocks with activation checkpointing. With `reentrant`, each runs its own nested backward pass."""

    def __init__(self, reentrant, spare):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(3, 3) for _ in range(3))
        self.reentrant = reentrant
        if spare:
            self.spare = nn.Linear(2, 2)

    def forward(self, hidden):
        hidden = self.blocks[0](hidden)
        for block in self.blocks[1:]:
            hidden = checkpoint(block, hidden, use_reentrant=self.reentrant)
        return hidden


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("spare", [False, True])
def test_activation_checkpointing_gives_correct_gradients(reentrant, spare):
    def main(ctx):
        torch.manual_seed(0)
        model = CheckpointedBlocks(reentrant, spare)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        found = []
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):
            for _ in range(2):
                optimizer.zero_grad()
                model(rank_inputs(ctx)).square().sum().backward()
                found.append([p.grad.clone() for p in model.blocks.parameters()])
        local = []
        for rank in range(2):
            optimizer.zero_grad()
            model(torch.full((2, 3), rank + 1.0)).square().sum().backward()
            local.append([p.grad.clone() for p in model.blocks.parameters()])
        return found, [(a + b) / 2 for a, b in zip(*local, strict=True)]

    for found, expected in run(main):
        torch.testing.assert_close(found[0], expected)
        torch.testing.assert_close(found[1], expected)


class SharedCheckpointedLayer(nn.Module):
    """A layer inside and outside of a re-entrant checkpoint; its gradients come twice in a backward."""

    def __init__(self, spare):
        super().__init__()
        self.layer = nn.Linear(3, 1)
        if spare:
            self.spare = nn.Linear(2, 2)

    def forward(self, hidden):
        hidden.requires_grad_(True)
        return self.layer(hidden).sum() + checkpoint(self.layer, hidden, use_reentrant=True).sum()


@pytest.mark.parametrize("spare", [False, True])
def test_a_parameter_inside_and_outside_of_a_reentrant_checkpoint(spare):
    def main(ctx):
        model = SharedCheckpointedLayer(spare)
        with geartrain.attach(model, torch.optim.SGD(model.parameters()), strategy=parse(BUCKETS), ctx=ctx):
            model(rank_inputs(ctx)).backward()
        return model.layer.weight.grad.tolist()

    if spare:  # so that the first gradient does not look like the end of backward
        with pytest.raises(RunError, match="use_reentrant=False"):
            run(main)
    else:
        assert run(main) == [[[6.0] * 3]] * 2


def test_unannounced_sparse_gradients_raise():
    def main(ctx):
        model = nn.Embedding(4, 2)
        with geartrain.attach(model, torch.optim.SGD(model.parameters()), strategy=parse(BUCKETS), ctx=ctx):
            nn.functional.embedding(torch.tensor([1]), model.weight, sparse=True).sum().backward()

    with pytest.raises(RunError, match="sparse=False"):
        run(main)


def test_unfreezing_parameter_inside_block_raises():
    def main(ctx):
        model = Net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx):
            model.frozen.requires_grad_(True)
            model(torch.ones(1, 3)).sum().backward()
            optimizer.step()

    with pytest.raises(RunError, match=r"frozen.weight, frozen.bias .*trainable"):
        run(main)


@pytest.mark.parametrize("workers", [1, 2])
def test_backward_after_failed_backward_raises_with_multiple_workers(workers):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        hidden = torch.ones(2, 3, requires_grad=True)
        hidden.register_hook(lambda gradient: 1 / 0)
        with geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx, num_microbatches=2):
            with pytest.raises(ZeroDivisionError):
                model(hidden).sum().backward()
            optimizer.zero_grad()
            for _ in range(2):
                model(rank_inputs(ctx)).sum().backward()
        return model.weight.grad.tolist()

    if workers == 1:
        assert run(main, 1) == [[[4.0] * 3]]
    else:
        with pytest.raises(RunError, match="earlier backward"):
            run(main)


def test_error_removes_hooks_and_allows_reattach():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with (
            contextlib.suppress(ZeroDivisionError),
            geartrain.attach(model, optimizer, strategy=parse(BUCKETS), ctx=ctx),
        ):
            assert count_hooks(model, optimizer) == 4
            raise ZeroDivisionError
        after = count_hooks(model, optimizer)
        with geartrain.attach(model, optimizer, strategy=parse("ddp:exchange=ring"), ctx=ctx) as job:
            assert job.step_hooks.state_dict() == {}
            with pytest.raises(StrategyError, match="already attached"):
                geartrain.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx).__enter__()
        with pytest.raises(StrategyError, match="has ended"):
            job.state_dict()
        return after, count_hooks(model, optimizer)

    assert run(main) == [(0, 0)] * 2


def assert_attach_raises(match, strategy="ddp", *, model=None, optimizer=None, error=StrategyError, **options):
    def main(ctx):
        mine = nn.Linear(3, 1) if model is None else model(ctx)
        step = torch.optim.SGD(mine.parameters(), lr=0.1) if optimizer is None else optimizer(mine)
        with geartrain.attach(mine, step, strategy=parse(strategy), ctx=ctx, **options):
            pass

    with pytest.raises(error, match=match):
        run(main)


def test_incompatible_attach_arguments_raise():
    instead = r".*attach ddp instead.*geartrain.train, which also starts the server"
    assert_attach_raises(rf"(?s)needs 2 server\(s\){instead}", "parameter_server:servers=2")
    assert_attach_raises(r"(?s)peer_to_peer cannot be attached.*one shard of the model", "peer_to_peer")
    assert_attach_raises("LBFGS", optimizer=lambda model: torch.optim.LBFGS(model.parameters()))
    assert_attach_raises("single trains in one process", "single")
    assert_attach_raises("num_microbatches must be at least 1, got 0", num_microbatches=0)
    assert_attach_raises(
        "nothing would be trained", model=lambda ctx: nn.Linear(3, 1).requires_grad_(False), optimizer=foreign_optimizer
    )
    assert_attach_raises(r"has 2 parameter\(s\) that are not in the model", optimizer=foreign_optimizer)
    assert_attach_raises(r"worker\(s\) 1 attach something different", model=lambda ctx: nn.Linear(3, 1 + ctx.rank))


def test_non_attachable_strategies_give_a_reason():
    names = {name for name in general_strategies() if not parse(name).requirements.attachable}
    assert all(parse(name).attach_unsupported_reason or parse(name).roles(4).services for name in names)


def foreign_optimizer(model):
    return torch.optim.SGD(nn.Linear(3, 1).parameters(), lr=0.1)


def test_optimizer_steps_are_recorded():
    record = SimulatedEngine().run(UserLoop(BUCKETS, num_microbatches=2, steps=3), CLUSTER, workers=2)
    log = record.logs[0]
    ended = [mark for mark in log.steps if mark.end >= 0]
    assert [mark.step for mark in ended] == [0, 1, 2]
    per_step = [sum(op.kind == "all_reduce" for op in log.ops if m.begin <= op.posted < m.end) for m in ended]
    assert per_step[1] == per_step[2] > 1  # one for each bucket, in the last of two backwards
