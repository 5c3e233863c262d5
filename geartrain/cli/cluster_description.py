"""Implements `geartrain list clusters NAME`: shows a cluster's or device's hardware parameters and their sources."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from geartrain.cli.output import print_json, print_text
from geartrain.common.terminal_text import format_two_column_entry
from geartrain.simulator.cluster import (
    Cluster,
    Device,
    PresetSummary,
    load_cluster,
    load_device,
)
from geartrain.simulator.cluster.device import device_names

_METADATA_FIELDS = ("name", "summary", "source", "batch_split")
_IDENTIFIER_FIELDS = ("name", "kind", "source", "node", "direction", "bidirectional")  # labels, not constants
_MAX_KEY_WIDTH = 38


def show_cluster(name: str, as_json: bool, details: bool) -> None:
    """Print the hardware constants of a cluster preset, cluster file or device, with their sources."""
    if name in device_names():
        device = load_device(name)
        header = PresetSummary(name, f'a device; a cluster file names it: device = "{name}"', device.source)
        _print_hardware_specs(header, list(iter_hardware_constants(device)), as_json, details)
    else:
        cluster = load_cluster(name)
        header = PresetSummary(cluster.name, cluster.summary, cluster.source)
        _print_hardware_specs(header, list(iter_hardware_constants(cluster)), as_json, details)


def _print_hardware_specs(
    header: PresetSummary,
    rows: list[tuple[str, Any]],
    as_json: bool,
    details: bool,
) -> None:
    if as_json:
        entries = [{"key": key, "value": value} for key, value in rows]
        print_json({**header._asdict(), "constants": entries})
        return
    print_text(f"{header.name}  {header.summary}", "bold")
    if details:
        print_text(f"source: {header.source}", "dim")
    width = min(_MAX_KEY_WIDTH, max(len(key) for key, _ in rows))
    for key, value in rows:
        print_text(format_two_column_entry(key, str(value), width))


def iter_hardware_constants(spec: Cluster | Device) -> Iterator[tuple[str, Any]]:
    """Yield (key path, value) for each hardware parameter of a cluster or device, such as a link's bandwidth.

    Physical quantities are strings with units.
    """
    excluded = set(_METADATA_FIELDS)
    if isinstance(spec, Cluster) and not spec.events:
        excluded |= {"recovery", "event_time_scale"}  # only relevant with injected faults
    yield from _iter_leaf_values(spec.model_dump(mode="json", exclude_none=True, exclude=excluded), "")


def _iter_leaf_values(data: Any, key_path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(data, Mapping):
        for key, value in data.items():
            yield from _iter_leaf_values(value, f"{key_path}.{key}" if key_path else str(key))
    elif isinstance(data, list):
        for index, value in enumerate(data):
            yield from _iter_leaf_values(value, f"{key_path}[{index}]")
    elif key_path.rpartition(".")[2] not in _IDENTIFIER_FIELDS:
        yield key_path, data
