"""Tests for importing profiles from a handwritten GPU trace and a real CPU trace."""

import gzip
import json

import pytest
import torch
from torch.profiler import ProfilerActivity, profile

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.calibration.trace_import import mean_without_outliers, profile_from_trace
from geartrain.simulator.cluster import load_device, local_cluster

DEVICE = local_cluster().nodes[0].device


def op(name, ts, dur, dims=(), types=(), tid=1):
    args = {"Input Dims": list(dims), "Input type": list(types)}
    return {"ph": "X", "cat": "cpu_op", "name": name, "ts": ts, "dur": dur, "pid": 1, "tid": tid, "args": args}


def launch(ts, number, name="cudaLaunchKernel"):
    args = {"correlation": number}
    return {"ph": "X", "cat": "cuda_runtime", "name": name, "ts": ts, "dur": 10, "pid": 1, "tid": 1, "args": args}


def kernel(ts, dur, number):
    return {"ph": "X", "cat": "kernel", "name": "k", "ts": ts, "dur": dur, "args": {"correlation": number}}


FLOATS = ([[256], [256]], ["float", "float"])
"""Two 1 KiB inputs; 3 KiB including the output."""

GPU_EVENTS = [
    op("aten::linear", 0, 60, [[8, 4], [4, 4]], ["float", "float"]),
    op("aten::t", 1, 2, [[4, 4]], ["float"]),
    op("aten::addmm", 10, 45, [[4], [8, 4], [4, 4]], ["float"] * 3),
    op("aten::expand", 12, 2, [[4]], ["float"]),
    launch(20, 1),
    kernel(100, 30, 1),
    op("aten::add", 75, 40, *FLOATS),
    launch(85, 2),
    launch(100, 3),
    kernel(131, 5, 2),
    kernel(137, 7, 3),
    {"ph": "M", "name": "process_name", "args": {}},
]


def read(tmp_path, events):
    path = tmp_path / "trace.json"
    path.write_text(json.dumps({"traceEvents": events}))
    return profile_from_trace(path, device=DEVICE, name="traced")


def test_gpu_trace_gives_expected_overheads_and_kernel_times(tmp_path):
    """In microseconds, addmm spans 10-55 with a launch at 20-30; add spans 75-115, launching at 85 and 100.

    For addmm, `before` is 20 - 10, minus 2 for the nested `expand`. A launch of 10 is 4 without the profiler's 2 + 4.
    """
    found = read(tmp_path, GPU_EVENTS)
    over = found.overheads
    assert found.queued
    assert over.launch == pytest.approx(4e-6)
    assert over.between == pytest.approx(20e-6)
    assert over.before["aten.addmm.default"] == pytest.approx(8e-6)
    assert over.before["aten.add.Tensor"] == pytest.approx(10e-6) and over.before["default"] == pytest.approx(9e-6)
    assert over.after["aten.addmm.default"] == pytest.approx(25e-6)
    assert over.after["aten.add.Tensor"] == pytest.approx(5e-6)
    assert over.inside == {
        "default": pytest.approx(5e-6),
        **{k: pytest.approx(5e-6) for k in over.inside if "add" in k},
    }
    assert found.curves["elementwise"].points == (pytest.approx((3072, 12e-6)),)
    assert found.curves["product"].points[0][1] == pytest.approx(30e-6)


@pytest.mark.parametrize("variant", ["plain", "gzip", "old categories"])
def test_copies_inside_casts_are_imported(tmp_path, variant):
    nested = [
        op(f"aten::{name}", i, 40 - 2 * i, [[256]], ["float"]) for i, name in enumerate(["to", "_to_copy", "copy_"])
    ]
    text = json.dumps({"traceEvents": [*nested, launch(10, 1), kernel(30, 8, 1)]})
    if variant == "old categories":
        text = text.replace("cpu_op", "Operator").replace("cuda_runtime", "Runtime").replace('"kernel"', '"Kernel"')
    path = tmp_path / ("trace.json.gz" if variant == "gzip" else "trace.json")
    path.write_bytes(gzip.compress(text.encode()) if variant == "gzip" else text.encode())
    imported = profile_from_trace(path, device=DEVICE, name="casts")
    assert imported.curves["copy"].points == (pytest.approx((2048, 8e-6)),)
    assert imported.kernel_time_used == 1


