"""Finds the experiments and their recorded results by name."""

from __future__ import annotations

import difflib
import json
import re
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from geartrain.common.errors import UnknownNameError
from geartrain.papers.readme import paper_folder, paper_names, read_readme
from geartrain.papers.result import RecordedPapers, Reproduction

if TYPE_CHECKING:
    from geartrain.papers.shared.lab import Lab


_MIN_SIMILARITY = 0.75
"""High enough to suggest a paper only for a typing error, although many names end in "sgd"."""


def record_path(name: str) -> Path:
    """Return the file with the saved result of `geartrain reproduce` for the paper `name`. `make papers` writes it."""
    return paper_folder(name) / "record.json"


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
    for result in recorded_papers().results:
        if arxiv_number and arxiv_number[0] in re.findall(r"arXiv (\d+\.\d+)", result.paper.citation):
            return result.name
        uses_strategy = spelled.replace("-", "_") in result.paper.strategies
        # The result of a survey that uses FSDP must not pass for that of FSDP's own paper.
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
    """Import the experiment of the paper `name`, which defines `run(lab)` and needs PyTorch."""
    return import_module(f"geartrain.papers.{name.replace('-', '_')}.experiment")


def recorded_result(name: str) -> Reproduction:
    """Return the result that ships for the paper `name`: the numbers of its record, and the text of its README."""
    record = json.loads(record_path(name).read_bytes())
    record["name"] = name
    record["paper"] = asdict(read_readme(name).paper)
    return Reproduction.from_json(json.dumps(record))


def recorded_fingerprint(name: str) -> dict[str, float] | None:
    """Return the fingerprint of the code that made the paper's record, or None if it has no record yet."""
    if not record_path(name).is_file():
        return None
    fingerprint: dict[str, float] = json.loads(record_path(name).read_bytes())["fingerprint"]
    return fingerprint


def run_experiment(name: str, lab: Lab) -> Reproduction:
    """Run the experiment of the paper `name`."""
    paper = read_readme(name).paper
    findings = load_experiment(name).run(lab)
    return Reproduction(name=name, paper=paper, findings=findings, lr_scales=lab.lr_scales)


def recorded_papers() -> RecordedPapers:
    """Return the results that ship with geartrain, as `geartrain reproduce --list` shows them. This runs nothing.

    Example:
        >>> len(recorded_papers().results)
        42
    """
    return RecordedPapers([recorded_result(name) for name in paper_names() if record_path(name).is_file()])
