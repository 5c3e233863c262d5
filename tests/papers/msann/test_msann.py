"""`msann` against dense prolongation matrices and a plain PyTorch multigrid loop."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.msann.multiresolution_weight import (
    MultiResolutionWeight,
    OrthonormalUpsampler,
)
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, plain_loop, run, train

SIGNALS = torch.randn(32, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def path_matrix(size):
    return torch.kron(torch.eye(size // 2), torch.ones(2, 1)).double() / 2**0.5


def dense_matrix(size, kind):
    return OrthonormalUpsampler(size, kind).upsample(torch.eye(-(-size // 2)).double(), 0)


def autoencoder_task(wrap=lambda layer: layer, **options):
    return gt.Task(
        model=lambda: nn.Sequential(wrap(nn.Linear(8, 4)), nn.Sigmoid(), nn.Linear(4, 8)).double(),
        train_data=list(SIGNALS),
        loss=lambda model, batch: F.mse_loss(model(batch), batch),
        optimizer=lambda model: torch.optim.RMSprop(model.parameters()),
        **options,
    )


@pytest.mark.parametrize("kind", ["path", "grid", "shuffled"])
def test_maps_are_orthonormal(kind):
    for size in (1, 2, 7, 9, 16, 32):
        matrix = dense_matrix(size, kind)
        identity = torch.eye(-(-size // 2)).double()
        torch.testing.assert_close(matrix.T @ matrix, identity)


def test_maps_equal_published_matrices():
    kronecker = torch.kron(path_matrix(6), path_matrix(6))
    is_odd = (torch.arange(36) % 2)[:, None]
    grid = 2**0.5 * torch.cat([kronecker * is_odd, kronecker * (1 - is_odd)], 1)
    torch.testing.assert_close(dense_matrix(36, "grid"), grid)
    torch.testing.assert_close(dense_matrix(8, "grid"), torch.eye(4).double().repeat(2, 1) / 2**0.5)
    torch.testing.assert_close(dense_matrix(8, "path"), path_matrix(8))


def test_depth_zero_equals_plain_rmsprop_bitwise():
    (result,) = train(SIMULATED, gt.MsANN(depth=0), autoencoder_task(), 1)
    assert all(map(torch.equal, result["weights"], plain_loop(autoencoder_task(), steps=4, batch=8)))


def test_training_equals_plain_multigrid_loop():
    """The reference restricts the gradient with dense matrices, and prolongs each level's own RMSprop update."""
    task = autoencoder_task(lr_scheduler=partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9))
    model = task.build_model(0)
    batches = task.batches(0, 1, 8, seed=3)
    mean_squares = {}
    levels = [2, 1, 0, 0, 1, 2, 2, 1, 1, 0, 0, 0, 1]
    for step, level in enumerate(levels):
        model.zero_grad()
        task.batch_loss(model, batches.take()).backward()
        for name, parameter in model.named_parameters():
            maps = [torch.eye(size >> level).double().repeat_interleave(2**level, 0) for size in parameter.shape]
            matrix = F.normalize(torch.kron(*maps) if len(maps) == 2 else maps[0], dim=0)
            gradient = matrix.T @ parameter.grad.flatten()
            mean_squares[name, level] = 0.99 * mean_squares.get((name, level), 0) + 0.01 * gradient**2
            update = 0.01 * 0.9**step * gradient / (mean_squares[name, level].sqrt() + 1e-8)
            parameter.data -= (matrix @ update).view_as(parameter)
    results = train(SIMULATED, gt.MsANN(depth=2, coarse_visits=1), task, 3, steps=len(levels))
    torch.testing.assert_close(results[2]["weights"], list(model.parameters()))


@pytest.mark.parametrize(("depth", "visits", "smoothing"), [(3, 3, 1), (2, 1, 4), (2, 0, 2)])
def test_steps_per_level_follow_formula(depth, visits, smoothing):
    strategy = gt.MsANN(depth=depth, coarse_visits=visits, smoothing_steps=smoothing)
    counts = Counter(strategy.resolution_level_at_step(depth + 1 + step) for step in range(strategy.steps_per_period))
    expected = [visits**level * smoothing * (2 + visits) for level in range(depth)] + [2 * smoothing * visits**depth]
    assert [counts[level] for level in range(depth + 1)] == expected


def test_step_sends_only_gradients_of_its_level():
    record = run(SIMULATED, StepRunner(gt.MsANN(depth=2), autoencoder_task(), 3, 8), 2)
    sent = [op.nbytes for op in record.logs[0].ops]
    assert sent == [8 * (64 / 4**level + 12 / 2**level) for level in (2, 1, 0)]


def test_parametrized_model_is_rejected():
    with pytest.raises(StrategyError, match="parametrization"):
        gt.MsANN().check_task(autoencoder_task(wrap=nn.utils.parametrizations.weight_norm), 2)


def test_random_coarse_levels_have_glorot_variance_and_biases_stay_zero():
    weight = MultiResolutionWeight(torch.zeros(128, 256), 2, "path")
    bias = MultiResolutionWeight(torch.zeros(128), 2, "path")
    for parametrization in (weight, bias):
        parametrization.randomize_corrections(torch.Generator().manual_seed(0))
    assert [level.var().item() for level in weight.corrections] == pytest.approx([2 / 192, 2 / 96], rel=0.1)
    assert not bias(torch.zeros(128)).any()