def test_truncated_gzip_raises(tmp_path):
    path = tmp_path / "trace.json.gz"
    path.write_bytes(gzip.compress(json.dumps(GPU_EVENTS).encode())[:-20])
    with pytest.raises(ConfigurationError, match="cannot decompress"):
        profile_from_trace(path, device=DEVICE, name="truncated")


def test_used_share_counts_lists_and_compiled_kernels_but_not_collectives(tmp_path):
    events = [
        *(op("aten::_foreach_add_", 0, 40, [[[64], [8, 8]]], ["TensorList"]), launch(10, 1), kernel(20, 10, 1)),
        op("aten::relu", 5, 2, *FLOATS, tid=2),  # must not capture the other thread's launch
        *(op("triton_poi_fused_convolution_0", 100, 40, *FLOATS), launch(110, 2), kernel(120, 20, 2)),
        *(op("custom::op", 200, 40, *FLOATS), launch(210, 3), kernel(220, 10, 3)),
        kernel(300, 500, 4) | {"name": "ncclDevKernel_AllReduce"},
    ]
    imported = read(tmp_path, events)
    assert imported.kernel_time_used == 0.75
    assert set(imported.curves) == {"update", "elementwise"}


@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("aten::_scaled_dot_product_flash_attention", [1, 8, 1024, 64]),
        ("flash_attn::_flash_attn_forward", [1, 1024, 8, 64]),
    ],
)
def test_attention_extrapolates_with_the_square_of_the_length(tmp_path, name, shape):
    events = []
    for start in range(0, 6000, 1000):
        events += [
            op(name, start, 40, [shape] * 3, ["c10::Half"] * 3),
            launch(start + 5, start),
            kernel(start, 100, start),
        ]
    one_of_two_matmuls = read(tmp_path, events).fits["attention/fp16"].seconds(2048, 2048, 64, 8)
    assert 2 * one_of_two_matmuls == pytest.approx(400e-6)


def test_trace_of_another_gpu_is_rejected(tmp_path):
    path = tmp_path / "trace.json"
    path.write_text(json.dumps({"traceEvents": GPU_EVENTS, "deviceProperties": [{"name": "NVIDIA H100 80GB HBM3"}]}))
    assert profile_from_trace(path, device=load_device("h100"), name="same").queued
    with pytest.raises(ConfigurationError, match='device="h100-sxm5"'):
        profile_from_trace(path, device=load_device("a100"), name="other")


def test_filtered_mean_drops_outliers():
    assert mean_without_outliers([1, 2, 3, 4, 1000]) == 2.5
    assert mean_without_outliers([-5, 5]) == 2.5 and mean_without_outliers([]) == 0.0


def test_cpu_trace_treats_operations_as_kernels(tmp_path):
    """On a CPU, host and device times add up instead of overlapping."""
    sizes = (16, 32, 64, 128, 256, 512)
    with profile(activities=[ProfilerActivity.CPU], record_shapes=True) as taken, torch.no_grad():
        for size in sizes:
            torch.nn.functional.linear(torch.ones(size, size), torch.ones(size, size), torch.ones(size)).relu()
    path = tmp_path / "cpu.json"
    taken.export_chrome_trace(str(path))
    found = profile_from_trace(path, device=DEVICE, name="cpu")
    assert not found.queued and found.overheads.before == {} and found.overheads.launch == 0
    assert 1e-7 < found.overheads.between < 2e-4
    assert set(found.fits) == {"product/fp32"} and found.fits["product/fp32"].rate > 1e8
    points = found.curves["elementwise"].points
    assert [round(nbytes) for nbytes, _ in points][-1] <= 2 * 512 * 512 * 4
    assert all(1e-8 < seconds < 0.1 for _, seconds in points)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("no json", r"is not a (valid )?trace of torch\.profiler"),
        ('{"events": []}', r"is not a (valid )?trace of torch\.profiler"),
        ('{"traceEvents": []}', "record_shapes=True"),
    ],
)
def test_invalid_trace_file_raises(tmp_path, text, message):
    path = tmp_path / "trace.json"
    path.write_text(text)
    with pytest.raises(ConfigurationError, match=message):
        profile_from_trace(path, device=DEVICE, name="x")
    with pytest.raises(ConfigurationError, match="cannot read trace"):
        profile_from_trace(tmp_path / "absent.json", device=DEVICE, name="x")
