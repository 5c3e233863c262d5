"""Fragments that end within a tensor."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.strategies.local.slices import ParameterSlice, split_evenly
from tests.trainer.loops import run

ROWS = 6
STEPS = 7
LR = 0.25
TARGETS = torch.randn(STEPS, 2, ROWS, 2, generator=torch.Generator().manual_seed(0))


@given(st.lists(st.lists(st.integers(0, 12), max_size=3), min_size=1, max_size=5), st.integers(1, 8))
def test_every_weight_is_in_one_fragment(shapes, count):
    parameters = [nn.Parameter(torch.zeros(shape)) for shape in shapes]
    fragments = split_evenly(parameters, count)
    assert set(fragments) <= set(range(count))
    for parts in fragments.values():
        for part in parts:
            tensor = part.view if isinstance(part, ParameterSlice) else part
            tensor.detach().add_(1)
    assert all((parameter == 1).all() for parameter in parameters)


@pytest.mark.parametrize("shape", [(1000, 4), (1, 1000, 4)])
def test_fragments_are_equal_although_one_tensor_dominates(shape):
    parameters = [nn.Parameter(torch.zeros(each)) for each in [(40,), shape, (10, 4)]]
    fragments = gt.LocalSGD(fragments=4, split_tensors=True).create_fragments(parameters)
    assert [fragment.theta.flats[0].numel() for fragment in fragments.values()] == [1020] * 4


def plain_stream():
    """Return both workers' tables. After each step two rows are averaged, and the correction arrives a step later."""
    tables = torch.zeros(2, ROWS, 2)
    correction = torch.zeros_like(tables)
    for step, targets in enumerate(TARGETS, start=1):
        tables += correction - LR * (tables - targets)
        rows = slice(2 * (step % 3), 2 * (step % 3) + 2)
        correction.zero_()
        correction[:, rows] = tables[:, rows].mean(dim=0) - tables[:, rows]
    return tables


@pytest.mark.parametrize("replaces_data", [False, True])
def test_a_streamed_table_equals_a_plain_loop(replaces_data):
    def main(ctx):
        model = nn.Embedding.from_pretrained(torch.zeros(ROWS, 2), freeze=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR)
        with gt.attach(
            model, optimizer, strategy=gt.LocalSGD(period=3, fragments=3, split_tensors=True, delay=1), ctx=ctx
        ):
            for targets in TARGETS:
                optimizer.zero_grad()
                ((model(torch.arange(ROWS)) - targets[ctx.rank]).square().sum() / 2).backward()
                optimizer.step()
                if replaces_data:
                    model.weight.data = model.weight.data.clamp(-100, 100)
            own = model.weight.detach().clone()
        return own, model.weight.detach()

    expected = plain_stream()
    torch.testing.assert_close(run(main), [(table, expected.mean(dim=0)) for table in expected])


def test_splitting_needs_several_fragments():
    with pytest.raises(ConfigurationError, match="fragments"):
        gt.LocalSGD(split_tensors=True)
