"""`auto` in a user's loop, on simulated workers that sleep in place of computing."""

import copy
from dataclasses import replace

import pytest
import torch

import geartrain as gt
from geartrain.auto import rule
from geartrain.auto.hint import describe_gain
from geartrain.core.sync.exchange_timer import ExchangeTimer, StepSplit
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.auto.jobs import FAST, SLOW, mlp


def train(strategy, cluster, steps, saved=None, seconds=(0.01, 0.01)):
    """Return each worker's final weights, its choice, and a checkpoint from before the last two steps."""

    def main(ctx):
        with fork_rng(0):
            model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            parts = (model, optimizer, job)
            if saved:
                for part, state in zip(parts, saved[ctx.rank][2], strict=True):
                    part.load_state_dict(copy.deepcopy(state))
            for step in steps:
                if step == steps[-2]:
                    checkpoint = copy.deepcopy([part.state_dict() for part in parts])
                ctx.clock.sleep(seconds[ctx.rank])
                inputs = torch.randn(8, 64, generator=torch.Generator().manual_seed(10 * step + ctx.rank))
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                optimizer.step()
            chosen = getattr(job.step_hooks, "chosen", None)
        return torch.nn.utils.parameters_to_vector(model.parameters()), chosen, checkpoint

    return SimulatedEngine().run(main, cluster, workers=2).results


def test_on_a_fast_link_the_weights_are_those_of_ddp(caplog):
    found = train(gt.Auto(), FAST, range(6), seconds=(0.01, 0.03))
    assert torch.equal(found[0][0], train(gt.DDP(), FAST, range(6))[0][0])
    assert caplog.text.count("`job.shard`") == 1  # the nodes are unequal


def test_on_a_slow_link_all_choose_alike_and_a_resumed_loop_keeps_that(caplog):
    first, second = train(gt.Auto(), SLOW, range(8))
    assert first[1] == second[1] and first[1].codec == "int4"
    assert torch.equal(first[0], second[0])
    assert caplog.text.count("Chose") == 1 and "`job.shard`" not in caplog.text

    resumed, _ = train(gt.Auto(), FAST, range(6, 8), saved=(first, second))
    assert resumed[1] == first[1]
    assert torch.equal(resumed[0], first[0])


def one_optimizer(model):
    return [torch.optim.SGD(model.parameters(), lr=0.1)]


def muon_and_adamw(model):
    matrices = [parameter for parameter in model.parameters() if parameter.dim() == 2]
    biases = [parameter for parameter in model.parameters() if parameter.dim() == 1]
    return [torch.optim.Muon(matrices, ns_steps=1), torch.optim.AdamW(biases)]


@pytest.fixture
def short_start(monkeypatch):
    """Let these short loops get as far as looking ahead."""
    monkeypatch.setattr(rule, "LOOK_AHEAD", replace(rule.LOOK_AHEAD, delay_after=1))


@pytest.mark.usefixtures("short_start")
@pytest.mark.parametrize(
    ("create_optimizers", "last_steps_every", "delay"),
    [(one_optimizer, 1, 1), (muon_and_adamw, 1, 1), (muon_and_adamw, 2, 0)],
)
def test_a_loop_that_shares_one_dataset_looks_ahead_and_prints_its_choice_once(
    create_optimizers, last_steps_every, delay, caplog
):
    def main(ctx):
        with fork_rng(0):
            model = mlp()
        optimizers = create_optimizers(model)
        with gt.attach(model, optimizers, ctx=ctx) as job:
            loader = job.shard(torch.utils.data.DataLoader(torch.eye(64), batch_size=16), coupled_loss=False)
            for _ in job.epochs(3):
                for index, inputs in enumerate(loader):
                    ctx.clock.sleep(0.05)
                    model.zero_grad()
                    model(inputs).square().mean().backward()
                    for optimizer in optimizers[:-1]:
                        optimizer.step()
                    if index % last_steps_every == 0:
                        optimizers[-1].step()
        return job.step_hooks.chosen, torch.nn.utils.parameters_to_vector(model.parameters())

    (chosen, first), (_, second) = SimulatedEngine().run(main, SLOW, workers=2).results
    assert (chosen.codec, chosen.delay) == ("int4", delay)
    assert torch.equal(first, second)
    assert caplog.text.count("Baseline") == 1


@pytest.mark.usefixtures("short_start")
def test_a_loop_that_later_leaves_out_an_optimizer_stops_looking_ahead():
    def main(ctx):
        with fork_rng(0):
            model = mlp()
        first, second = (torch.optim.SGD(layer.parameters(), lr=0.1) for layer in (model[0], model[2]))
        sums = []
        with gt.attach(model, [first, second], ctx=ctx) as job:
            loader = job.shard(torch.utils.data.DataLoader(torch.eye(64).repeat(3, 1), 16), coupled_loss=False)
            for step, inputs in enumerate(loader):
                ctx.clock.sleep(0.05)
                model.zero_grad()
                model(inputs).square().mean().backward()
                first.step()
                if step < 7:
                    second.step()
                sums.append((model[0].weight.sum().item(), model[2].weight.sum().item()))
        return sums, torch.nn.utils.parameters_to_vector(model.parameters())

    with pytest.warns(RuntimeWarning, match="left out an optimizer's step"):
        (sums, weights), (_, others) = SimulatedEngine().run(main, SLOW, workers=2).results
    assert torch.equal(weights, others)
    assert [len(set(layer)) for layer in zip(*sums[6:], strict=True)] == [6, 1]


@pytest.mark.parametrize(("wait", "num_hints"), [(0.5, 0), (2.0, 1)])
def test_the_timer_hints_once_if_most_of_a_step_is_waiting(wait, num_hints):
    splits = []

    def main(ctx):
        timer = ExchangeTimer(ctx, splits.append, patience=20)
        for _ in range(30):
            ctx.clock.sleep(1.0)
            timer.time_wait(lambda: ctx.clock.sleep(wait))

    SimulatedEngine().run(main, FAST, workers=1)
    assert splits == [StepSplit(compute=1.0, communication=wait, on_gpu=False)] * num_hints


def test_the_hint_needs_a_step_that_is_mostly_communication():
    assert describe_gain(mlp(), StepSplit(compute=1.0, communication=0.9, on_gpu=False), 2) is None
    assert "75%" in describe_gain(mlp(), StepSplit(compute=1.0, communication=3.0, on_gpu=True), 2)
