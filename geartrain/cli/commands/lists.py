"""`geartrain strategies|clusters|tasks|workloads`: what there is, one line each."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from geartrain.cli.output import print_json, results

Row = dict[str, str]


def strategies() -> list[Row]:
    """All strategies, with what they do to learning and when a worker is lost."""
    from geartrain.cli.commands.show_strategy import ON_LOST_WORKER
    from geartrain.strategies import PREDICTED, TABLE

    return [
        {
            **_row(name, entry.summary, str(entry.kind.paper)),
            "effect": entry.kind.effect,
            "lost worker": ON_LOST_WORKER[entry.kind.on_lost_worker],
        }
        for name, entry in sorted({**TABLE, **PREDICTED}.items())
    ]


def clusters() -> list[Row]:
    """All presets, and after them the devices that cluster files can name."""
    from geartrain.perf.cluster import list_devices, list_presets

    return [
        *(_row(preset.name, preset.summary, preset.source) for preset in list_presets()),
        *(_row(device.name, f"device: {device.summary}", device.source) for device in list_devices()),
    ]


def tasks() -> list[Row]:
    """All tasks with real data."""
    from geartrain.models.tasks import TASKS

    return [_row(name, first_line(kind), kind.source) for name, kind in sorted(TASKS.items())]


def workloads() -> list[Row]:
    """All shapes of models, and the configurations that are known by name; none is traced for it."""
    from geartrain.models import HF, PRESETS
    from geartrain.models.hf_known import KNOWN

    known = [
        _row(f"{HF}{name}", f"{entry.num_parameters:,} parameters", f"config.json of {name}")
        for name, entry in KNOWN.items()
    ]
    presets = [
        _row(name, f"{preset.num_parameters:,} parameters{_own_settings(preset.settings)}", preset.source)
        for name, preset in PRESETS.items()
    ]
    return sorted(presets + known, key=lambda row: row["name"])


def _own_settings(settings: Mapping[str, Any]) -> str:
    """Like "; settings: length=1024, attention=explicit|fused"."""
    shown = (f"{key}={'|'.join(value) if isinstance(value, tuple) else value}" for key, value in settings.items())
    return f"; options: {', '.join(shown)}" if settings else ""


LISTS: Mapping[str, Callable[[], list[Row]]] = {
    "strategies": strategies,
    "clusters": clusters,
    "tasks": tasks,
    "workloads": workloads,
}


def show(kind: str, as_json: bool) -> None:
    """Print one of the lists."""
    rows = LISTS[kind]()
    if as_json:
        print_json(rows)
        return
    if kind == "strategies":
        _show_by_effect(rows)
        return
    console = results()
    width = max(len(row["name"]) for row in rows)
    for row in rows:
        console.print(f"{row['name']:{width}}  {row['summary']}", markup=False, soft_wrap=True)
        console.print(f"{'':{width}}  source: {row['source']}", style="dim", markup=False, soft_wrap=True)


def _show_by_effect(rows: Sequence[Row]) -> None:
    from geartrain.training.core.strategy import EFFECTS

    console = results()
    width = max(len(row["name"]) for row in rows)
    for effect, meaning in EFFECTS.items():
        console.print(f"{effect}: {meaning}", style="bold", markup=False, soft_wrap=True)
        for row in rows:
            if row["effect"] == effect:
                console.print(f"  {row['name']:{width}}  {row['summary']}", markup=False, soft_wrap=True)
        console.print()
    going_on = ", ".join(row["name"] for row in rows if row["lost worker"] == "survives")
    console.print(f"If a worker fails, these continue with the others: {going_on}.", markup=False, soft_wrap=True)
    console.print("`geartrain strategies NAME` shows the update rule, cost, options and paper of one.", markup=False)


def first_line(value: Any) -> str:
    """The first line of a docstring, without a name and colon before it."""
    line = (inspect.getdoc(value) or "").split("\n")[0].rstrip(".")
    head, colon, rest = line.partition(": ")
    return rest if colon and head.strip("`").isidentifier() else line


def _row(name: str, summary: str, source: str) -> Row:
    return {"name": name, "summary": summary, "source": source}
