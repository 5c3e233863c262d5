"""The functions that figures may be predicted by. A file of figures names one; any other needs the user's trust."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from typing import Any

from geartrain.common.usercode.trust import check_may_run

FUNCTIONS: Mapping[str, tuple[str, ...]] = {
    "geartrain.distributed.averaging.mixing": ("gap", "squared_contraction"),
    "geartrain.analysis.planner.lemmas": ("devices_for", "efficiency", "overhead_for", "servers_for", "speedup"),
    "geartrain.analysis.studies.apam_speedup": ("speedup", "sync_epoch_time"),
    "geartrain.analysis.studies.convolution_choice": ("fast_layers_ratio", "fft_workspace_ratio", "throughput_ratio"),
    "geartrain.analysis.studies.dear_figures": ("all_reduce_time", "gain_over_buckets", "ideal_gain"),
    "geartrain.analysis.studies.dlrm": ("kernels_error",),
    "geartrain.analysis.studies.gains": ("gain_of", "throughput_gain"),
    "geartrain.analysis.studies.gear_figures": ("balanced_speed", "mesh_bytes", "two_gears"),
    "geartrain.analysis.studies.interconnects": (
        "bus_bandwidth",
        "efficiency_ratio",
        "precision_bytes",
        "precision_gain_ratio",
        "processes_gain",
        "processes_gain_ratio",
        "throughput_for_money",
        "throughput_ratio",
    ),
    "geartrain.analysis.studies.krasulina": ("error",),
    "geartrain.analysis.studies.llm_scaling": (
        "best_mfu",
        "exposed_beyond",
        "flop_per_token",
        "power_ratio",
        "strong_mfu",
        "tensor_gain",
        "throughput_change",
        "throughput_gain",
        "token_rate",
        "tokens_per_joule",
    ),
    "geartrain.analysis.studies.measured_devices": ("profiled_step_time", "step_time"),
    "geartrain.analysis.studies.peer_links": ("slowest_rate",),
    "geartrain.analysis.studies.servers": ("efficiency", "fewest_servers", "parameter_bytes", "round_time", "speedup"),
    "geartrain.analysis.studies.spp_figures": ("bound_used", "iteration_time", "order_gain"),
    "geartrain.analysis.studies.switchml_figures": ("elements_per_second", "gain_over_ring", "images_per_second"),
    "geartrain.analysis.validation.quantities": (
        "bus_bandwidth",
        "bytes_per_step",
        "communication_time",
        "compute_ratio",
        "efficiency",
        "efficiency_ratio",
        "exposed_share",
        "machine_rate",
        "memory",
        "messages_per_step",
        "speedup",
        "step_time",
        "throughput",
        "throughput_ratio",
        "time_ratio",
        "traffic_factor",
    ),
}
"""Module -> its functions for figures. All take plain values, and read, write and start nothing."""


def function_named(text: str) -> Callable[..., Any]:
    """The function that "module:function" names; ConfigurationError for one that is not listed, without --trust."""
    module, _, name = text.partition(":")
    if name not in FUNCTIONS.get(module, ()):
        check_may_run(f"the function {text}")
    found: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return found
