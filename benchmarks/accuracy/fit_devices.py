"""Fit the built-in kernel and NCCL efficiencies to GPU microbenchmarks, and cross-validate them.

    python -m benchmarks gpu-kernels --input FOLDER       publishes the errors
    python -m benchmarks.accuracy.fit_devices FOLDER      replaces the coefficients in the package

FOLDER holds measurements of NVIDIA's ai-dynamo/aiconfigurator (commit 095f58a5) in three tables:

    gemm.csv.gz         device, dtype, m, n, k, ms                             fp8 includes quantizing the left operand
    attention.csv.gz    device, batch, seq, heads, kv_heads, head_dim, ms      causal forward pass in bf16
    nccl.csv.gz         device, op, gpus, bytes, ms

Errors come from three-fold cross-validation that leaves out whole values of n, sequence lengths or message sizes. The
written coefficients are fitted to all rows. Shapes that occur only in inference (under 128 tokens) are left out.
"""

from __future__ import annotations

import argparse
import csv
import gzip
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from scipy.optimize import least_squares

from benchmarks.common.results import Header, Outputs
from geartrain.simulator.cluster import Device, load_device, typical_cluster
from geartrain.simulator.cluster.nccl_efficiency import NCCL_EFFICIENCY_FILE, CollectiveEfficiency, bus_bandwidth_factor
from geartrain.simulator.compute.kernel_efficiency import (
    KERNEL_EFFICIENCY_FILE,
    MEASURED_HEAD_DIM,
    AttentionEfficiency,
    MatmulEfficiency,
    PeakDeviceThroughput,
)
from geartrain.simulator.compute.matmul_dims import MatmulDims

PRESET_BY_TABLE_NAME = {
    "a100_sxm": "a100-sxm4-80gb",
    "h100_sxm": "h100-sxm5",
    "h200_sxm": "h200-sxm5",
    "b200_sxm": "b200-sxm",
    "b300_sxm": "b300",
    "gb200": "gb200",
    "gb300": "gb300",
    "l40s": "l40s",
    "rtx_pro_6000_server": "rtx-pro-6000",
}
MIN_TOKENS = 128
NUM_FOLDS = 3
SIMUMAX_B200_FLOPS_FRACTION = 0.485
"""Median fraction of the peak that Transformer Engine's bf16 matmuls reach in SimuMax 1.2 (configs/system)."""

Columns = dict[str, Any]
"""A table as NumPy arrays by column name."""
FitResult = tuple[dict[str, float], list[float]]
"""Fitted coefficients, and the relative error of each row when it was held out."""


def read_table(path: Path) -> Columns:
    """Read a gzipped CSV file, and add its `ms` column as `seconds`."""
    with gzip.open(path, "rt") as file:
        header, *rows = csv.reader(file)
    text_columns = ("device", "dtype", "kernel", "nccl", "op")
    table: Columns = {
        name: np.array([row[index] for row in rows], dtype=str if name in text_columns else float)
        for index, name in enumerate(header)
    }
    return table | {"seconds": table["ms"] / 1e3}


def select_rows(table: Columns, mask: Any) -> Columns:
    return {name: column[mask] for name, column in table.items()}


def round_coefficient(value: float) -> float:
    return float(f"{value:.3g}")


def fit_and_cross_validate(
    predict: Callable[..., Any], bounds: dict[str, tuple[float, float]], rows: Columns, fold_by: str, weights: Any = 1.0
) -> FitResult:
    """Fit the keyword arguments of `predict`, which returns the seconds of all rows, to minimize the relative error."""
    low, high = np.log(list(bounds.values())).T

    def log_ratios(log_values: Any) -> Any:
        return np.log(predict(**dict(zip(bounds, np.exp(log_values), strict=True))) / rows["seconds"])

    def solve(mask: Any) -> Any:
        def residuals(log_values: Any) -> Any:
            return (weights * log_ratios(log_values))[mask]

        return least_squares(residuals, (low + high) / 2, bounds=(low, high), loss="soft_l1", f_scale=0.1, ftol=1e-5).x

    folds = np.unique(rows[fold_by], return_inverse=True)[1] % NUM_FOLDS
    errors: list[float] = []
    for fold in range(NUM_FOLDS):
        errors.extend(np.abs(np.expm1(log_ratios(solve(folds != fold))[folds == fold])))
    return dict(zip(bounds, map(round_coefficient, np.exp(solve(folds >= 0))), strict=True)), errors


