"""Lays out `--help`: commands grouped by job, options grouped by topic, and examples that can be pasted."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping
from typing import Any

from geartrain.common.terminal_text import format_two_column_entry, wrap_text

_UNGROUPED = "Other options"
_OPTION_GROUPS = {
    "Arguments": "",
    "Model and strategy": "config task workload strategy strategies framework layer-groups",
    "Settings": "lora qlora lora-rank seq-len image-size dtype optimizer micro-batch gradient-checkpointing fused-loss",
    "Hardware": "gpu cluster workers bandwidth engine device compile",
    "Training": "steps epochs batch batch-per-worker batch-split seed seeds lr-scale lr-scales one-worker-budget",
    "Goals": "target-loss target-metric budget",
    "Evaluation": "evaluate evaluate-every keep-best count-evaluation",
    "Timing": "compute simulate measured-step-time",
    "Resuming and failures": "checkpoint-every keep-checkpoints background-checkpoints resume trust timeout",
    "Output": "out to log-to log-every plot keep-models profile trace overwrite details json verbose",
    _UNGROUPED: "",
}
_GROUP_BY_FLAG = {f"--{name}": group for group, names in _OPTION_GROUPS.items() for name in names.split()}
_MAX_NAME_WIDTH = 22


def format_command_help(command: Any, ctx: Any, subcommands: Mapping[str, Mapping[str, str]]) -> str:
    """Return the help page of a Typer command or group. `subcommands` holds summaries by heading and name."""
    options: dict[str, dict[str, str]] = {group: {} for group in _OPTION_GROUPS}
    for param in command.get_params(ctx):
        if record := param.get_help_record(ctx):
            text = re.sub(r"\[(default: .*|required)\]$", r"(\1)", " ".join(record[1].split()))
            if param.param_type_name == "option":
                options[_GROUP_BY_FLAG.get(max(param.opts, key=len), _UNGROUPED)][record[0]] = text
            else:
                options["Arguments"][param.metavar] = text
    usage = ["Usage:", ctx.command_path]
    if subcommands:
        usage.append("COMMAND")
    usage.append("[OPTIONS]")
    usage += [param.metavar for param in command.params if param.param_type_name != "option"]

    blocks = [" ".join(usage)]
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        blocks.append(wrap_text(" ".join(paragraph.split())))
    blocks += _format_help_sections(subcommands)
    blocks += _format_help_sections(options)
    blocks.append(wrap_text(command.epilog or ""))
    return "\n\n".join(blocks)


def _format_help_sections(sections: Mapping[str, Mapping[str, str]]) -> Iterable[str]:
    longest_name = max((len(name) for rows in sections.values() for name in rows), default=0)
    width = min(_MAX_NAME_WIDTH, longest_name) + 2
    for heading, rows in sections.items():
        if rows:
            entries = [format_two_column_entry(f"  {name}", text, width) for name, text in rows.items()]
            yield "\n".join([f"{heading}:", *entries])
