"""Predict the HWScaling paper's results: sharded training of Llama-like models on three GPU generations.

    fitted     matmul efficiency, from the MFU at the best TP degree on 256 devices: 40.77 % for H100,
               59.67 % for A100
    predicted  everything else, on the presets dgx-v100, dgx-a100 and dgx-h100, with the standard collective model

One preset constant is fitted to this paper's runs: the overhead per ring step (see dgx-h100).

Source of the figures: Fernandez and others, 2024, arXiv 2411.13055.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache

from geartrain.analysis.studies.sharded import (
    SIZES,
    DecoderShape,
    ShardedLayout,
    ShardedStep,
    TrainingHardware,
    layer_times,
    sharded_step,
)
from geartrain.common.errors import UnknownNameError
from geartrain.perf.cluster import load_cluster

_PRESETS: Mapping[str, str] = {"v100": "dgx-v100", "a100": "dgx-a100", "h100": "dgx-h100"}
_SEQUENCES_PER_DEVICE = 2  # for weak scaling of the 7B model
_DEGREES = (1, 2, 4, 8)
_FITTED_RANKS = 256
_FITTED_MFU = {"a100": 0.5967, "h100": 0.4077}


@lru_cache
def fitted_hardware(name: str) -> TrainingHardware:
    """Return a GPU generation with its fitted efficiency. V100 has no known MFU and uses A100's."""
    if name not in _PRESETS:
        raise UnknownNameError("generation", name, _PRESETS)
    hardware = TrainingHardware(cluster=load_cluster(_PRESETS[name]))
    if name not in _FITTED_MFU:
        return replace(hardware, efficiency=fitted_hardware("a100").efficiency)
    mfu = _FITTED_MFU[name]
    return replace(
        hardware, efficiency=_bisect(lambda e: _best_tp_step(replace(hardware, efficiency=e)).mfu - mfu, 0.05, 1.0)
    )


def _bisect(fn: Callable[[float], float], low: float, high: float) -> float:
    """Return the root of an increasing function between `low` and `high`."""
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if fn(middle) < 0 else (low, middle)
    return (low + high) / 2


def _best_tp_step(devices: TrainingHardware, ranks: int = _FITTED_RANKS) -> ShardedStep:
    """Return the step at the fastest tensor-parallel degree."""
    return max((_weak_scaling_step(devices, ranks, tp=tp) for tp in _DEGREES), key=lambda step: step.mfu)


def _weak_scaling_step(
    devices: TrainingHardware, ranks: int, model: DecoderShape = SIZES["7b"], tp: int = 1
) -> ShardedStep:
    layout = ShardedLayout(ranks=ranks, tensor=tp)
    return sharded_step(model, devices, layout, batch=_SEQUENCES_PER_DEVICE * ranks)


# Quantities


def flop_per_token(*, size: str = "7b", seq_len: int = 4096) -> float:
    """Return the forward and backward FLOPs per token."""
    return SIZES[size].flop_per_token(seq_len)


def token_rate(*, mfu: float, devices: str, size: str = "7b", seq_len: int = 4096) -> float:
    """Return the tokens per second of one device at the given MFU."""
    return (
        mfu
        * TrainingHardware(cluster=load_cluster(_PRESETS[devices])).peak
        / flop_per_token(size=size, seq_len=seq_len)
    )


def best_mfu(*, devices: str, ranks: int = 256, efficiency_of: str | None = None) -> float:
    """Return the MFU of the 7B model at the best TP degree, with two sequences per device.

    Args:
        efficiency_of: Another GPU generation whose matmul efficiency to use.
    """
    hardware = fitted_hardware(devices)
    if efficiency_of is not None:
        hardware = replace(hardware, efficiency=fitted_hardware(efficiency_of).efficiency)
    return _best_tp_step(hardware, ranks).mfu


def max_ranks_with_hidden_gathers(*, devices: str = "h100", size: str = "7b") -> float:
    """Return the largest power-of-two world size, up to 4,096, at which forward hides the all-gathers."""
    hardware, ranks = fitted_hardware(devices), 8
    while ranks < 4096:
        layout = ShardedLayout(ranks=2 * ranks)
        times = layer_times(SIZES[size], hardware, layout, batch=2 * ranks * _SEQUENCES_PER_DEVICE, seq_len=4096)
        if times.gather > times.forward * (1 + 1e-9):
            break
        ranks *= 2
    return float(ranks)


def throughput_change(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the relative change in per-device throughput from `base` to `ranks` (7B, fully sharded)."""
    hardware = fitted_hardware(devices)
    return _weak_scaling_step(hardware, base).time / _weak_scaling_step(hardware, ranks).time - 1


def throughput_gain(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the total throughput on `ranks` devices relative to `base` devices."""
    return ranks / base * (1 + throughput_change(ranks=ranks, base=base, devices=devices))


def power_ratio() -> float:
    """Return per-device power at large scale relative to small: 1, as collectives draw full power."""
    return 1.0


def tokens_per_joule(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the tokens per joule on `ranks` devices relative to `base` devices."""
    return (1 + throughput_change(ranks=ranks, base=base, devices=devices)) / power_ratio()


def tp_speedup(*, tp: int, ranks: int, over: int = 1, devices: str = "h100") -> float:
    """Return the 7B model's speedup at TP degree `tp` over degree `over`, at equal ranks and batch."""
    hardware = fitted_hardware(devices)
    return _weak_scaling_step(hardware, ranks, tp=over).time / _weak_scaling_step(hardware, ranks, tp=tp).time


def strong_mfu(*, ranks: int, batch: int = 32, devices: str = "h100", size: str = "7b") -> float:
    """Return the MFU of the best layout for a fixed global batch of `batch` sequences."""
    hardware, model = fitted_hardware(devices), SIZES[size]
    degrees = [(t, p) for t in _DEGREES for p in _DEGREES if t * p <= ranks and ranks // (t * p) <= batch]
    layouts = [ShardedLayout(ranks=ranks, tensor=t, pipeline=p) for t, p in degrees]
    return max(sharded_step(model, hardware, layout, batch=batch).mfu for layout in layouts)
