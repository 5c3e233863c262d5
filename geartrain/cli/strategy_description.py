"""Implements `geartrain list strategies NAME`: shows a strategy's update rule, cost, uses, options and source."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from geartrain.cli.output import print_json, print_text
from geartrain.common.terminal_text import TERMINAL_WIDTH, wrap_text
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.formatting import format_options
from geartrain.core.strategy import Strategy
from geartrain.strategies import STRATEGY_REGISTRY

LOST_WORKER_DESCRIPTIONS = {
    "survives": "the run ends and can be resumed; in a simulation, the others continue",
    "restarts": "the run ends and can be resumed",
    "ends": "the run ends",
}
WORKER_RESIZE_DESCRIPTIONS = {
    "equal": "resumes from a checkpoint",
    "own": "resumes from a checkpoint; new workers copy the state of a peer",
    "parts": "resumes from a checkpoint; each worker loads its part of the model",
    "refused": "not possible: each worker has state of its own",
}

REQUIREMENT_DESCRIPTIONS = {
    "data_dependent": "what is sent depends on gradient values: trains only, no simulation of timing alone",
    "real_batches": "traces the model on real batches: trains only, no simulation of timing alone",
    "attachable": "works in your own training loop (`geartrain.attach`)",
    "closure": "your loop has to call `optimizer.step(closure)`",
    "whole_model": "it cannot run across the replicas of a sharded model",
    "position_dependent": "on a sharded model, the result depends on the layout",
    "sequential_model": "the model has to consist of blocks, one after another",
    "modules": "needs the model's modules: no simulation of timing alone",
    "uneven_replicas": "pipeline stages may have different numbers of replicas",
    "timing_dependent": "measures times while it runs and adapts to them",
    "dynamic_batch_size": "time decides how many samples a step has, not the global batch size",
    "aggregating_switch": "needs a switch that adds numbers",
    "one_machine": "all workers have to be on one machine",
}
"""User-facing descriptions of the fields of `Requirements`."""

_DOCSTRING_HEADING_PATTERN = re.compile(r"^(Args|Example|Source|Attributes):")
_OPTION_LINE_PATTERN = re.compile(r"^    (\w+(?:, \w+)*): ")


def show_strategy(info: Mapping[str, Any], as_json: bool, details: bool) -> None:
    """Print the result of `describe_strategy`."""
    if as_json:
        print_json(info)
        return
    print_text(f"{info['strategy']}: {info['summary']}", "bold")
    options = [f"  {name} = {o['value']}\n{wrap_text(o['meaning'], ' ' * 6)}" for name, o in info["options"].items()]
    sections = {
        "When to use it": _reflow_docstring(info["when to use"]),
        "Algorithm": _reflow_docstring(info["rule"]),
        "Options": "\n".join(options),
    }
    if details:
        properties = [
            f"if a worker fails: {info['lost worker']}",
            f"with another number of workers: {info['resize']}",
            *(REQUIREMENT_DESCRIPTIONS[requirement] for requirement in info["needs"]),
        ]
        sections |= {
            "Cost": _reflow_docstring(info["cost"]),
            "Same weights": textwrap.indent("\n".join(info["equivalences"]), "  "),
            "Properties": textwrap.indent("\n".join(properties), "  "),
            "Source": wrap_text(f"{info['paper']}\n{info['source']}".strip(), "  "),
        }
    for heading, text in sections.items():
        if text:  # user-defined strategies may omit sections
            print_text(f"\n{heading}", "bold")
            print_text(text)
    if not details:
        print_text("\n--details adds its cost, properties and paper.", "dim")


def describe_strategy(strategy: Strategy) -> dict[str, Any]:
    """Return a strategy's documentation as a dict, with the text taken from its class docstring."""
    body, sections = _split_docstring(type(strategy))
    cost_start = _find_paragraph(body, "Costs", 0)
    usage_start = _find_paragraph(body, "Use", cost_start + 1)
    option_docs = _collect_option_docs(type(strategy))
    options = {
        name: {"value": value, "meaning": option_docs.get(name, "")} for name, value in format_options(strategy).items()
    }
    registry = STRATEGY_REGISTRY
    requirements = [field.name for field in fields(strategy.requirements) if getattr(strategy.requirements, field.name)]
    return {
        "strategy": str(strategy),
        "summary": registry[strategy.name].summary if strategy.name in registry else "a strategy of your own",
        "paper": str(strategy.paper),
        "effect": strategy.effect,
        "rule": "\n\n".join(body[:cost_start]),
        "cost": "\n\n".join(body[cost_start:usage_start]),
        "when to use": "\n\n".join(body[usage_start:]),
        "options": options,
        "equivalences": _describe_equivalences(strategy),
        "lost worker": _describe_lost_worker(strategy),
        "resize": WORKER_RESIZE_DESCRIPTIONS[strategy.on_resize],
        "needs": requirements,
        "source": " ".join(sections.get("Source", "").split()),
    }


