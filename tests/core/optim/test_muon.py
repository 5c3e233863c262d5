"""Tests of `MuonWithAdamW`, alone and as DiLoCo's inner optimizer."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.optim.muon import hidden_matrices
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import CurveFitTask

pytestmark = pytest.mark.filterwarnings("ignore:.*no compute rate for bf16")  # the cluster has V100s

TOKENS = torch.randint(11, (8, 5), generator=torch.Generator().manual_seed(0))
OPTIONS = {"lr": 0.02, "weight_decay": 0.1}
SIMULATED = {"batch": 8, "engine": "simulated", "cluster": "ethernet-10g"}


def build():
    return nn.Sequential(nn.Embedding(11, 6), nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 6), nn.Linear(6, 11))


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0][:, :-1]).flatten(0, 1), batch[0][:, 1:].flatten())


def schedule(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def make_task(optimizer=lambda model: torch.optim.AdamW(model.parameters(), betas=(0.8, 0.9), **OPTIONS), **options):
    options = {"lr_scheduler": schedule, "shuffle": False, **options}
    return gt.Task(model=build, train_data=TensorDataset(TOKENS), loss=loss, optimizer=optimizer, **options)


def muon_task():
    return make_task(lambda model: gt.MuonWithAdamW(model, betas=(0.8, 0.9), **OPTIONS))


def plain_weights(steps):
    """Train with PyTorch's two optimizers."""
    model = make_task().build_model(0)
    others = [model[0].weight, model[1].bias, model[3].bias, *model[4].parameters()]
    optimizers = [
        torch.optim.Muon([model[1].weight, model[3].weight], adjust_lr_fn="match_rms_adamw", **OPTIONS),
        torch.optim.AdamW(others, betas=(0.8, 0.9), **OPTIONS),
    ]
    schedulers = [schedule(optimizer) for optimizer in optimizers]
    for _ in range(steps):
        model.zero_grad()
        loss(model, (TOKENS,)).backward()
        for part in (*optimizers, *schedulers):
            part.step()
    return model.state_dict()


def test_equals_pytorchs_two_optimizers():
    result = gt.train(muon_task(), workers=1, steps=5, **SIMULATED)
    torch.testing.assert_close(result.model.state_dict(), plain_weights(5), rtol=0, atol=0)


@pytest.mark.extended
def test_fsdp_updates_whole_matrices():
    result = gt.train(muon_task(), strategy="fsdp", workers=2, steps=3, **SIMULATED)
    # Muon orthogonalizes in bfloat16, so another order of the gradient's sum can change an update by 1 %.
    torch.testing.assert_close(result.model.state_dict(), plain_weights(3), rtol=0, atol=1e-3)


def test_tied_output_layer_leaves_the_layer_before_it_to_muon():
    model = build()
    model[4].weight = model[0].weight
    assert hidden_matrices(model) == {model[1].weight, model[3].weight}


def test_option_of_diloco_equals_a_task_with_muon_also_after_a_resume(tmp_path):
    expected = gt.train(muon_task(), strategy="diloco:period=2", workers=2, steps=6, **SIMULATED)
    options = {"strategy": "muloco:period=2", "workers": 2, "out": tmp_path, "resume": True, **SIMULATED}
    gt.train(make_task(), steps=3, **options)
    resumed = gt.train(make_task(), steps=6, **options)
    assert resumed.resumed_from == 3
    torch.testing.assert_close(resumed.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


def test_cost_of_the_option_is_that_of_a_task_with_muon():
    options = {"cluster": "dgx-a100", "workers": 2, "batch": 8}
    (simulated,) = gt.predict(task=make_task(), strategies="muloco:period=2", simulate=True, **options)
    (adamw, muon) = gt.predict(task=make_task(), strategies="diloco:period=2,muloco:period=2", **options)
    (expected,) = gt.predict(task=muon_task(), strategies="diloco:period=2", **options)
    assert muon.step_time == pytest.approx(expected.step_time, rel=0.02)
    assert muon.step_time == pytest.approx(simulated.step_time, rel=0.02)
    assert muon.step_time > 1.2 * adamw.step_time


def test_rate_of_another_optimizer_is_not_taken_over_silently():
    strategy = gt.DiLoCo(inner_optimizer="muon")
    assert strategy.warnings_for_task(make_task(lambda model: torch.optim.SGD(model.parameters(), lr=0.5)))
    assert not strategy.warnings_for_task(make_task())


def test_option_is_refused_where_it_cannot_work():
    strategy = gt.DiLoCo(inner_optimizer="muon")
    one_group = make_task(lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, [float]))
    linear = gt.Task(
        model=lambda: nn.Linear(2, 2),
        train_data=TensorDataset(TOKENS),
        loss=loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
    )
    for task in (one_group, linear):
        with pytest.raises(StrategyError):
            strategy.check_task(task, 2)
    with pytest.raises(StrategyError):
        gt.Parallel(dp_shard=2, replicate=strategy)

    def main(ctx):
        model = CurveFitTask().build_model(0)
        with gt.attach(model, torch.optim.AdamW(model.parameters()), strategy=strategy, ctx=ctx):
            pass

    with pytest.raises(StrategyError, match="MuonWithAdamW"):
        SimulatedEngine().run(main, CLUSTER, workers=2)
