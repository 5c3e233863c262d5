"""The dense spiking network against snnTorch, and the inputs of spiking tasks."""

import math

import numpy as np
import pytest
import torch

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.tasks.registry import get_task
from tests.sparse_tasks import tiny_spiking_task


def test_dense_network_equals_snntorch():
    snntorch = pytest.importorskip("snntorch")
    surrogate = pytest.importorskip("snntorch.surrogate")
    task = tiny_spiking_task(neuron=gt.LIFNeuron(grad_threshold=-math.inf))
    model = task.build_model(0).float()
    inputs = task.example_batch(32).inputs.float()
    spikes = inputs
    for layer in model.layers:
        leaky = snntorch.Leaky(beta=0.95, reset_mechanism="zero", spike_grad=surrogate.fast_sigmoid(slope=10))
        currents = layer(spikes)
        spikes, potentials = (torch.stack(part, 1) for part in zip(*map(leaky, currents.unbind(1)), strict=True))
        assert spikes[:, :-1].any()
        torch.testing.assert_close(model.neuron.integrate(currents), potentials)
    ours, theirs = (
        (logits, torch.autograd.grad(logits.exp().mean(), list(model.parameters())))
        for logits in (model(inputs), model.readout(spikes.sum(1)))
    )
    torch.testing.assert_close(ours, theirs)


def test_gradients_match_finite_differences_of_the_smooth_neuron():
    neuron = gt.LIFNeuron(grad_threshold=0.5)
    currents, direction = torch.rand(2, 3, 8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def smooth_spikes(shift):
        excess = neuron.integrate(currents + shift * direction).clamp(min=0.5) - 1
        return (excess / (1 + 10 * excess.abs())).sum().item()

    neuron.fire(neuron.integrate(currents.requires_grad_())).sum().backward()
    assert (currents.grad * direction).sum().item() == pytest.approx(
        (smooth_spikes(1e-7) - smooth_spikes(-1e-7)) / 2e-7
    )


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"labels": [0, 1]}, "cannot read spikes"),
        ({"spikes": np.ones((3, 4, 5)), "labels": [0, 1]}, "3 spike trains and 2 labels"),
        ({"spikes": np.ones((2, 4)), "labels": [0, 1]}, "batch, time, channels"),
        ({"spikes": np.ones((2, 4, 5)), "labels": [-1, 1]}, "labels from 0"),
        ({"spikes": np.zeros((2, 4, 5)), "labels": [0, 1]}, "no spikes"),
    ],
)
def test_malformed_files_are_rejected(arrays, message, workdir):
    np.savez("data.npz", **arrays)
    with pytest.raises(TaskError, match=message):
        get_task("spiking:train=data.npz")


def test_eval_data_is_optional():
    data = [(torch.ones(4, 3), label) for label in (0, 1)]
    task = gt.SpikingTask(data, num_classes=2, hidden_sizes=[4])
    assert not gt.train(task, steps=1, batch=2, engine="simulated", cluster="ethernet-10g").quality.metrics


def test_narrow_layers_spike_from_the_start():
    inputs = torch.ones(4, 3)
    task = gt.SpikingTask([(inputs, 0), (inputs, 1)], num_classes=2, hidden_sizes=[2, 2])
    assert all(task.build_model(seed)(inputs[None]).any() for seed in range(8))
