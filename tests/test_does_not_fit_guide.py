"""Runs every command of the guide "My model does not fit", and checks what the guide says about the techniques."""

import json
import runpy
import shlex
import subprocess
import sys

import pytest
import torch
from torch import nn

import geartrain as gt
from tests.test_docs import BLOCK, PAGES, ROOT, run_and_capture

BLOCKS = BLOCK.findall(PAGES["how-to/does-not-fit.md"])
SCRIPTS = [body.replace("\\\n", " ").splitlines() for language, _, body in BLOCKS if language == "bash"]
INSTALL = "pip install bitsandbytes"  # tests/test_memory_saving_examples.py trains the task that needs it
SIMULATED = "--engine simulated --cluster ethernet-10g"


def run_command(line, capsys, *flags):
    command = " ".join([shlex.join(shlex.split(line, comments=True)[1:]), "--json", *flags])
    output = run_and_capture(command, capsys)
    assert output.startswith(("{", "[")), output
    return json.JSONDecoder().raw_decode(output)[0]


@pytest.mark.matrix
@pytest.mark.parametrize("line", [line for script in SCRIPTS for line in script if " predict " in line])
def test_predicted_run_fits_as_the_comment_says(line, capsys):
    expected = {"fits": True, "does not fit": False}[line.partition("# ")[2]]
    assert {prediction["fits"] for prediction in run_command(line, capsys)["predictions"]} == {expected}


@pytest.mark.slow
def test_plan_schedules_several_trials(capsys):
    line, replan = (line for script in SCRIPTS for line in script if line.count("--workload") > 1)
    assert [trial["completed_steps"] for trial in run_command(replan, capsys)["trials"]] == [25000, 0]
    schedule = run_command(line, capsys)
    assert len(schedule["trials"]) == 4 and schedule["total_time"] < schedule["job_queue_time"]


@pytest.mark.extended
def test_plan_finds_a_run(capsys):
    (line,) = SCRIPTS[0]
    assert "fits" in run_and_capture(line.removeprefix("geartrain "), capsys)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "engine",
    [pytest.param(SIMULATED, id="simulated"), pytest.param("", marks=[pytest.mark.slow, pytest.mark.multi], id="real")],
)
@pytest.mark.parametrize("script", [script for script in SCRIPTS if " train " in script[-1] and INSTALL not in script])
def test_training_command_lowers_the_loss(script, engine, workdir, capsys):
    (workdir / "examples").symlink_to(ROOT / "examples")
    for line in (line for line in script if " train " in line):
        output = run_command(line, capsys, engine)
        for result in output["results"].values() if "results" in output else [output]:
            losses = list(result["losses"].values())
            assert sum(losses[-5:]) < sum(losses[:5]), line


@pytest.mark.slow
@pytest.mark.multi
def test_hyperparameter_search_saves_a_model(workdir):
    (source,) = (body for language, _, body in BLOCKS if language == "python")
    exec(source, {})
    assert (workdir / "best" / "model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize(
    "line", [line for script in SCRIPTS for line in script if line.startswith(("python", "torchrun"))]
)
def test_plain_pytorch_script_runs(line, tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    program, *arguments = line.split()
    launcher = (
        ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"] if program == "torchrun" else []
    )
    subprocess.run([sys.executable, *launcher, *arguments], cwd=tmp_path, check=True, timeout=300)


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


@pytest.mark.matrix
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
