"""Tests that traced kernels sum to their layers and predict the operators at other batch sizes."""

from collections import Counter

import pytest
import torch
from torch import Tensor, nn

from geartrain.common.op_cost import EmbeddingLookup
from geartrain.common.torch_compat import DispatchMode
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost, optimizer_step_op_cost
from tests.tracing import trace_workload


class Small(nn.Module):
    """A model with an embedding, repeated residual blocks, a convolution and a norm."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(11, 6)
        self.blocks = nn.ModuleList(nn.Linear(6, 6) for _ in range(3))
        self.wide = nn.Conv1d(5, 4, 3, padding=1)
        self.norm = nn.LayerNorm(6)

    def forward(self, places: Tensor) -> Tensor:
        x = self.words(places)
        for block in self.blocks:
            x = x + torch.relu(block(x))
        return self.norm(self.wide(x))


class _OpKeyRecorder(DispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.keys: list[object] = []
        self._costs = OpCostCache()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        work = self._costs(func, args, kwargs, out)
        if work is not ZERO_COST:
            self.keys.append(work.key)
        return out


@pytest.fixture(scope="module")
def workload():
    example = torch.empty(1, 5, dtype=torch.long)
    return trace_workload(Small(), [example], lambda out: out.square().sum(), name="small", source="chosen")


def test_kernels_match_operators_at_untraced_batch_size(workload):
    model, places = Small(), torch.zeros(7, 5, dtype=torch.long)
    with _OpKeyRecorder() as seen:
        model(places).square().sum().backward()
    foretold = Counter(
        part.key
        for layer in workload.layers
        for work in (forward_op_cost(workload, layer, 7), backward_op_cost(workload, layer, 7))
        for part in work.kernels
    )
    assert foretold == Counter(seen.keys)


@pytest.mark.parametrize("samples", [1, 4, 9])
def test_kernel_costs_sum_to_layer_cost(workload, samples):
    for layer in workload.layers:
        for work in (forward_op_cost(workload, layer, samples), backward_op_cost(workload, layer, samples)):
            assert len(work.kernels) == work.num_kernels
            assert sum(part.flop for part in work.kernels) == pytest.approx(work.flop)
            assert sum(part.nbytes for part in work.kernels) == pytest.approx(work.nbytes)


def test_equal_blocks_share_their_kernels(workload):
    blocks = [layer for layer in workload.layers if layer.name.startswith("blocks.")]
    assert len(blocks) == 3
    assert all(block.forward_kernels is blocks[0].forward_kernels for block in blocks)


def test_embedding_kernel_records_table_shape(workload):
    (layer,) = (layer for layer in workload.layers if layer.name == "words")
    assert layer.forward_kernels[0].lookup == EmbeddingLookup(rows=11, width=6, per_sample=5.0)


def test_update_kernels_match_optimizer_operators(workload):
    model = Small()
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    update = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, foreach=False)
    update.step()
    with _OpKeyRecorder() as seen:
        update.step()
    example = torch.empty(1, 5, dtype=torch.long)
    found = trace_workload(
        Small(),
        [example],
        lambda out: out.square().sum(),
        name="small",
        source="chosen",
        optimizer=lambda params: torch.optim.SGD(params, lr=0.1, momentum=0.9, foreach=False),
    )
    whole = optimizer_step_op_cost(found)
    assert Counter(part.key for part in whole.kernels) == Counter(seen.keys)
    assert sum(part.nbytes for part in whole.kernels) == pytest.approx(whole.nbytes)
    assert optimizer_step_op_cost(found, 5).kernels == ()
    assert optimizer_step_op_cost(workload).kernels == ()


def test_layer_with_batch_dependent_operators_has_no_kernel_list():
    class Odd(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.ones(3))

        def forward(self, x: Tensor) -> Tensor:
            return (x * self.weight if len(x) == 2 else x + self.weight).sum()

    found = trace_workload(Odd(), [torch.empty(1, 3)], lambda out: out, name="odd", source="chosen")
    assert found.layers[0].forward_kernels == ()
    assert found.layers[0].num_kernels == 2
