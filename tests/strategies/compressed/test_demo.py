"""Tests of DeMo where its public code cannot serve as the reference; see `test_public_implementations.py`."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.comm.codecs.dct import DCTTopK
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.tasks.digits import Digits
from tests.conformance.tasks import CurveFitTask
from tests.strategies.round_timing import BATCH, cluster, round_time, workload

SHAPES = [(), (7,), (6, 10), (4, 3, 3, 3), (67, 2)]


@pytest.mark.parametrize(("k", "chunk_size"), [(2, 4), (1, 1), (3, 200)])
def test_what_is_sent_and_what_stays_add_up(k, chunk_size):
    generator = torch.Generator().manual_seed(0)
    tensors = [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES]
    rest = [tensor.clone() for tensor in tensors]
    codec = DCTTopK(SHAPES, k, chunk_size, torch.float64, torch.device("cpu"))
    totals = codec.new_totals()
    codec.add(totals, *codec.extract(rest))
    for tensor, kept, (dct, coefficients) in zip(tensors, rest, codec.mean_coefficients(totals), strict=True):
        torch.testing.assert_close(dct.invert(coefficients) + kept, tensor)
        assert coefficients.count_nonzero() == dct.num_chunks * min(k, dct.chunk_numel)


def test_without_compression_it_is_sign_descent_on_the_global_batch():
    """With groups, a schedule, a convolution, and unequal batches: 8 samples on 3 workers."""
    inputs = torch.randn(8, 2, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Conv1d(2, 3, 2), nn.Tanh(), nn.Linear(4, 1)).double(),
        train_data=TensorDataset(inputs),
        loss=lambda model, batch: (model(batch[0]) - 1).square().mean(),
        optimizer=lambda model: torch.optim.AdamW(
            [{"params": model[0].parameters(), "lr": 0.02, "weight_decay": 0.5}, {"params": model[2].parameters()}]
        ),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
    )
    model = task.build_model(0)
    for step in range(4):
        model.zero_grad()
        (model(inputs) - 1).square().mean().backward()
        for layer, base_lr, weight_decay in [(model[0], 0.02, 0.5), (model[2], 0.001, 0.01)]:
            lr = 2 * base_lr * 0.5**step
            for parameter in layer.parameters():
                parameter.data = (1 - lr * weight_decay) * parameter.data - lr * parameter.grad.sign()
    options = {"workers": 3, "batch": 8, "steps": 4, "engine": "simulated", "cluster": "ethernet-10g"}
    result = gt.train(task, strategy="demo:top_k=4096,lr_factor=2", **options)
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


def test_learning_rate_of_sgd_is_warned_about():
    assert gt.DeMo().warnings_for_task(Digits())
    assert not gt.DeMo(lr_factor=0.02).warnings_for_task(Digits())
    assert not gt.DeMo().warnings_for_task(CurveFitTask())


def test_cost_agrees_with_simulation():
    network = cluster(2)
    cost = CostModel.of(gt.DeMo()).step_cost(workload(8), Placement(network, 4), BATCH)
    assert cost.step_time == pytest.approx(round_time("demo", network, tensors=8), rel=0.01)
