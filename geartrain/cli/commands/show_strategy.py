"""`geartrain strategies NAME`: the rule of one strategy, what it costs, when to use it, its settings and its source."""

from __future__ import annotations

import inspect
import re
import textwrap
from dataclasses import fields
from typing import Any

from geartrain.cli.output import print_json, results
from geartrain.strategies import PREDICTED, TABLE, parse
from geartrain.training.core.strategy import Equivalence, Strategy
from geartrain.training.core.strategy_format import written

ON_LOST_WORKER = {"survives": "survives", "restarts": "restarts from checkpoint", "ends": "ends"}
ON_RESIZE = {
    "equal": "resumes from a checkpoint",
    "own": "resumes from a checkpoint; new workers copy the state of a peer",
    "parts": "resumes from a checkpoint; each worker loads its part of the model",
    "refused": "not possible: each worker has state of its own",
}

NEEDS = {
    "any_source": "receives from whichever worker sends first",
    "lanes": "communicates in the background while it computes",
    "data_dependent": "what is sent depends on gradient values: trains only, no simulation of timing alone",
    "attachable": "works in your own training loop (`geartrain.attach`)",
    "closure": "your loop has to call `optimizer.step(closure)`",
    "ordered_model": "the model has to consist of blocks, one after another",
    "modules": "needs the model's modules: no simulation of timing alone",
    "timed": "measures times while it runs and adapts to them",
    "own_samples": "time decides how many samples a step has, not the global batch size",
    "adding_switch": "needs a switch that adds numbers",
}
"""What the fields of `Needs` mean to a user."""

_HEADING = re.compile(r"^(Args|Example|Source|Attributes):")
_SETTING = re.compile(r"^    (\w+(?:, \w+)*): ")


def show(text: str, as_json: bool) -> None:
    """Print what a strategy, `name` or `name:key=value,...`, says of itself."""
    strategy = parse(text)
    told = describe(strategy)
    if as_json:
        print_json(told)
        return
    console = results()
    console.print(f"{told['strategy']}  {told['summary']}", markup=False, soft_wrap=True)
    console.print(f"paper: {told['paper']}", style="dim", markup=False, soft_wrap=True)
    for name in ("rule", "cost", "when to use"):
        if told[name]:  # a strategy of one's own may leave parts out
            console.print(f"\n{name}", style="bold")
            console.print(_indented(told[name]), markup=False, soft_wrap=True)
    console.print("\nsettings" if told["options"] else "\nno options", style="bold")
    for name, setting in told["options"].items():
        console.print(f"  {name} = {setting['value']}", markup=False, soft_wrap=True)
        meaning = textwrap.wrap(setting["meaning"], min(console.width, 120) - 6)
        console.print(_indented("\n".join(meaning), 6), style="dim", markup=False, soft_wrap=True)
    if told["equivalences"]:
        console.print("\nsame weights", style="bold")
        console.print(_indented("\n".join(told["equivalences"])), markup=False, soft_wrap=True)
    console.print(f"\nif a worker fails: {told['lost worker']}", markup=False, soft_wrap=True)
    console.print(f"with another number of workers: {told['resize']}", markup=False, soft_wrap=True)
    if told["needs"]:
        console.print("\nin your program and on your cluster", style="bold")
        console.print(_indented("\n".join(NEEDS[need] for need in told["needs"])), markup=False, soft_wrap=True)
    if told["source"]:  # what a docstring says beside `paper`
        console.print(f"\nsource: {told['source']}", style="dim", markup=False, soft_wrap=True)


def describe(strategy: Strategy) -> dict[str, Any]:
    """All that is shown, by name: texts are those of the class's docstring."""
    body, sections = _parts(strategy)
    costs = next((at for at, text in enumerate(body) if text.startswith("Costs")), len(body))
    uses = next((at for at, text in enumerate(body) if at > costs and text.startswith("Use")), len(body))
    meanings = _meanings(sections.get("Args", ""))
    settings = {name: {"value": value, "meaning": meanings.get(name, "")} for name, value in written(strategy).items()}
    known = {**TABLE, **PREDICTED}
    needs = [field.name for field in fields(strategy.needs) if getattr(strategy.needs, field.name)]
    return {
        "strategy": str(strategy),
        "summary": known[strategy.name].summary if strategy.name in known else "a strategy of your own",
        "paper": str(strategy.paper),
        "rule": "\n\n".join(body[:costs]),
        "cost": "\n\n".join(body[costs:uses]),
        "when to use": "\n\n".join(body[uses:]),
        "options": settings,
        "equivalences": _limits(strategy),
        "lost worker": ON_LOST_WORKER[strategy.on_lost_worker],
        "resize": ON_RESIZE[strategy.on_resize],
        "needs": needs,
        "source": " ".join(sections.get("Source", "").split()),
    }


def _parts(strategy: Strategy) -> tuple[list[str], dict[str, str]]:
    """The paragraphs of the docstring that stand under no heading, and those that do."""
    body, sections = [], {}
    for paragraph in (inspect.getdoc(type(strategy)) or "").split("\n\n"):
        heading = _HEADING.match(paragraph)
        if heading:
            sections[heading[1]] = paragraph[heading.end() :].lstrip(" ").lstrip("\n")
        else:
            body.append(paragraph)
    return body, sections


def _meanings(text: str) -> dict[str, str]:
    """Setting -> what it means, of the lines under Args; several may share a meaning."""
    found: dict[str, list[str]] = {}
    lines: list[str] = []
    for line in text.splitlines():
        setting = _SETTING.match(line)
        if setting:
            lines = []
            found.update(dict.fromkeys(setting[1].split(", "), lines))
            line = line[setting.end() :]
        lines.append(line.strip())
    return {name: " ".join(lines) for name, lines in found.items()}


def _limits(strategy: Strategy) -> list[str]:
    """Which settings give the same weights, and whether one worker is the plain loop."""
    found = [_limit(limit) for limit in strategy.equivalences()]
    alone = f"{type(strategy)()} and single with 1 worker(s)"
    return found if not strategy.plain_alone or alone in found or strategy.name == "single" else [*found, alone]


def _limit(limit: Equivalence) -> str:
    only = f" with {limit.num_workers} worker(s)" if limit.num_workers else ""
    rounding = ", up to rounding" if limit.relation == "close" else ""
    return f"{limit.special} and {limit.other}{only}{rounding}"


def _indented(text: str, by: int = 2) -> str:
    return "\n".join(" " * by + line if line else line for line in text.splitlines())
