"""Reads a paper's README.md, the one source of what we say about the paper. CONTRIBUTING.md gives its form."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from geartrain.papers.shared.findings import PaperSetting
from geartrain.papers.shared.leaderboard.jobs import DENSE_FAMILIES, ModelFamily

PAPERS_FOLDER = Path(__file__).parent


@dataclass(frozen=True, kw_only=True)
class Readme:
    """What a README says. No experiment decides any of it, so a change needs no new record.

    Attributes:
        paper: The claim and the setting.
        finding: One sentence on what we found. Its page fills in the figures from the record.
        untested_strategies: Those of `paper.strategies` that the experiment does not run.
        idea: A paragraph that explains the method.
        example: Markdown with the commands that train with the method, or that apply a study's idea.
        when_to_use: A paragraph on the jobs that the method suits, and its limits.
        practice: Markdown with hints on using the method. Its links are relative to the README.
        baselines: The other papers whose strategies this one is compared with. It may use no others.
        trained_methods, predicted_methods: Its own strategies on the leaderboard, each as a `RankedMethod.space`.
        model_families: The kinds of model on the leaderboard that they are meant for.
    """

    paper: PaperSetting
    finding: str
    untested_strategies: tuple[str, ...]
    idea: str
    example: str
    when_to_use: str
    practice: str | None
    baselines: tuple[str, ...]
    trained_methods: tuple[str, ...]
    predicted_methods: tuple[str, ...]
    model_families: tuple[ModelFamily, ...]


def paper_names() -> list[str]:
    """Return the names of all papers, which are those of their folders with hyphens."""
    return sorted(path.parent.name.replace("_", "-") for path in PAPERS_FOLDER.glob("*/experiment.py"))


def paper_folder(name: str) -> Path:
    """Return the folder of the paper `name`, which has underscores for its hyphens."""
    return PAPERS_FOLDER / name.replace("-", "_")


def read_readme(name: str) -> Readme:
    """Read the README of the paper `name`.

    Raises:
        ValueError: If it lacks a required part, or has an invalid value.
    """
    path = paper_folder(name) / "README.md"
    try:
        return _parse(path.read_text(encoding="utf-8"))
    except KeyError as error:
        raise ValueError(f"{path}: {error} is missing or unknown; CONTRIBUTING.md gives the form") from None


def _parse(text: str) -> Readme:
    head, *bodies = text.split("\n## ")
    title, citation, fact_list = head.strip().split("\n\n")
    facts = dict(re.findall(r"^- (.+?): (.+)$", fact_list, re.MULTILINE))
    sections = {}
    for body in bodies:
        heading, _, paragraph = body.partition("\n")
        if heading in ("Try it", "In practice"):  # Code blocks, lists and tables need their line breaks.
            sections[heading] = paragraph.strip()
        else:
            sections[heading] = _unwrap(paragraph)

    paper = {
        "short_title": title.removeprefix("# "),
        "citation": _unwrap(citation),
        "topic": facts["Topic"],
        "implemented": facts["Implemented"],
        "strategies": _quoted_names(facts.get("Strategies", "")),
        "claim": sections["Claim"],
        "claim_source": facts["Source of the claim"],
        "trained": sections.get("What is trained"),
        "simulated": sections.get("What is simulated"),
        "assumed": sections["What we assumed"],
        "differences": sections["Differences from the paper"],
        "based_on": sections["What we read"],
        "setting": facts["Setting"],
        "real_speed": sections.get("On real processes"),
        "outside_code": sections.get("Outside code"),
    }
    readme = {
        "paper": paper,
        "finding": sections["What we found"],
        "untested_strategies": _quoted_names(facts.get("Not in the experiment", "")),
        "idea": sections["The idea"],
        "example": sections["Try it"],
        "when_to_use": sections["When to use it"],
        "practice": sections.get("In practice"),
        "baselines": _quoted_names(facts.get("Baselines from other papers", "")),
        "trained_methods": _quoted_names(facts.get("Trained on the leaderboard", "")),
        "predicted_methods": _quoted_names(facts.get("On the leaderboard", "")),
        "model_families": _quoted_names(facts.get("Leaderboard models", "")) or DENSE_FAMILIES,
    }
    return _README_ADAPTER.validate_python(readme)


def _unwrap(paragraph: str) -> str:
    return paragraph.strip().replace("\n", " ")


def _quoted_names(text: str) -> list[str]:
    return re.findall(r"`(.+?)`", text)


_README_ADAPTER = TypeAdapter(Readme)
