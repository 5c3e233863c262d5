"""Small sparse linear and spiking tasks."""

import numpy as np
import torch
from scipy import sparse
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import StepRunner, run


def random_sparse_data(samples=100, features=30, classes=2):
    """Return a CSR matrix, and labels that depend linearly on it. `classes=0` gives regression targets."""
    rng = np.random.default_rng(0)
    matrix = sparse.csr_matrix(rng.normal(size=(samples, features)) * (rng.random((samples, features)) < 0.2))
    scores = matrix @ rng.normal(size=(features, max(classes, 1)))
    return matrix, scores.argmax(1) if classes else scores[:, 0]


def tiny_linear_task():
    data = random_sparse_data(classes=3)
    return gt.SparseLinearTask(
        data, eval_data=data, l2=0.01, lr_scheduler=lambda sgd: torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9)
    )


def tiny_spiking_task(hidden_sizes=(13, 10), **options):
    spikes = torch.rand(128, 5, 12, generator=torch.Generator().manual_seed(0)) < 0.3
    data = TensorDataset(spikes.double(), spikes.sum(1)[:, :3].argmax(1))
    return gt.SpikingTask(data, eval_data=data, num_classes=3, hidden_sizes=hidden_sizes, **options)


def simulate_steps(task, strategy, workers, batch=48, steps=2):
    """Return the record of a simulated run, with each rank's weights."""
    return run(SimulatedEngine(), StepRunner(parse(strategy), task, steps, batch), workers)


def trained_weight(task, strategy, workers, **options):
    """Return the model's first parameter after training, and check that all ranks agree on it."""
    first, *others = (result["weights"][0] for result in simulate_steps(task, strategy, workers, **options).results)
    assert all(torch.equal(first, other) for other in others)
    return first.numpy()
