"""Checks what the page "Out of memory" says about the techniques. test_examples.py runs its commands."""

import json
import runpy

import pytest
import torch
from torch import nn

import geartrain as gt
from tests.docs.pages import ROOT


def test_reversible_example_has_the_gradients_of_autograd():
    model = runpy.run_path(str(ROOT / "examples/memory_saving.py"))["ReversibleNetwork"]().double()
    first = second = inputs = torch.randn(3, 16, dtype=torch.float64)
    for block in model.blocks:
        first, second = second, first + block(second)
    expected = torch.autograd.grad(((first + second) / 2).square().sum(), list(model.parameters()))
    torch.testing.assert_close(torch.autograd.grad(model(inputs).square().sum(), list(model.parameters())), expected)


@pytest.mark.extended
def test_each_technique_needs_less_memory_than_the_one_before():
    options = ["ddp:", "zero1:", "zero2:", "zero3:", "zero3:activation_checkpoint=full,"]
    options.append(f"{options[-1]}cpu_offload=true,")
    setup = {"workload": "llama2-7b", "cluster": "dgx-a100", "workers": 8, "batch": 16}
    peaks = [gt.Run(**setup, strategy=f"{text}num_microbatches=2").predict().memory[0].total for text in options]
    assert peaks == sorted(set(peaks), reverse=True)


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [
        ("fsdp:cpu_offload=true", 1),
        ("fsdp:activation_checkpoint=full", 1),
        ("pipeline:schedule=gpipe,num_microbatches=1", 2),
    ],
)
def test_technique_that_keeps_the_order_of_sums_equals_a_plain_loop_bitwise(strategy, workers):
    samples = torch.linspace(-1, 1, 48).view(12, 4)
    task = gt.Task(
        model=lambda: nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(4))),
        train_data=list(samples),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
        shuffle=False,
    )
    result = gt.train(
        task, strategy=strategy, workers=workers, batch=4, steps=3, engine="simulated", cluster="ethernet-10g"
    )
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    for batch in samples.split(4):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(result.model.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize(
    "name",
    ["float16", "sm3", "quantized_activations", "offloaded_activations", "sparse", "reversible", "background_loading"],
)
def test_listed_task_learns(name, tmp_path):
    gt.train(f"{ROOT}/examples/memory_saving.py:{name}", steps=20, out=tmp_path)
    losses = list(json.loads(next(tmp_path.rglob("run.json")).read_text())["quality"]["losses"].values())
    assert sum(losses[-5:]) < sum(losses[:5])
