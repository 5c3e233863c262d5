"""Hourly GPU rental prices: dated list prices, and the user's own."""

from __future__ import annotations

import statistics
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib import resources
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.option_strings import parse_key_values
from geartrain.common.options import Option
from geartrain.simulator.cluster import resolve_gpu_name
from geartrain.simulator.cluster.amounts import parse_dollars
from geartrain.simulator.cluster.device import Device, load_device

PricesLike = float | str | Mapping[str, float]
"""USD per GPU-hour: one number, a dict by GPU name, or a string such as "h100=2.5,a100=1.3". Or a kind of provider."""

SECONDS_PER_HOUR = 3600

PROVIDER_KINDS = ("cloud", "marketplace")
"""The kinds of provider that have list prices, the default first."""


@dataclass(frozen=True)
class GpuPrice:
    """The USD per hour of one GPU, and a phrase that says where the price comes from."""

    usd_per_hour: float
    source: str

    def cost(self, gpu_seconds: float) -> float:
        """Return the USD for this much time, summed over the GPUs."""
        return self.usd_per_hour * gpu_seconds / SECONDS_PER_HOUR


@dataclass(frozen=True, kw_only=True)
class PriceList:
    """The prices with which GPUs are compared.

    Attributes:
        kind: The kind of provider whose list prices apply.
        user_prices: The prices that replace them, by `Device.name`.
    """

    kind: str = PROVIDER_KINDS[0]
    user_prices: Mapping[str, GpuPrice] = field(default_factory=dict)

    def list_price(self, device: Device) -> GpuPrice | None:
        """Return the list price of a device, or None if this kind of provider has none."""
        return _list_prices_by_device(self.kind).get(device.name)


def load_list_prices(kind: str) -> Mapping[str, GpuPrice]:
    """Return the median on-demand price of each GPU that this kind of provider offers, by device preset."""
    data = _read_price_table()
    source = f"median {kind} list price of {data['date']}"
    return {gpu: GpuPrice(round(statistics.median(offers), 2), source) for gpu, offers in data[kind].items()}


def list_priced_gpus(prices: PricesLike | None) -> list[str]:
    """Return the device presets that have a list price at the kind of provider that `prices` names, or the default."""
    return list(load_list_prices(str(prices) if prices in PROVIDER_KINDS else PROVIDER_KINDS[0]))


@cache
def _list_prices_by_device(kind: str) -> Mapping[str, GpuPrice]:
    return {load_device(gpu).name: price for gpu, price in load_list_prices(kind).items()}


@cache
def _read_price_table() -> Mapping[str, Any]:
    return tomllib.loads(resources.files(__package__).joinpath("gpu_prices.toml").read_text("utf-8"))


def resolve_prices(prices: PricesLike | None, device_names: Collection[str]) -> PriceList:
    """Return the user's prices, and the kind of provider that they name or that offers most of the other devices.

    Raises:
        ConfigurationError: If a price is not positive, or does not refer to exactly one of `device_names`.
    """
    if prices in PROVIDER_KINDS:
        return PriceList(kind=str(prices))
    user_prices = {} if prices is None else _parse_user_prices(prices, set(device_names))
    others = set(device_names) - user_prices.keys()
    kind = max(PROVIDER_KINDS, key=lambda kind: len(others & _list_prices_by_device(kind).keys()))
    return PriceList(kind=kind, user_prices=user_prices)


def _parse_user_prices(prices: PricesLike, device_names: set[str]) -> dict[str, GpuPrice]:
    by_gpu: float | str | Mapping[str, float | str] = prices
    if isinstance(prices, str) and "=" in prices:
        by_gpu = parse_key_values(prices, str(Option("price")), ConfigurationError)
    if not isinstance(by_gpu, Mapping):
        price = _parse_price(by_gpu)
        if len(device_names) > 1:
            raise ConfigurationError(
                "{} names none of several GPU types; write it like h100={}", Option("price", prices), prices
            )
        return dict.fromkeys(device_names, price)
    parsed = {load_device(resolve_gpu_name(gpu)).name: _parse_price(value) for gpu, value in by_gpu.items()}
    if unused := parsed.keys() - device_names:
        raise ConfigurationError(
            "{} names {}, which is not being planned for; add it to {}", Option("price"), min(unused), Option("gpu")
        )
    return parsed


def _parse_price(value: float | str) -> GpuPrice:
    usd = parse_dollars(value)
    if usd is None:
        raise ConfigurationError(
            "{} is not a positive number of USD per GPU-hour, like 2.5, nor cloud or marketplace",
            Option("price", value),
        )
    return GpuPrice(usd, "your price")
