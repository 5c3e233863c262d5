"""Hourly GPU rental prices: dated list prices, and the user's own."""

from __future__ import annotations

import math
import statistics
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.option_strings import parse_key_values
from geartrain.common.options import Option
from geartrain.perf.cluster import resolve_gpu_name
from geartrain.perf.cluster.device import Device, load_device

PricesLike = float | str | Mapping[str, float]
"""USD per GPU-hour: one number, a dict by GPU name, or a string such as "h100=2.5,a100=1.3"."""


@dataclass(frozen=True)
class GpuPrice:
    """The USD per hour of one GPU, and a phrase that says where the price comes from."""

    usd_per_hour: float
    source: str


def load_list_prices() -> Mapping[str, GpuPrice]:
    """Return the median on-demand price of each GPU that has one, by device preset."""
    data = _read_price_table()
    source = f"median on-demand list price of {data['date']}; change with {Option('price')}"
    return {gpu: GpuPrice(round(statistics.median(offers), 2), source) for gpu, offers in data["offers"].items()}


@cache
def _read_price_table() -> Mapping[str, Any]:
    return tomllib.loads(resources.files(__package__).joinpath("gpu_prices.toml").read_text("utf-8"))


def find_list_price(device: Device) -> GpuPrice | None:
    """Return the list price of a device, or None if there is none."""
    for gpu, price in load_list_prices().items():
        if load_device(gpu).name == device.name:
            return price
    return None


def parse_prices(prices: PricesLike | None, device_names: set[str]) -> dict[str, GpuPrice]:
    """Return the user's prices by `Device.name`.

    Raises:
        ConfigurationError: If a price is not positive, or does not refer to exactly one of `device_names`.
    """
    if prices is None:
        return {}
    by_gpu: float | str | Mapping[str, float | str] = prices
    if isinstance(prices, str) and "=" in prices:
        by_gpu = parse_key_values(prices, str(Option("price")), ConfigurationError)
    if not isinstance(by_gpu, Mapping):
        if len(device_names) > 1:
            raise ConfigurationError(
                "{} names none of several GPU types; write it like h100={}", Option("price", prices), prices
            )
        return dict.fromkeys(device_names, _parse_price(by_gpu))
    parsed = {load_device(resolve_gpu_name(gpu)).name: _parse_price(value) for gpu, value in by_gpu.items()}
    if unused := parsed.keys() - device_names:
        raise ConfigurationError(
            "{} names {}, which is not being planned for; add it to {}", Option("price"), min(unused), Option("gpu")
        )
    return parsed


def _parse_price(value: float | str) -> GpuPrice:
    try:
        usd = float(str(value).removeprefix("$"))
    except ValueError:
        usd = math.nan
    if not 0 < usd < math.inf:
        raise ConfigurationError("{} is not a positive number of USD per GPU-hour, like 2.5", Option("price", value))
    return GpuPrice(usd, "your price")
