"""Loading and saving of clusters as TOML, and the built-in presets.

    load_cluster("ethernet-25g")      a preset by name
    load_cluster("my/cluster.toml")   a file: a pathlib.Path, or a string with a separator or a .toml suffix
    dump_cluster(cluster)             TOML that round-trips
    load_device("h100-sxm5")          a device, by preset name or path

An invalid file raises a single `ClusterError` that lists every problem with its key.
"""

import os
from collections.abc import Iterable, Iterator
from importlib import resources
from pathlib import Path
from typing import NamedTuple, TypeVar, get_args

import tomlkit
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from geartrain.common.errors import ClusterError, UnknownNameError, closest_name
from geartrain.common.read import parse_toml, read_text
from geartrain.common.units import POWER, format_bandwidth, format_flops, format_size
from geartrain.perf.cluster.events import Recovery
from geartrain.perf.cluster.fields import TEXT_ONLY
from geartrain.perf.cluster.overrides import Overrides
from geartrain.perf.cluster.spec import (
    Cluster,
    CollectivesConfig,
    Device,
    Host,
    LinkSpec,
    NodeGroup,
    Star,
    TopologySpec,
)

_Kind = TypeVar("_Kind", bound=BaseModel)

LOCAL = "local"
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
    "recovery": Recovery(),
    "event_time_scale": 1.0,
    "batch_split": "equal",
    "origins": {},
}
"""Fields that are omitted from a dumped file when they have these default values."""

_TRAINING_DTYPES = ("fp32", "bf16", "fp16")
"""Dtypes whose peak FLOP/s appear in device listings."""


def load_cluster(name_or_path: str | Path) -> Cluster:
    """Load a cluster preset or TOML file. Raises `UnknownNameError` or `ClusterError` on failure."""
    if _is_path(name_or_path):
        return parse_cluster(read_text(name_or_path, "cluster file", ClusterError), str(name_or_path))
    text = str(name_or_path)
    if text == LOCAL:
        return local_cluster()
    presets = _preset_files("presets")
    if text not in presets:
        raise UnknownNameError("cluster preset", text, [LOCAL, *presets])
    return parse_cluster(presets[text], f"preset {text}")


def load_device(name_or_path: str | Path) -> Device:
    """Load a device preset or TOML file. Raises `UnknownNameError` or `ClusterError` on failure."""
    if _is_path(name_or_path):
        return _parse(Device, read_text(name_or_path, "device file", ClusterError), str(name_or_path), "device")
    text, presets = str(name_or_path), _preset_files("devices")
    if text not in presets:
        raise UnknownNameError("device", text, presets)
    return _parse(Device, presets[text], f"device {text}", "device")


def list_presets() -> list[PresetSummary]:
    """Return a summary of each cluster preset, sorted by name."""
    files = _preset_files("presets").items()
    clusters = [local_cluster(), *(parse_cluster(text, name) for name, text in files)]
    return sorted(PresetSummary(cluster.name, cluster.summary, cluster.source) for cluster in clusters)


def list_devices() -> list[PresetSummary]:
    """Return a summary of each device preset, sorted by name."""
    devices = ((name, load_device(name)) for name in _preset_files("devices"))
    return sorted(PresetSummary(name, _summary(device), device.source) for name, device in devices)


def _summary(device: Device) -> str:
    """Format a device, e.g. "80 GiB at 3.35 TB/s, fp32 66.9 TFLOP/s, bf16 989.4 TFLOP/s, 700 W"."""
    rates = [f"{dtype} {format_flops(rate)}" for dtype, rate in device.flops.items() if dtype in _TRAINING_DTYPES]
    power = [] if device.power is None else [POWER.format(device.power)]
    memory = f"{format_size(device.memory, binary=True)} at {format_bandwidth(device.memory_bandwidth, 'B')}"
    return ", ".join([memory, *rates, *power])


def parse_cluster(text: str, location: str = "text") -> Cluster:
    """Parse a cluster from TOML. `location`, such as a file path, appears in error messages."""
    return _parse(Cluster, text, location, "cluster")


def _is_path(name_or_path: str | Path) -> bool:
    text = str(name_or_path)
    return isinstance(name_or_path, Path) or text.endswith(".toml") or "/" in text or os.sep in text


def _parse(kind: type[_Kind], text: str, location: str, noun: str) -> _Kind:
    data = parse_toml(text, location, ClusterError)
    try:
        return kind.model_validate(data, context={TEXT_ONLY: True})
    except ValidationError as error:
        problems = [problem for details in error.errors() for problem in _format_error(details, kind)]
        plural = "problem" if len(problems) == 1 else "problems"
        listed = "\n".join(f"  {problem}" for problem in problems)
        raise ClusterError(f"{location} describes no {noun}: {len(problems)} {plural}\n{listed}") from error


