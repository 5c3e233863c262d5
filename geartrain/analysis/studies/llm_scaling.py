"""What figures of HWScaling are predicted by: sharded training of Llama-like models on three generations of devices.

    fitted     share of the peak that products reach: on the MFU of the best degree of tensor parallelism on 256
               devices, 40.77 % for H100 and 59.67 % for A100
    predicted  everything else, on the presets dgx-v100, dgx-a100 and dgx-h100, by the collectives of every prediction

Of the presets' constants one is fitted on this paper's training: what each step of a ring costs (see dgx-h100).

Source of the figures: Fernandez and others, 2024, arXiv 2411.13055.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache

from geartrain.analysis.studies.sharded import (
    SIZES,
    Layout,
    Machines,
    ShardedStep,
    Transformer,
    layer_times,
    sharded_step,
)
from geartrain.common.errors import UnknownName
from geartrain.perf.cluster import load_cluster

_PRESETS: Mapping[str, str] = {"v100": "dgx-v100", "a100": "dgx-a100", "h100": "dgx-h100"}
_SAMPLES = 2  # sequences of a device, weak scaling of 7B
_DEGREES = (1, 2, 4, 8)
_FITTED_RANKS = 256
_FITTED_MFU = {"a100": 0.5967, "h100": 0.4077}


@lru_cache
def generation(name: str) -> Machines:
    """A generation with its fitted efficiency; V100, of which no figure is known, has that of A100."""
    if name not in _PRESETS:
        raise UnknownName("generation", name, _PRESETS)
    machines = Machines(cluster=load_cluster(_PRESETS[name]))
    if name not in _FITTED_MFU:
        return replace(machines, efficiency=generation("a100").efficiency)
    mfu = _FITTED_MFU[name]
    return replace(machines, efficiency=_bisect(lambda e: _best(replace(machines, efficiency=e)).mfu - mfu, 0.05, 1.0))


def _bisect(rising: Callable[[float], float], low: float, high: float) -> float:
    """Where a rising function is zero."""
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if rising(middle) < 0 else (low, middle)
    return (low + high) / 2


def _best(devices: Machines, ranks: int = _FITTED_RANKS) -> ShardedStep:
    """The fastest of the degrees of tensor parallelism."""
    return max((_weak(devices, ranks, tensor=tensor) for tensor in _DEGREES), key=lambda step: step.mfu)


def _weak(devices: Machines, ranks: int, model: Transformer = SIZES["7b"], tensor: int = 1) -> ShardedStep:
    layout = Layout(ranks=ranks, tensor=tensor)
    return sharded_step(model, devices, layout, batch=_SAMPLES * ranks)


# Quantities


def flop_per_token(*, size: str = "7b", seq_len: int = 4096) -> float:
    """Forward and backward of a token."""
    return SIZES[size].flop_per_token(seq_len)


def token_rate(*, mfu: float, devices: str, size: str = "7b", seq_len: int = 4096) -> float:
    """Tokens per second of a device at an MFU."""
    return mfu * Machines(cluster=load_cluster(_PRESETS[devices])).peak / flop_per_token(size=size, seq_len=seq_len)


def best_mfu(*, devices: str, ranks: int = 256, efficiency_of: str | None = None) -> float:
    """MFU of the best degree of tensor parallelism, 7B, two sequences a device.

    Args:
        efficiency_of: another generation, whose share of the peak is taken.
    """
    one = generation(devices)
    if efficiency_of is not None:
        one = replace(one, efficiency=generation(efficiency_of).efficiency)
    return _best(one, ranks).mfu


def exposed_beyond(*, devices: str = "h100", size: str = "7b") -> float:
    """The most ranks, of powers of two up to 4,096, on which gathers are hidden behind forward."""
    one, ranks = generation(devices), 8
    while ranks < 4096:
        layout = Layout(ranks=2 * ranks)
        times = layer_times(SIZES[size], one, layout, batch=2 * ranks * _SAMPLES, length=4096)
        if times.gather > times.forward * (1 + 1e-9):
            break
        ranks *= 2
    return float(ranks)


def throughput_change(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Tokens per second and device on `ranks` over those on `base`, minus 1; 7B, sharded over all."""
    one = generation(devices)
    return _weak(one, base).time / _weak(one, ranks).time - 1


def throughput_gain(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Tokens per second of all `ranks` devices over those of `base`."""
    return ranks / base * (1 + throughput_change(ranks=ranks, base=base, devices=devices))


def power_ratio() -> float:
    """Watts of a device on more ranks over those on fewer: one that waits in a collective draws as much as at work."""
    return 1.0


def tokens_per_joule(*, ranks: int, base: int, devices: str = "h100") -> float:
    """On `ranks` devices over those on `base`."""
    return (1 + throughput_change(ranks=ranks, base=base, devices=devices)) / power_ratio()


def tensor_gain(*, tp: int, ranks: int, over: int = 1, devices: str = "h100") -> float:
    """Tokens per second with a degree of tensor parallelism over those with another, 7B, the same ranks and batch."""
    one = generation(devices)
    return _weak(one, ranks, tensor=over).time / _weak(one, ranks, tensor=tp).time


def strong_mfu(*, ranks: int, batch: int = 32, devices: str = "h100", size: str = "7b") -> float:
    """MFU of the best layout of a fixed global batch of sequences."""
    one, model = generation(devices), SIZES[size]
    degrees = [(t, p) for t in _DEGREES for p in _DEGREES if t * p <= ranks and ranks // (t * p) <= batch]
    layouts = [Layout(ranks=ranks, tensor=t, pipeline=p) for t, p in degrees]
    return max(sharded_step(model, one, layout, batch=batch).mfu for layout in layouts)
