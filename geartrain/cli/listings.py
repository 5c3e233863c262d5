"""Implements the listings of `geartrain list`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from geartrain.cli.catalog import load_catalog
from geartrain.cli.output import print_json, print_text
from geartrain.common.errors import UnknownNameError
from geartrain.common.number_format import format_count
from geartrain.common.terminal_text import format_two_column_entry

TableRow = dict[str, str]

_MAX_NAME_WIDTH = 24


def strategy_rows() -> list[TableRow]:
    """Return one row per strategy, with its effect on training and its behavior when a worker is lost."""
    return [
        {
            **_make_table_row(name, info["summary"], info["paper"]),
            "effect": info["effect"],
            "lost worker": info["lost worker"],
        }
        for name, info in load_catalog()["strategies"].items()
    ]


def cluster_rows() -> list[TableRow]:
    """Return one row per cluster preset."""
    from geartrain.simulator.cluster import list_presets

    return [_make_table_row(*preset) for preset in list_presets()]


def gpu_rows() -> list[TableRow]:
    """Return one row per device preset, from the least memory to the most."""
    from geartrain.simulator.cluster import list_devices, load_device

    devices = sorted(list_devices(), key=lambda device: load_device(device.name).memory)
    return [_make_table_row(*device) for device in devices]


def task_rows() -> list[TableRow]:
    """Return one row per registered task."""
    return [_make_table_row(name, task["summary"], task["source"]) for name, task in load_catalog()["tasks"].items()]


def workload_rows() -> list[TableRow]:
    """Return one row per workload preset and known Hugging Face model, without tracing any."""
    from geartrain.simulator.models.hf_builtin_configs import KNOWN_CONFIGS
    from geartrain.simulator.models.shipped_traces import preset_metadata
    from geartrain.simulator.models.workloads import HF_PREFIX

    hf_rows = [
        _make_table_row(f"{HF_PREFIX}{name}", _format_model_size(entry.num_parameters), f"config.json of {name}")
        for name, entry in KNOWN_CONFIGS.items()
        if not entry.hub_names  # the others are listed as presets
    ]
    presets = [
        _make_table_row(
            name,
            f"{_format_model_size(preset.num_parameters)}{_format_preset_options(preset.options)}",
            preset.source,
        )
        for name, preset in preset_metadata().items()
    ]
    return sorted(presets + hf_rows, key=lambda row: row["name"])


def _format_model_size(num_parameters: int | None) -> str:
    return f"{format_count(num_parameters)} parameters" if num_parameters else "size unknown"


def _format_preset_options(options: Mapping[str, Any]) -> str:
    """Format a preset's options, e.g. "; options: seq_len=1024, attention=fused|explicit", but not its dimensions."""
    if "hidden_size" in options:
        options = {key: options[key] for key in ("seq_len", "num_layers", "attention")}
    pairs = (f"{key}={'|'.join(value) if isinstance(value, tuple) else value}" for key, value in options.items())
    return f"; options: {', '.join(pairs)}" if options else ""


ROW_BUILDERS_BY_KIND: Mapping[str, Callable[[], list[TableRow]]] = {
    "strategies": strategy_rows,
    "clusters": cluster_rows,
    "gpus": gpu_rows,
    "tasks": task_rows,
    "workloads": workload_rows,
}


def print_builtin_list(kind: str, as_json: bool, details: bool) -> None:
    """Print the list of strategies, clusters, GPUs, tasks or workloads."""
    rows = ROW_BUILDERS_BY_KIND[kind]()
    if as_json:
        print_json(rows)
        return
    width = min(_MAX_NAME_WIDTH, max(len(row["name"]) for row in rows))
    for heading, members in _group_rows_by_heading(kind, rows).items():
        print_text(heading, "bold")
        for row in members:
            summary = row["summary"]
            text = f"{summary}\nsource: {row['source']}" if details else summary.partition("; options: ")[0]
            print_text(format_two_column_entry(f"  {row['name']}", text, width + 2))
        print_text("")
    if kind == "strategies":
        aliases = [f"{alias} is {strategy}" for alias, strategy in load_catalog()["aliases"].items()]
        print_text(f"Other names: {', '.join(aliases)}.")
    if kind == "strategies" and details:
        surviving = ", ".join(row["name"] for row in rows if "in a simulation" in row["lost worker"])
        print_text(f"If a simulated worker fails, these continue with the others: {surviving}.")
    if kind == "gpus":
        print_text("Other GeForce and RTX cards work too, such as gtx-1660 or rtx-4070-laptop.")
    if kind in ("strategies", "clusters", "gpus"):
        print_text(f"`geartrain list {kind} NAME` describes one of them.", "dim")
    elif not details:
        print_text("--details adds sources" + (" and options." if kind == "workloads" else "."), "dim")


def print_builtin_entry(kind: str, name: str, as_json: bool, details: bool) -> None:
    """Print one task or workload. `details` adds its source."""
    rows = {row["name"]: row for row in ROW_BUILDERS_BY_KIND[kind]()}
    if name not in rows:
        raise UnknownNameError(kind.removesuffix("s"), name, rows)
    row = rows[name]
    if as_json:
        print_json(row)
        return
    print_text(f"{name}: {row['summary']}")
    if details:
        print_text(f"source: {row['source']}", "dim")


def _group_rows_by_heading(kind: str, rows: Sequence[TableRow]) -> dict[str, Sequence[TableRow]]:
    """Group the rows of a listing under their section headings."""
    if kind == "strategies":
        return {
            f"{effect}: {meaning}": [row for row in rows if row["effect"] == effect]
            for effect, meaning in load_catalog()["effects"].items()
        }
    noun = "GPUs" if kind == "gpus" else kind
    return {f"{len(rows)} {noun}, for --{kind.removesuffix('s')}:": rows}


def _make_table_row(name: str, summary: str, source: str) -> TableRow:
    return {"name": name, "summary": summary, "source": source}
