"""`geartrain clusters NAME`: the constants of one cluster or device, and where each comes from."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from geartrain.cli.output import print_json, results
from geartrain.perf.cluster import (
    Cluster,
    Device,
    Measurements,
    Preset,
    list_devices,
    load_cluster,
    load_device,
    origin_of,
)

_NO_CONSTANTS = ("name", "summary", "source", "origins", "measured", "batch_split")
_NAMES = ("name", "kind", "source", "node", "direction", "bidirectional")  # say which constant, and are none
_NO_ORIGIN = "no source given"


def show(name: str, as_json: bool) -> None:
    """Print the constants of a preset or file, or of a device."""
    if name in {device.name for device in list_devices()}:
        device = load_device(name)
        what = Preset(name, f'a device; a cluster file names it: device = "{name}"', device.source)
        _show(what, list(constants(device)), {}, None, as_json)
    else:
        cluster = load_cluster(name)
        what = Preset(cluster.name, cluster.summary, cluster.source)
        _show(what, list(constants(cluster)), cluster.origins, cluster.measured, as_json)


def _show(
    what: Preset, rows: list[tuple[str, Any]], origins: Mapping[str, str], measured: Measurements | None, as_json: bool
) -> None:
    if as_json:
        told = [{"key": key, "value": value, "origin": origin_of(key, origins)} for key, value in rows]
        print_json({**what._asdict(), "constants": told, "measured": measured.model_dump() if measured else None})
        return
    console = results()
    console.print(f"{what.name}  {what.summary}", markup=False, soft_wrap=True)
    console.print(f"source: {what.source}", style="dim", markup=False, soft_wrap=True)
    width = max(len(key) for key, _ in rows)
    for key, value in rows:
        console.print(f"{key:{width}}  {value}", markup=False, soft_wrap=True)
        if origins:
            origin = origin_of(key, origins) or _NO_ORIGIN
            console.print(f"{'':{width}}  {origin}", style="dim", markup=False, soft_wrap=True)


def constants(described: Cluster | Device) -> Iterator[tuple[str, Any]]:
    """Place and value of every constant, quantities as text with a unit."""
    left_out = set(_NO_CONSTANTS)
    if isinstance(described, Cluster) and not described.events:
        left_out |= {"recovery", "event_time_scale"}  # which say something of planned events only
    yield from _leaves(described.model_dump(mode="json", exclude_none=True, exclude=left_out), "")


def _leaves(data: Any, where: str) -> Iterator[tuple[str, Any]]:
    if isinstance(data, Mapping):
        for key, value in data.items():
            yield from _leaves(value, f"{where}.{key}" if where else str(key))
    elif isinstance(data, list):
        for index, value in enumerate(data):
            yield from _leaves(value, f"{where}[{index}]")
    elif where.rpartition(".")[2] not in _NAMES:
        yield where, data
