"""Codecs for the gradients that are pushed to parameter servers."""

import pytest
import torch

import geartrain as gt
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import StepRunner, run
from tests.conformance.tasks import CurveFitTask


def test_rounded_pushes_with_error_feedback_equal_a_plain_loop():
    task = CurveFitTask()
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    loaders = [task.batches(rank, 2, 8, seed=3) for rank in range(2)]
    residuals = [[torch.zeros_like(parameter) for parameter in model.parameters()] for _ in loaders]
    for _ in range(5):
        optimizer.zero_grad()
        for loader, own in zip(loaders, residuals, strict=True):
            gradients = torch.autograd.grad(task.batch_loss(model, loader.take()) / 2, list(model.parameters()))
            for parameter, residual, gradient in zip(model.parameters(), own, gradients, strict=True):
                sent = residual.add_(gradient).bfloat16().float()
                residual.sub_(sent)
                parameter.grad = sent if parameter.grad is None else parameter.grad + sent
        optimizer.step()

    strategy = parse("parameter_server:servers=2,overlap=true,codec=bf16,error_feedback=true")
    for result in run(SimulatedEngine(), StepRunner(strategy, task, 5, 8), 2).results[:2]:
        torch.testing.assert_close(result["weights"], [p.detach() for p in model.parameters()], rtol=0, atol=1e-6)


def test_a_codec_that_needs_a_sum_over_the_workers_is_refused():
    with pytest.raises(gt.GeartrainError, match="exchange=server"):
        parse("parameter_server:codec=low_rank")