def duration_weights(rows: Columns) -> Any:
    """Return fit weights that discount kernels under 3 ms: they add less to a step, and run at boost clocks."""
    return np.minimum(rows["seconds"] / 3e-3, 1.0) ** 0.3


def peak_rates(device: Device, dtype: str) -> PeakDeviceThroughput:
    assert device.multiprocessors is not None
    return PeakDeviceThroughput(device.peak_flops_for_dtype(dtype), device.memory_bandwidth, device.multiprocessors)


def matmul_bytes(rows: Columns, operand_size: int) -> Any:
    return operand_size * rows["k"] * (rows["m"] + rows["n"]) + 2 * rows["m"] * rows["n"]


def fit_memory_bound_kernels(bf16_matmuls: Columns, device: Device) -> dict[str, float]:
    """Estimate kernel latency from the tiniest matmuls, and bandwidth from thin ones that exceed the cache."""
    rows = bf16_matmuls
    nbytes = matmul_bytes(rows, 2)
    streaming = (nbytes > 256e6) & (np.minimum.reduce([rows["m"], rows["n"], rows["k"]]) <= 32)
    bandwidth = np.median((nbytes / rows["seconds"])[streaming])
    return {
        "latency": round_coefficient(np.median(rows["seconds"][nbytes < 20e3])),
        "bandwidth_fraction": round_coefficient(bandwidth / device.memory_bandwidth),
    }


def fit_matmul(rows: Columns, device: Device, dtype: str, memory_bound: dict[str, float]) -> FitResult:
    """Fit `MatmulEfficiency`. For fp8, the benchmark's quantization kernel is modeled, but not part of the result."""
    rows = select_rows(rows, rows["m"] >= MIN_TOKENS)
    dims = MatmulDims(rows["m"], rows["n"], rows["k"])
    nbytes = matmul_bytes(rows, 1 if dtype == "fp8" else 2)

    def predict(quantization_bytes: float = 0.0, **coefficients: float) -> Any:
        seconds = MatmulEfficiency(**coefficients).seconds(dims, dims.flop, nbytes, peak_rates(device, dtype))
        if not quantization_bytes:
            return seconds
        return seconds + memory_bound["latency"] + quantization_bytes * dims.m * dims.k / device.memory_bandwidth

    bounds = {
        "latency": (1e-6, 2e-5),
        "flops_fraction": (0.2, 1.0),
        "bandwidth_fraction": (0.3, 1.0),
        "idle_outputs": (10, 1e5),
        "split_k": (100, 1e5),
        "overlap": (1, 8),
    }
    if dtype == "fp8":
        bounds["quantization_bytes"] = (1, 20)
    coefficients, errors = fit_and_cross_validate(predict, bounds, rows, "n", duration_weights(rows))
    coefficients.pop("quantization_bytes", None)
    return coefficients, errors


def fit_attention(rows: Columns, device: Device) -> FitResult:
    """Fit `AttentionEfficiency` to causal forward passes."""
    rows = select_rows(rows, (rows["seq"] >= MIN_TOKENS) & (rows["head_dim"] == MEASURED_HEAD_DIM))
    dims = MatmulDims(rows["seq"], rows["seq"], MEASURED_HEAD_DIM, rows["batch"] * rows["heads"])
    nbytes = 4 * rows["batch"] * rows["seq"] * (rows["heads"] + rows["kv_heads"]) * MEASURED_HEAD_DIM
    peak = peak_rates(device, "bf16")

    def predict(**coefficients: float) -> Any:
        return AttentionEfficiency(**coefficients).seconds(dims, 2 * dims.flop, nbytes, peak, causal=True)

    bounds = {
        "latency": (1e-6, 5e-5),
        "flops_fraction": (0.2, 1.0),
        "bandwidth_fraction": (0.05, 1.0),
        "setup_keys": (1, 2000),
        "idle_blocks": (0.01, 10),
    }
    return fit_and_cross_validate(predict, bounds, rows, "seq", duration_weights(rows))


def fit_collective(rows: Columns, gpu: str, kind: str, num_ranks: int) -> FitResult:
    """Fit `CollectiveEfficiency` relative to the intra-node link of the GPU's typical server."""
    link = typical_cluster(gpu, num_ranks).topology.intra_node
    assert link is not None
    bus_bytes = rows["bytes"] * bus_bandwidth_factor(kind, num_ranks)
    bounds = {
        "latency_factor": (0.5, 20.0),
        "bandwidth_fraction": (0.02, 1.5),
        "small_message_penalty": (0.01, 20),
        "transition_bytes": (1e4, 1e8),
    }
    return fit_and_cross_validate(
        lambda **coefficients: CollectiveEfficiency(**coefficients).seconds(bus_bytes, link), bounds, rows, "bytes"
    )