def dump_cluster(cluster: Cluster) -> str:
    """Serialize a cluster to TOML, with units, such that `parse_cluster` returns an equal cluster."""
    unused = {name for name, empty in _OMITTED_DEFAULTS.items() if getattr(cluster, name) == empty}
    return tomlkit.dumps(cluster.model_dump(mode="json", exclude_none=True, exclude=unused))


def local_cluster() -> Cluster:
    """Describe this machine as one node per rank, each with one core's share of memory, on loopback.

    Any number of ranks may be placed; that more ranks than cores slow each other down is not modelled.
    """
    cores = os.cpu_count() or 1
    try:
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        measured = f"{cores} cores and memory: the operating system"
    except (AttributeError, OSError, ValueError):
        memory = 8 * 2**30
        measured = f"{cores} cores: the operating system; memory of 8 GiB: chosen, as the system does not tell"
    core = Device(
        name="cpu",
        flops={"fp32": 32e9, "fp64": 16e9},
        memory=max(memory // cores, 1),
        memory_bandwidth=10e9,
        source=f"{measured}; defaults, not measured: 32 GFLOP/s fp32 per core (8 lanes, multiply-add, 2 GHz), 10 GB/s",
    )
    return Cluster(
        name=LOCAL,
        summary="this machine: one CPU core per rank, joined by the loopback interface",
        source=f"{measured}; defaults, not measured: compute rates of a core, loopback of 20 Gbit/s and 20 us",
        nodes=(NodeGroup(name=LOCAL, count="any", device=core, host=Host(source="ranks are processors")),),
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


def _preset_files(kind: str) -> dict[str, str]:
    """Return the contents of the TOML files in a package folder, by name."""
    folder = resources.files("geartrain.perf.cluster").joinpath(kind)
    files = sorted((file for file in folder.iterdir() if file.name.endswith(".toml")), key=lambda file: file.name)
    return {file.name.removesuffix(".toml"): file.read_text(encoding="utf-8") for file in files}


def _format_error(details: ErrorDetails, root: type[BaseModel]) -> Iterator[str]:
    """Yield "key: problem" lines for one pydantic error, with the key as written in the file."""
    location, models = _locate(details["loc"], root)
    known = sorted({name for model in models for name in model.model_fields})
    context = details.get("ctx", {})
    match details["type"]:
        case "value_error":
            prefix = f"{location}: " if location else ""
            for line in str(context["error"]).split("\n"):
                yield prefix + line
        case "extra_forbidden":
            yield f"{location}: unknown key{_hint(str(details['loc'][-1]), known)}; known here: {', '.join(known)}"
        case "missing":
            yield f"{location}: missing; this key must be given"
        case "union_tag_not_found":
            yield f"{location}.kind: missing; give one of {', '.join(_TOPOLOGY_KINDS)}"
        case "union_tag_invalid":
            tag = str(context["tag"])
            yield (
                f"{location}.kind: {tag!r} is not a topology{_hint(tag, _TOPOLOGY_KINDS)}; "
                f"give one of {', '.join(_TOPOLOGY_KINDS)}"
            )
        case "literal_error":
            yield f"{location}: {details['input']!r} is not known here; give one of {context['expected']}"
        case "string_pattern_mismatch":
            yield f"{location}: {details['input']!r} is not a valid name; use letters, digits and `_.-`"
        case _:
            message = details["msg"][:1].lower() + details["msg"][1:]
            yield f"{location}: {message}; given: {details['input']!r}"


def _hint(given: str, known: Iterable[str]) -> str:
    suggestion = closest_name(given, known)
    return f" (did you mean {suggestion!r}?)" if suggestion else ""


def _locate(loc: tuple[int | str, ...], root: type[BaseModel]) -> tuple[str, list[type[BaseModel]]]:
    """Return an error's key path, e.g. `nodes[0].device.memry`, and the pydantic models valid there."""
    location = ""
    models: list[type[BaseModel]] = [root]
    for part in loc:
        holders = [model for model in models if part in model.model_fields]
        tagged = [model for model in models if part == _kind(model)]
        if isinstance(part, int):
            location += f"[{part}]"
        elif not holders and tagged:
            models = tagged  # pydantic names the chosen topology here; the file has no such key
        elif part != "[key]":
            location += f".{part}" if location else part
        if holders:
            models = [inner for model in holders for inner in _models_in(model.model_fields[str(part)].annotation)]
    return location, models


def _models_in(annotation: object) -> list[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return [annotation]
    return [model for inner in get_args(annotation) for model in _models_in(inner)]


def _kind(model: type[BaseModel]) -> str | None:
    return model.model_fields["kind"].default if "kind" in model.model_fields else None


_TOPOLOGY_KINDS = tuple(str(_kind(model)) for model in _models_in(TopologySpec))
