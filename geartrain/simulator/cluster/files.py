"""Loading and saving of clusters as TOML, and the built-in presets.

    load_cluster("ethernet-25g")      a preset by name
    load_cluster("my/cluster.toml")   a file: a pathlib.Path, or a string with a separator or a file suffix
    dump_cluster(cluster)             TOML that round-trips

An invalid file raises a single `ClusterError` that lists every problem with its key.
"""

import os
from pathlib import Path
from typing import NamedTuple

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.common.input_files import read_text
from geartrain.common.resource_limits import host_memory
from geartrain.common.units import POWER, format_bandwidth, format_flops, format_memory
from geartrain.simulator.cluster.availability_trace import parse_availability
from geartrain.simulator.cluster.device import Device, load_device
from geartrain.simulator.cluster.injected_faults import RecoveryTimes
from geartrain.simulator.cluster.overrides import Overrides
from geartrain.simulator.cluster.parsing import (
    is_path,
    parse_description,
    preset_files,
    validate_as,
)
from geartrain.simulator.cluster.spec import Cluster, CollectivesConfig, Host, LinkSpec, NodeGroup, Star

LOCAL_CLUSTER_NAME = "local"
"""Name of the cluster that describes the local machine."""


class PresetSummary(NamedTuple):
    """The name, summary and source of a cluster or device preset, for listings."""

    name: str
    summary: str
    source: str


_OMITTED_DEFAULTS: dict[str, object] = {
    "collectives": CollectivesConfig(),
    "overrides": Overrides(),
    "events": (),
    "recovery": RecoveryTimes(),
    "event_time_scale": 1.0,
    "batch_split": "equal",
}
"""Fields that are omitted from a dumped file when they have these default values."""

_TRAINING_DTYPES = ("fp32", "bf16", "fp16")
"""Dtypes whose peak FLOP/s appear in device listings."""


def load_cluster(name_or_path: str | Path) -> Cluster:
    """Load a cluster preset or TOML file. Raises `UnknownNameError` or `ClusterError`."""
    if is_path(name_or_path):
        content = read_text(name_or_path, "cluster file", ClusterError)
        return parse_cluster(content, str(name_or_path))
    text = str(name_or_path)
    if text == LOCAL_CLUSTER_NAME:
        return local_cluster()
    presets = preset_files("presets")
    if text not in presets:
        raise UnknownNameError("cluster preset", text, [LOCAL_CLUSTER_NAME, *presets])
    return parse_cluster(presets[text], f"preset {text}")


def list_presets() -> list[PresetSummary]:
    """Return a summary of each cluster preset, sorted by name."""
    files = preset_files("presets").items()
    clusters = [local_cluster(), *(parse_cluster(text, name) for name, text in files)]
    return sorted(PresetSummary(cluster.name, cluster.summary, cluster.source) for cluster in clusters)


def list_devices() -> list[PresetSummary]:
    """Return a summary of each device preset, sorted by name."""
    devices = ((name, load_device(name)) for name in preset_files("devices"))
    return sorted(PresetSummary(name, _format_device_summary(device), device.source) for name, device in devices)


def _format_device_summary(device: Device) -> str:
    """Format a device, e.g. "80 GiB at 3.35 TB/s, fp32 66.9 TFLOP/s, bf16 989.4 TFLOP/s, 700 W"."""
    rates = [f"{dtype} {format_flops(rate)}" for dtype, rate in device.flops.items() if dtype in _TRAINING_DTYPES]
    power = [] if device.power is None else [POWER.format(device.power)]
    memory = f"{format_memory(device.memory)} at {format_bandwidth(device.memory_bandwidth, 'B')}"
    return ", ".join([memory, *rates, *power])


def parse_cluster(text: str, location: str = "text") -> Cluster:
    """Parse a cluster from TOML. `location`, such as a file path, appears in error messages.

    The key `availability` names a CSV file, relative to `location`, whose rows are added to the events.
    """
    data = parse_description(text, location)
    trace = data.pop("availability", None)
    cluster = validate_as(Cluster, data, location, "cluster")
    if trace is None:
        return cluster
    if not isinstance(trace, str) or not trace.lower().endswith((".csv", ".tsv")):
        raise ClusterError(f'{location}: availability is {trace!r}; give a file name like "availability.csv"')
    path = Path(location).parent / trace
    events = parse_availability(read_text(path, "availability file", ClusterError), str(path), cluster)
    return cluster.model_copy(update={"events": (*cluster.events, *events)})


def dump_cluster(cluster: Cluster) -> str:
    """Serialize a cluster to TOML, with units, such that `parse_cluster` returns an equal cluster."""
    import tomlkit

    unused = {name for name, empty in _OMITTED_DEFAULTS.items() if getattr(cluster, name) == empty}
    return tomlkit.dumps(cluster.model_dump(mode="json", exclude_none=True, exclude=unused))


def local_cluster() -> Cluster:
    """Describe this machine as one node per rank, each with one core's share of memory, on loopback.

    Any number of ranks may be placed; that more ranks than cores slow each other down is not modelled.
    """
    cores = os.cpu_count() or 1
    if reported := host_memory():
        memory = reported[0]
        measured = f"{cores} cores and memory: the operating system"
    else:
        memory = 8 * 2**30
        measured = f"{cores} cores: the operating system; 8 GiB of memory: assumed"
    core = Device(
        name="cpu",
        flops={"fp32": 32e9, "fp64": 16e9},
        memory=max(memory // cores, 1),
        memory_bandwidth=10e9,
        source=f"{measured}; defaults, not measured: 32 GFLOP/s fp32 per core (8 lanes, multiply-add, 2 GHz), 10 GB/s",
    )
    return Cluster(
        name=LOCAL_CLUSTER_NAME,
        summary="this machine: one CPU core per rank, joined by the loopback interface",
        source=f"{measured}; defaults, not measured: compute rates of a core, loopback of 20 Gbit/s and 20 us",
        nodes=(NodeGroup(name=LOCAL_CLUSTER_NAME, count="any", device=core, host=Host(source="ranks are processors")),),
        topology=Star(link=LinkSpec(bandwidth=2.5e9, latency=20e-6)),
        collectives=CollectivesConfig(  # Gloo's algorithms
            all_reduce="ring",
            broadcast="tree",
            gather="linear",
            scatter="linear",
            all_to_all="pairwise",
            staging_copy=True,
        ),
    )