def fit_kernels(matmuls: Columns, attention: Columns, device: Device, errors: dict[str, list[float]]) -> dict[str, Any]:
    """Return the fields of a device's `KernelEfficiency`, and record the held-out errors in `errors`."""
    memory_bound = fit_memory_bound_kernels(select_rows(matmuls, matmuls["dtype"] == "bfloat16"), device)
    fields: dict[str, Any] = {"device_name": device.name, **memory_bound, "matmul": {}}
    for dtype, label in {"bf16": "bfloat16", "fp8": "fp8"}.items():
        if label in matmuls["dtype"]:
            rows = select_rows(matmuls, matmuls["dtype"] == label)
            fields["matmul"][dtype], errors[dtype] = fit_matmul(rows, device, dtype, memory_bound)
    fields["attention"], errors["attention"] = fit_attention(attention, device)
    return fields


def fit_collectives(table: Columns, gpu: str, errors: list[float]) -> dict[str, Any]:
    """Return a GPU's coefficients by collective type and group size, and append the held-out errors to `errors`."""
    fits: dict[str, Any] = defaultdict(dict)
    for op, num_ranks in sorted(set(zip(table["op"], map(int, table["gpus"]), strict=True))):
        kind = op.replace("alltoall", "all_to_all")
        rows = select_rows(table, (table["op"] == op) & (table["gpus"] == num_ranks))
        fits[kind][num_ranks], held_out = fit_collective(rows, gpu, kind, num_ranks)
        errors.extend(held_out)
    return fits


def adjust_for_training(kernels: dict[str, Any]) -> None:
    """Correct the fitted coefficients where the inference benchmarks are known to differ from training kernels."""
    # This GPU was measured with a slow Triton kernel. Training on it uses FlashAttention-2, as measured on the A100.
    kernels["rtx-pro-6000"]["attention"] = kernels["a100-sxm4-80gb"]["attention"]
    # Two benchmarks of the B200 differ by a quarter, for unknown reasons. Take their geometric mean.
    matmul = kernels["b200-sxm"]["matmul"]["bf16"]
    matmul["flops_fraction"] = round_coefficient((matmul["flops_fraction"] * SIMUMAX_B200_FLOPS_FRACTION) ** 0.5)


def format_errors(errors: list[float]) -> str:
    return f"{100 * np.median(errors):.1f} / {100 * np.quantile(errors, 0.9):.0f}" if errors else "-"


def write_coefficients(path: Path, coefficients: dict[str, Any]) -> None:
    """Write JSON with one line per fitted curve."""
    text = json.dumps(coefficients, indent=1)
    path.write_text(re.sub(r"\{[^{}]*\}", lambda curve: " ".join(curve[0].split()), text) + "\n")


def fit_gpus(folder: Path) -> Iterator[tuple[str, dict[str, Any], dict[str, Any], dict[str, list[float]]]]:
    """Yield each GPU with its kernel coefficients, collective coefficients and held-out errors."""
    tables = [read_table(folder / f"{name}.csv.gz") for name in ("gemm", "attention", "nccl")]
    for table_name, gpu in PRESET_BY_TABLE_NAME.items():
        matmuls, attention, nccl = (select_rows(table, table["device"] == table_name) for table in tables)
        errors: dict[str, list[float]] = {"bf16": [], "fp8": [], "attention": [], "nccl": []}
        kernels = fit_kernels(matmuls, attention, load_device(gpu), errors)
        yield gpu, kernels, fit_collectives(nccl, gpu, errors["nccl"]), errors


def held_out_errors(folder: Path, quick: bool) -> Outputs:
    yield Header("GPU", "bf16 matmul", "fp8 matmul", "attention", "collectives")
    for gpu, _, _, errors in islice(fit_gpus(folder), 1 if quick else None):
        yield f"`{gpu}`", *map(format_errors, errors.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    kernels = {}
    collectives = {}
    for gpu, gpu_kernels, gpu_collectives, _ in fit_gpus(parser.parse_args().folder):
        kernels[gpu] = gpu_kernels
        collectives[gpu] = gpu_collectives
    adjust_for_training(kernels)
    write_coefficients(KERNEL_EFFICIENCY_FILE, kernels)
    write_coefficients(NCCL_EFFICIENCY_FILE, collectives)


if __name__ == "__main__":
    main()
