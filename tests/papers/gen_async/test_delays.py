"""The delayed update of the experiment, against a plain loop that keeps a copy of the model for every step."""

import copy

import pytest
import torch
from torch import nn

from geartrain.papers.gen_async.delays import DelayedWorkers


@pytest.mark.parametrize("delays", [(0, 0), (0, 3, 1, 3)])
def test_each_step_averages_the_gradients_at_old_weights(delays):
    torch.manual_seed(0)
    reference = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))
    model = DelayedWorkers(copy.deepcopy(reference), delays)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    versions = []
    for step, inputs in enumerate(torch.randn(8, 8, 3)):
        optimizer.zero_grad()
        model.train()(inputs).square().mean().backward()
        optimizer.step()

        versions.append(copy.deepcopy(reference))
        for delay, share in zip(delays, inputs.chunk(len(delays)), strict=True):
            old = versions[max(0, step - delay)]
            gradients = torch.autograd.grad(old(share).square().mean(), list(old.parameters()))
            with torch.no_grad():
                for weight, gradient in zip(reference.parameters(), gradients, strict=True):
                    weight -= 0.2 * gradient / len(delays)

        torch.testing.assert_close(model.eval()(inputs), reference(inputs))
