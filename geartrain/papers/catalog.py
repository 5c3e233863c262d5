"""Finds the experiments and their recorded results by name."""

from __future__ import annotations

import pkgutil
import re
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from geartrain.common.errors import UnknownNameError
from geartrain.papers import experiments
from geartrain.papers.result import RecordedVerdicts, Reproduction

if TYPE_CHECKING:
    from geartrain.papers.lab import Lab

RECORDED_FOLDER = Path(__file__).with_name("recorded")
"""Holds the saved result of `geartrain reproduce` for each paper. `make papers` writes it."""


def paper_names() -> list[str]:
    """Return the names of all papers, which are those of their modules with hyphens."""
    return sorted(module.name.replace("_", "-") for module in pkgutil.iter_modules(experiments.__path__))


def find_paper(name: str) -> str:
    """Return the paper's name, given that, its arXiv number or one of its strategies. Raises `UnknownNameError`."""
    spelled = name.strip().lower().replace("_", "-")
    if spelled in paper_names():
        return spelled
    matches = []
    for result in recorded_verdicts().results:
        arxiv_numbers = re.findall(r"arXiv (\d+\.\d+)", result.paper.citation)
        if spelled in arxiv_numbers or spelled.replace("-", "_") in result.paper.strategies:
            matches.append(result.name)
    if len(matches) != 1:
        raise UnknownNameError("paper", name, matches or paper_names())
    return matches[0]


def run_experiment(name: str, lab: Lab) -> Reproduction:
    """Run the experiment of the paper `name`."""
    module = import_module(f"{experiments.__name__}.{name.replace('-', '_')}")
    return Reproduction(name=name, paper=module.PAPER, findings=module.run(lab), full=lab.length == "full")


def recorded_verdicts() -> RecordedVerdicts:
    """Return the results that ship with geartrain, as `geartrain reproduce --list` shows them. This runs nothing.

    Example:
        >>> len(recorded_verdicts().results)
        42
    """
    results = [Reproduction.from_json(path.read_bytes()) for path in RECORDED_FOLDER.glob("*.json")]
    return RecordedVerdicts(sorted(results, key=lambda result: result.name))
