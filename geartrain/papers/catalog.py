"""Finds the experiments and their recorded results by name."""

from __future__ import annotations

import difflib
import pkgutil
import re
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from geartrain.common.errors import UnknownNameError
from geartrain.papers import experiments
from geartrain.papers.result import RecordedVerdicts, Reproduction

if TYPE_CHECKING:
    from geartrain.papers.lab import Lab

RECORDED_FOLDER = Path(__file__).with_name("recorded")
"""Holds the saved result of `geartrain reproduce` for each paper. `make papers` writes it."""

_MIN_SIMILARITY = 0.75
"""High enough to suggest a paper only for a typing error, although many names end in "sgd"."""


def paper_names() -> list[str]:
    """Return the names of all papers, which are those of their modules with hyphens."""
    return sorted(module.name.replace("_", "-") for module in pkgutil.iter_modules(experiments.__path__))


def find_paper(name: str) -> str:
    """Return the paper's name, given that, its arXiv number or link, or the strategy that it is named after.

    Raises:
        UnknownNameError: If there is no such paper. It names those that use such a strategy or have a similar name.
    """
    spelled = name.strip().lower().replace("_", "-")
    if spelled in paper_names():
        return spelled
    arxiv_number = re.search(r"\d+\.\d+", spelled)
    related = []
    for result in recorded_verdicts().results:
        if arxiv_number and arxiv_number[0] in re.findall(r"arXiv (\d+\.\d+)", result.paper.citation):
            return result.name
        uses_strategy = spelled.replace("-", "_") in result.paper.strategies
        # The verdict on a survey that uses FSDP must not pass for one on FSDP's own paper.
        if uses_strategy and result.name.startswith(spelled):
            return result.name
        if uses_strategy or spelled in re.findall(r"\w+", result.paper.short_title.lower()):
            related.append(result.name)

    suggestions = related or difflib.get_close_matches(spelled, paper_names(), cutoff=_MIN_SIMILARITY)
    advice = "`geartrain reproduce --list` names the papers with an experiment"
    if suggestions:
        advice = f"closest: {', '.join(suggestions)}\n  {advice}"
    raise UnknownNameError("paper", name, paper_names(), advice)


def load_experiment(name: str) -> ModuleType:
    """Import the module of the paper `name`, which needs PyTorch."""
    return import_module(f"{experiments.__name__}.{name.replace('-', '_')}")


def recorded_result(name: str) -> Reproduction:
    """Return the result that ships for the paper `name`."""
    return Reproduction.from_json((RECORDED_FOLDER / f"{name}.json").read_bytes())


def run_experiment(name: str, lab: Lab) -> Reproduction:
    """Run the experiment of the paper `name`."""
    module = load_experiment(name)
    findings = module.run(lab)
    full = lab.length == "full"
    return Reproduction(name=name, paper=module.PAPER, findings=findings, full=full, lr_scales=lab.lr_scales)


def recorded_verdicts() -> RecordedVerdicts:
    """Return the results that ship with geartrain, as `geartrain reproduce --list` shows them. This runs nothing.

    Example:
        >>> len(recorded_verdicts().results)
        42
    """
    results = [Reproduction.from_json(path.read_bytes()) for path in RECORDED_FOLDER.glob("*.json")]
    return RecordedVerdicts(sorted(results, key=lambda result: result.name))
