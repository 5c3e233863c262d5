"""Tests of offloading: its results against plain PyTorch loops, and its times against closed forms."""

import copy
from pathlib import Path

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.spec import Host
from geartrain.strategies import parse

LAYERS, WIDTH, BATCH, INFINITE = 6, 128, 8, 1e15
LAYER_BYTES = 4 * WIDTH * (WIDTH + 1)
SAMPLES = torch.randn(4 * BATCH, WIDTH, generator=torch.Generator().manual_seed(0))
OFFLOAD = "parallel:dp_shard=0,cpu_offload=true"
ACTIVATIONS = "activation_checkpoint=full,activation_offload=true"


class TanhLayer(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs).tanh()


def make_task(optimizer=lambda model: torch.optim.AdamW(model.parameters(), eps=1e-3)):
    return gt.Task(
        model=lambda: nn.Sequential(*(TanhLayer(WIDTH, WIDTH) for _ in range(LAYERS))),
        train_data=list(SAMPLES),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=optimizer,
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
        shuffle=False,
    )


TASK = make_task()


def make_cluster(link=INFINITE, cpu=INFINITE, disk=INFINITE):
    cluster = load_cluster("dgx-a100")
    host = Host(link_bandwidth=link, optimizer_bandwidth=cpu, storage_bandwidth=disk, source="test")
    return cluster.model_copy(update={"nodes": (cluster.nodes[0].model_copy(update={"host": host}),)})


def predict_step(strategy, batch=2**20, **rates):
    cluster = make_cluster(**rates)
    return gt.Run(task=TASK, strategy=strategy, cluster=cluster, workers=1, batch=batch, compute="roofline").predict()


def plain_loop_weights(delayed):
    model = TASK.build_model(0)
    optimizer, stale = TASK.build_optimizer(model), copy.deepcopy(model)
    scheduler = TASK.build_scheduler(optimizer)
    for batch in SAMPLES.split(BATCH):
        source = stale if delayed else model
        gradients = torch.autograd.grad(source(batch).square().mean(), list(source.parameters()))
        stale.load_state_dict(model.state_dict())
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
        scheduler.step()
    return model.state_dict()


def test_infinitely_fast_host_causes_no_slowdown():
    assert predict_step(OFFLOAD).step_time == pytest.approx(predict_step("single").step_time, rel=0.01)


def test_prefetch_hides_all_copies_but_the_first_and_last():
    exposed = predict_step(OFFLOAD, link=1e9).step_time - predict_step(OFFLOAD).step_time
    assert exposed == pytest.approx(2 * LAYER_BYTES / 1e9, rel=1e-3)


def test_copies_without_overlap_add_up():
    stock_fsdp = f"{OFFLOAD},framework=torchtitan"
    exposed = predict_step(stock_fsdp, link=1e9).step_time - predict_step(stock_fsdp).step_time
    assert exposed == pytest.approx(2 * LAYERS * LAYER_BYTES / 1e9, rel=0.01)
    kept, moved = (predict_step(f"parallel:{text}", link=1e9) for text in ("activation_checkpoint=full", ACTIVATIONS))
    inputs = LAYERS * 2**20 * WIDTH * 4
    assert moved.step_time - kept.step_time == pytest.approx(2 * inputs / 1e9)
    assert moved.memory[0].host == {"activations": inputs} and moved.memory[0].total < kept.memory[0].total - inputs / 2


@pytest.mark.extended
@pytest.mark.parametrize("delayed", [False, True])
def test_offloaded_training_equals_a_plain_loop_and_takes_the_predicted_time(delayed, tmp_path):
    optimizers, rates = [], {"link": 1e6, "cpu": 1e7, "disk": 2e6}

    def build_optimizer(model):
        optimizers.append(TASK.build_optimizer(model))
        return optimizers[-1]

    strategy = f"{OFFLOAD},{ACTIVATIONS},nvme_path={tmp_path},delayed_update={str(delayed).lower()}"
    setup = {"strategy": strategy, "batch": BATCH, "engine": "simulated", "cluster": make_cluster(**rates)}
    result = gt.train(make_task(build_optimizer), steps=4, **setup)
    torch.testing.assert_close(result.model.state_dict(), plain_loop_weights(delayed), rtol=0, atol=0)
    files = [state["exp_avg"].untyped_storage().filename for state in optimizers[-1].state.values()]
    assert {Path(file).parent for file in files} == {tmp_path} and not any(tmp_path.iterdir())
    prediction = predict_step(strategy, BATCH, **rates)
    assert result.timing.step_time == pytest.approx(prediction.step_time, rel=0.03)
    assert prediction.memory[0].host["optimizer"] < 2 * LAYER_BYTES
    assert parse(strategy).effect == ("late" if delayed else "exact")


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["simulated", pytest.param("real", marks=[pytest.mark.multi, pytest.mark.slow])])
def test_sharded_delayed_update_survives_a_resume(engine, tmp_path):
    options = {"strategy": f"{OFFLOAD},delayed_update=true,nvme_path={tmp_path}", "workers": 2, "batch": BATCH}
    options |= {"engine": engine, "cluster": "local" if engine == "real" else "dgx-a100", "out": tmp_path / "run"}
    gt.train(TASK, steps=2, **options)
    resumed = gt.train(TASK, steps=4, resume=True, **options)
    torch.testing.assert_close(resumed.model.state_dict(), plain_loop_weights(delayed=True), rtol=0, atol=1e-7)


@pytest.mark.parametrize("option", ["delayed_update=true", "nvme_path=state", "activation_offload=true"])
def test_option_that_would_have_no_effect_is_rejected(option):
    with pytest.raises(StrategyError, match=option.partition("=")[0]):
        parse(f"parallel:{option}").roles(1)


@pytest.mark.parametrize("preset", ["fsdp", "hsdp", "zero1", "zero2", "zero3"])
def test_presets_pass_on_the_offloading_options(preset):
    strategy = parse(f"{preset}:cpu_offload=true,{ACTIVATIONS},nvme_path=state,delayed_update=true")
    for layout in (strategy.parallel(workers).layout(workers) for workers in (1, 2)):
        assert layout.default.activation_offload and layout.delayed_update and layout.nvme_path == "state"
    assert (strategy.effect, parse(preset).effect) == ("late", "exact")


def test_unusable_disk_folder_is_reported():
    with pytest.raises(StrategyError, match="nvme_path=/dev/null"):
        gt.train(TASK, strategy=f"{OFFLOAD},nvme_path=/dev/null", steps=1, batch=1, engine="simulated")
