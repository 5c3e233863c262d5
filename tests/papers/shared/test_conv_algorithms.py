"""Tests for the FLOPs, workspaces and selection of convolution algorithms."""

import dataclasses
import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.papers.shared.conv_algorithms import (
    ConvAlgorithm,
    ConvShape,
    applicable_algorithms,
    iter_convolutions,
    select_algorithms,
)
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.workload.spec import Kernel, Layer, Workload

DEVICE = Device(name="made up", memory=2**34, memory_bandwidth=1e30, flops={"fp32": 1e12}, source="made for tests")
MIDDLE = ConvShape(16, 64, 56, 56, 64, 3, 3, 56, 56)

# Channels in, filters, side of VGG-16's convolutions, all 3 x 3 with padding.
VGG16 = [
    *((3, 64, 224), (64, 64, 224), (64, 128, 112), (128, 128, 112), (128, 256, 56), (256, 256, 56), (256, 256, 56)),
    *((256, 512, 28), (512, 512, 28), (512, 512, 28), (512, 512, 14), (512, 512, 14), (512, 512, 14)),
]


def choices(one):
    return {choice.name: choice for choice in applicable_algorithms(one, DEVICE, DEFAULT_COMPUTE)}


def vgg16(samples):
    return [ConvShape(samples, c, side, side, k, 3, 3, side, side) for c, k, side in VGG16]


def test_flops_and_workspaces_match_hand_calculation():
    found = choices(MIDDLE)
    outputs = 16 * 64 * 56 * 56
    assert found["gemm"].seconds == pytest.approx(2 * outputs * 64 * 9 / 1e12)
    assert found["gemm"].memory == 0
    # 14 x 14 tiles of 4 x 4 per image need a quarter of the multiplications.
    assert found["winograd"].seconds == pytest.approx(found["gemm"].seconds / 4)
    assert found["winograd"].memory == 36 * (3136 * (64 + 64) + 64 * 64) * 4
    spectra = 16 * 64 + 16 * 64 + 64 * 64
    assert found["fft"].memory == 8 * spectra * 58 * 30
    assert found["fft"].seconds == pytest.approx(
        (8 * 58 * 30 * 16 * 64 * 64 + spectra * 2.5 * 58 * 58 * 11.7159) / 1e12, rel=1e-4
    )


def test_inapplicable_algorithms_are_omitted():
    assert set(choices(dataclasses.replace(MIDDLE, filter_height=1, filter_width=1))) == {"gemm"}
    assert set(choices(dataclasses.replace(MIDDLE, out_height=28, out_width=28))) == {"gemm"}
    assert set(choices(dataclasses.replace(MIDDLE, filter_height=5, filter_width=5))) == {"gemm", "fft"}


def test_workspaces_of_early_layers_exceed_their_feature_maps():
    early = vgg16(16)[1]
    feature_maps = 2 * 16 * 64 * 224 * 224 * 4
    assert choices(early)["fft"].memory > feature_maps


def test_larger_batches_use_fewer_workspaces():
    """On an 8 GiB device, the workspaces that fit with 1 sample do not fit with 256."""
    names = []
    for samples in (1, 16, 64, 256):
        layers = [applicable_algorithms(one, DEVICE, DEFAULT_COMPUTE) for one in vgg16(samples)]
        held = 4 * sum(samples * c * side * side for c, _, side in VGG16)
        chosen = select_algorithms(layers, max(0, 2**33 - held))
        names.append([choice.name for choice in chosen.choices])
    workspaces = [sum(name != "gemm" for name in layer) for layer in names]
    assert workspaces == sorted(workspaces, reverse=True)
    assert workspaces[0] == 13 and workspaces[-1] < 7


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.lists(st.tuples(st.integers(1, 20), st.integers(1, 10**9)), max_size=2), min_size=1, max_size=5),
    st.integers(0, 3 * 10**9),
)
def test_selection_fits_and_is_optimal_up_to_rounding(faster_algorithms, budget):
    layers = []
    for options in faster_algorithms:
        layers.append([ConvAlgorithm("gemm", 20, 0), *(ConvAlgorithm("fft", *option) for option in options)])
    selection = select_algorithms(layers, budget)
    assert selection.memory <= budget
    for choices in itertools.product(*layers):
        if sum(choice.memory for choice in choices) <= 0.999 * budget:
            assert selection.seconds <= sum(choice.seconds for choice in choices)


def test_workspace_that_fits_only_after_rounding_is_not_selected():
    layers = [[ConvAlgorithm("gemm", 2.0, 0), ConvAlgorithm("fft", 1.0, 2**30 + 1)]]
    assert select_algorithms(layers, 2**30).memory == 0
    assert select_algorithms(layers, 2**30 + 1).seconds == 1.0


def test_convolutions_are_extracted_from_workload_kernels():
    kernel = Kernel(
        op="aten.convolution.default",
        shapes=(
            ((0, 1), (64, 0), (56, 0), (56, 0)),
            ((64, 0), (64, 0), (3, 0), (3, 0)),
            ((0, 1), (64, 0), (56, 0), (56, 0)),
        ),
        dtypes=("float32",) * 3,
        flop=(0.0, 1.0),
        nbytes=(0.0, 1.0),
        count=2,
    )
    grouped = dataclasses.replace(
        kernel, shapes=(kernel.shapes[0], ((64, 0), (1, 0), (3, 0), (3, 0)), kernel.shapes[2])
    )
    other = dataclasses.replace(kernel, op="aten.relu.default")
    workload = Workload(name="w", source="", layers=(Layer(name="a", forward_kernels=(kernel, grouped, other)),))
    assert list(iter_convolutions(workload, 16)) == [MIDDLE, MIDDLE]
