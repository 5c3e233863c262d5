"""Tests of the workspace budget and of how batch size affects convolution algorithms."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.models.workloads import get_workload
from geartrain.papers.studies.convolution_choice import (
    K80_DEVICE,
    best_algorithms,
    fft_workspace_ratio,
    num_convs_using_workspace,
    workspace_budget,
)


def test_the_budget_falls_linearly():
    shape = get_workload("alexnet")
    kept = sum(layer.activation for layer in shape.layers)
    budgets = [workspace_budget(workload="alexnet", samples=n) for n in (0, 10, 20)]
    assert budgets[0] == K80_DEVICE.memory - 3 * 4 * 61_100_840
    assert budgets[0] - budgets[1] == pytest.approx(10 * kept, abs=1) == budgets[1] - budgets[2]


def test_choices_fit_budget_and_full_memory_excludes_fast_algorithms():
    for samples in (8, 64):
        assert best_algorithms("alexnet", samples).memory <= workspace_budget(workload="alexnet", samples=samples)
    # The largest batch leaves less than any fast algorithm needs.
    per_sample = workspace_budget(workload="alexnet", samples=0) - workspace_budget(workload="alexnet", samples=1)
    most = workspace_budget(workload="alexnet", samples=0) // per_sample
    assert (
        num_convs_using_workspace(workload="alexnet", samples=64)
        > num_convs_using_workspace(workload="alexnet", samples=most)
        == 0
    )
    with pytest.raises(ConfigurationError, match="bytes more"):
        best_algorithms("alexnet", most + 2)


def test_fft_workspace_matches_hand_calculation():
    # AlexNet's second: 64 channels of 27 x 27, 192 filters of 5 x 5; spectra of 31 x 16 complex numbers.
    pairs = 2 * 64 + 2 * 192 + 64 * 192
    expected = 8 * pairs * 31 * 16 / (4 * 2 * 192 * 27 * 27)
    assert fft_workspace_ratio(workload="alexnet", samples=2, layer=1) == pytest.approx(expected, rel=1e-12)
    with pytest.raises(ConfigurationError, match="stride"):
        fft_workspace_ratio(workload="alexnet", samples=2, layer=0)
