"""Nodes that read their own data take local steps only if drift would be detected early."""

from dataclasses import replace

import pytest
import torch

import geartrain as gt
from geartrain.auto import methods, rule
from geartrain.auto.choice import choose
from geartrain.auto.drift_deadline import DriftDeadline
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.auto.jobs import SLOW, job_of, make_task, mlp
from tests.auto.test_rule import link


@pytest.mark.parametrize(
    ("steps", "min_window", "period"),
    [(447, 16, None), (448, 16, 16), (2800, 16, 100), (2800, 160, None), (None, 16, 16)],
)
def test_the_period_is_bounded_however_slow_the_link(steps, min_window, period):
    deadline = DriftDeadline(min_window=min_window, remaining_steps=steps)
    stream = rule.size_stream(link(10_000), steps=steps, replicas=2, deadline=deadline)
    assert (None if stream is None else stream.period) == period


def test_a_running_job_may_keep_its_period_and_an_endless_one_may_lengthen_it():
    ending = DriftDeadline(min_window=16, remaining_steps=100, current_period=30)
    assert ending.allows(30) and not ending.allows(31)
    endless = DriftDeadline(min_window=16, remaining_steps=None, completed_steps=2800)
    assert endless.allows(100) and not endless.allows(101)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("local_data", "steps", "name"), [(False, 400, "local_sgd"), (True, 400, "ddp"), (True, 900, "local_sgd")]
)
def test_a_short_task_with_local_data_exchanges_gradients(local_data, steps, name, monkeypatch):
    monkeypatch.setattr(methods, "exact_methods", tuple)  # a pipeline would beat every exchange on this link
    job = job_of(SLOW, make_task(local_data=local_data), steps=steps, keeps_all_nodes=True)
    assert choose(job).strategy.name == name


@pytest.mark.extended
@pytest.mark.parametrize(("batch_size", "name"), [(8, "local_sgd"), (None, "ddp")])
def test_a_short_loop_that_loads_its_own_batches_exchanges_gradients(batch_size, name):
    def main(ctx):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gt.attach(model, optimizer, strategy="auto", ctx=ctx) as job:
            for step in job.steps(400, batch_size=batch_size):
                ctx.clock.sleep(0.001)
                optimizer.zero_grad()
                model(torch.ones(4, 64)).mean().backward()
                optimizer.step()
                if step == 3:
                    break
        return job.step_hooks.chosen.name

    assert list(SimulatedEngine().run(main, SLOW, workers=2).results) == [name, name]


@pytest.mark.parametrize(("device", "min_window"), [("cpu", 160), ("cuda", 1600)])
def test_the_momentum_of_an_optimizer_that_needs_real_weights(device, min_window, caplog):
    def optimizer(model):
        assert next(model.parameters()).device.type == device
        return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.99)

    job = replace(job_of(SLOW), task=make_task(local_data=True, optimizer=optimizer))
    assert job.task_drift_deadline.min_window == min_window
    assert ("momentum" in caplog.text) == (device == "cuda")
