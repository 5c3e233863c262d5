"""Tests for the default compute model. Measured kernel rates are from ai-dynamo/aiconfigurator; see NOTICE."""

from dataclasses import replace
from typing import get_args

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster import list_devices, load_device
from geartrain.simulator.cluster.fields import MeasuredGpu
from geartrain.simulator.compute.kernel_efficiency import load_kernel_efficiencies
from geartrain.simulator.compute.matmul_dims import MatmulDims, matmul_dims
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, Roofline


def matmul(m, n, k, dtype="bf16"):
    key = ("aten.mm.default", ((m, k), (k, n), (m, n)), ())
    return OpCost(key[0], 2.0 * m * n * k, 2.0 * (m * k + k * n + m * n), dtype, key=key)


def causal_attention(seq_len, heads, head_dim=128):
    key = ("aten._scaled_dot_product_flash_attention.default", ((1, heads, seq_len, head_dim),) * 4, ())
    numel = heads * seq_len * head_dim
    return OpCost(key[0], 4.0 * seq_len * numel, 8.0 * numel, "bf16", key=key, causal=True)


def seconds(op_cost, gpu):
    return DEFAULT_COMPUTE.seconds(op_cost, load_device(gpu))


@pytest.mark.parametrize(
    ("gpu", "op_cost", "teraflops"),
    [
        ("a100", matmul(8192, 8192, 8192), 257),
        ("h100", matmul(1024, 1024, 1024), 350),
        ("h100", matmul(8192, 8192, 128), 289),
        ("h100", matmul(8192, 8192, 8192), 690),
        ("h20", matmul(1024, 1024, 1024), 95),
        ("h20", matmul(4096, 4096, 4096), 133),
        ("gb300", matmul(4096, 4096, 4096), 1815),
        ("a100", causal_attention(8192, 32), 2 * 189),
        ("h100", causal_attention(8192, 32), 2 * 567),
        ("gb200", causal_attention(4096, 32), 2 * 947),
    ],
)
def test_kernels_match_measurements(gpu, op_cost, teraflops):
    assert op_cost.flop / seconds(op_cost, gpu) == pytest.approx(teraflops * 1e12, rel=0.15)


@pytest.mark.parametrize("gpu", [device.name for device in list_devices()])
def test_no_gpu_beats_its_data_sheet_and_unmeasured_ones_say_so(gpu):
    device = load_device(gpu)
    for dtype in device.flops:
        for op_cost in (matmul(8192, 8192, 8192, dtype), matmul(0, 8, 8, dtype), OpCost("copy", 0.0, 1e9, dtype)):
            assert DEFAULT_COMPUTE.seconds(op_cost, device) > Roofline().seconds(op_cost, device)
    assert set(load_kernel_efficiencies()) == set(get_args(MeasuredGpu))
    assert bool(DEFAULT_COMPUTE.device_notes(device)) == (gpu not in get_args(MeasuredGpu))


def test_device_without_profile_gets_the_roofline_and_a_note():
    device = load_device("h100").model_copy(update={"efficiency_profile": None})
    assert DEFAULT_COMPUTE.seconds(matmul(64, 64, 64), device) == Roofline().seconds(matmul(64, 64, 64), device)
    assert "peak rates" in DEFAULT_COMPUTE.device_notes(device)[0]


def test_narrower_dtypes_are_faster_and_extrapolation_is_noted():
    bf16, mxfp8, nvfp4 = (seconds(matmul(8192, 8192, 8192, dtype), "gb200") for dtype in ("bf16", "mxfp8", "nvfp4"))
    assert bf16 > 1.4 * mxfp8 > 2 * nvfp4
    assert "extrapolated" in DEFAULT_COMPUTE.device_notes(load_device("gb200"), {"nvfp4"})[0]


def test_small_heads_are_less_efficient():
    assert seconds(causal_attention(8192, 64, 64), "h100") > 1.1 * seconds(causal_attention(8192, 32), "h100")


def test_each_small_kernel_pays_a_launch_latency():
    tiny = OpCost("aten.relu.default", 1.0, 8.0)
    layer = replace(tiny, num_kernels=100, kernels=(tiny,) * 100)
    launches = DEFAULT_COMPUTE.launches(layer, load_device("a100"))
    assert len(launches) == 100
    assert sum(launch.device for launch in launches) == pytest.approx(seconds(layer, "a100"))
    assert 200e-6 < seconds(layer, "a100") < 400e-6


def test_grouped_matmul_is_split_evenly_over_the_experts():
    op = "aten._grouped_mm.default"
    assert matmul_dims((op, ((64, 16), (4, 16, 32), (4,), (64, 32)), ())) == MatmulDims(16, 32, 16, 4)
    assert matmul_dims((op, ((8, 64), (64, 32), (4,), (4, 8, 32)), ())) == MatmulDims(8, 32, 16, 4)


class SelfAttention(nn.Module):
    def __init__(self, causal):
        super().__init__()
        self.causal = causal
        self.projection = nn.Linear(128, 128, dtype=torch.bfloat16)

    def forward(self, x):
        x = self.projection(x)
        return nn.functional.scaled_dot_product_attention(x, x, x, is_causal=self.causal)


def predict_attention(causal, **options):
    inputs = [torch.empty(1, 1, 65536, 128, dtype=torch.bfloat16)]
    model = gt.Model(module=SelfAttention(causal), inputs=inputs, loss=lambda out: out.mean())
    return gt.Run(workload=model, cluster="dgx-h100", workers=1, batch=1, **options).predict()


def test_causal_attention_skips_half_of_the_scores():
    assert 0.5 < predict_attention(True).step_time / predict_attention(False).step_time < 0.6


@pytest.mark.extended
def test_small_microbatches_are_bound_by_kernel_launches():
    """vTrain measured 991 ms and 121 ms for a deeper model with these layouts."""
    workload = "gpt2:num_layers=2,hidden_size=1024,num_heads=16,vocab_size=1024,seq_len=1024"
    run = gt.Run(workload=workload, cluster="dgx-a100", workers=8, batch=16)
    small, large = (replace(run, strategy=f"parallel:tp=8,num_microbatches={n}").predict().step_time for n in (16, 2))
    assert small > 3 * large


def test_prediction_notes_a_profile_of_another_device():
    notes = predict_attention(True, compute="profile:a100").notes
    assert any("measured on A100-SXM4-40GB" in note and "H100-SXM5" in note for note in notes)
