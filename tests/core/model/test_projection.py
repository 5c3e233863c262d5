"""Projections estimate the distance between two copies."""

import math

import pytest
import torch

from geartrain.core.model.projection import project


@pytest.mark.parametrize("size", [1, 7, 1021, 300_000])
def test_the_difference_of_projections_follows_the_distance(size):
    generator = torch.Generator().manual_seed(size)
    weights = torch.randn(size, generator=generator)
    last_element = torch.zeros(size)
    last_element[-1] = 1
    assert project([weights]).norm == pytest.approx(weights.double().norm().item(), rel=1e-4)
    for change in (torch.randn(size, generator=generator), torch.ones(size), last_element):
        estimate = math.dist(project([weights]).values, project([weights + change]).values) / 2
        assert 0.1 < estimate / change.norm() < 3


def test_memory_layout_and_autocast_do_not_matter():
    weights = torch.randn(40, 60)
    with torch.autocast("cpu"):
        transposed = project([weights.t().contiguous().t()])
    assert transposed == project([weights])