def _collect_option_docs(strategy_class: type) -> dict[str, str]:
    """Return the description of each option, from the `Args:` of the class or else of its nearest base class."""
    option_docs: dict[str, str] = {}
    for base in reversed(strategy_class.__mro__):
        _, sections = _split_docstring(base)
        option_docs.update(_parse_option_docs(sections.get("Args", "")))
    return option_docs


def _find_paragraph(paragraphs: list[str], first_word: str, start: int) -> int:
    """Return the index of the first paragraph from `start` on that begins with `first_word`, or else their number."""
    for index in range(start, len(paragraphs)):
        if paragraphs[index].startswith(first_word):
            return index
    return len(paragraphs)


def _split_docstring(strategy_class: type) -> tuple[list[str], dict[str, str]]:
    """Split a class's docstring into body paragraphs and sections keyed by heading."""
    body = []
    sections = {}
    for paragraph in (inspect.getdoc(strategy_class) or "").split("\n\n"):
        heading = _DOCSTRING_HEADING_PATTERN.match(paragraph)
        if heading:
            sections[heading[1]] = paragraph[heading.end() :].lstrip(" ").lstrip("\n")
        else:
            body.append(paragraph)
    return body, sections


def _parse_option_docs(text: str) -> dict[str, str]:
    """Parse an `Args:` section into a description per option. Several options may share an entry."""
    lines_by_option: dict[str, list[str]] = {}
    lines: list[str] = []
    for line in text.splitlines():
        match = _OPTION_LINE_PATTERN.match(line)
        if match:
            lines = []
            lines_by_option.update(dict.fromkeys(match[1].split(", "), lines))
            line = line[match.end() :]
        lines.append(line.strip())
    return {name: " ".join(lines) for name, lines in lines_by_option.items()}


def _describe_lost_worker(strategy: Strategy) -> str:
    simulated = "survives" if strategy.can_skip_steps else strategy.on_lost_worker
    if not strategy.supports_elastic:
        return LOST_WORKER_DESCRIPTIONS[simulated]
    also = " or in a simulation" if simulated == "survives" else ""
    return f"the run ends and can be resumed; with --join{also}, the others continue"


def _describe_equivalences(strategy: Strategy) -> list[str]:
    """Return one line per configuration in which the strategy gives the same weights as another."""
    descriptions = [_describe_equivalence(equivalence) for equivalence in Claims.of(strategy).equivalences()]
    single_worker_case = f"{type(strategy)()} and single with 1 worker(s)"
    if (
        Claims.of(strategy).matches_single_process
        and strategy.name != "single"
        and single_worker_case not in descriptions
    ):
        descriptions.append(single_worker_case)
    return descriptions


def _describe_equivalence(equivalence: Equivalence) -> str:
    workers_note = f" with {equivalence.num_workers} worker(s)" if equivalence.num_workers else ""
    rounding = ", up to rounding" if equivalence.relation == "close" else ""
    return f"{equivalence.special_case} and {equivalence.reference}{workers_note}{rounding}"


def _reflow_docstring(text: str) -> str:
    """Refill the prose of a docstring for the terminal, and keep the line structure of its indented pseudo-code."""
    blocks = []
    for block in text.split("\n\n"):
        if block.startswith(" "):
            blocks.append("\n".join(_fit_pseudo_code(line) for line in block.split("\n")))
        else:
            blocks.append(wrap_text(re.sub(r"\n(?![ *-])", " ", block), "  "))
    return "\n\n".join(blocks)


def _fit_pseudo_code(line: str) -> str:
    """Move the last column of a long line, usually a comment, to a line of its own."""
    columns = re.fullmatch(r"( *)(\S.{12,}\S) {3,}(\S.*)", line)
    if len(line) <= TERMINAL_WIDTH or not columns:
        return line
    return f"{columns[1]}{columns[2]}\n{wrap_text(columns[3], columns[1] + ' ' * 8)}"
