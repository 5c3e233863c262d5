"""Generates the table of papers, and a page for each, from the recorded results of their experiments."""

import re
from typing import get_args

from geartrain.papers.catalog import recorded_verdicts
from geartrain.papers.readme import read_readme
from geartrain.papers.result import Reproduction
from geartrain.papers.shared import checks
from geartrain.papers.shared.findings import ResultTable, Topic
from geartrain.papers.shared.intervals import CONFIDENCE
from tests import leaderboard_docs
from tests.docs.markdown import generated_block, markdown_table

TITLE_PAPERS = {
    "gear-training": "Gear Training: A new way to implement high-performance model-parallel training",
    "ps-p2p-ring": "Performance Analysis and Comparison of Distributed Machine Learning Systems",
}
"""The papers that the project started from. They come first, under their full titles."""

INTRODUCTION = """\
# The 42 papers

Each paper's page explains its idea, gives a command to try, says when to use it, and shows the evidence. The
[leaderboard](leaderboard.md) compares the methods with each other. Each paper also has an experiment that tests its own
claim, which you can repeat:

```bash
geartrain reproduce stanza
```

An experiment that only simulates takes a few minutes at most. One that trains takes up to half an hour on one core.

Step times come from a simulation of the paper's full-size job, and learning from a real but small task. So an effect
that we do not see does not refute the paper. One headline claim decides each verdict, including the quality that it
promises. The paper's page has the other results."""

METHOD = f"""\
## How we test a paper

**Fidelity** says whether our code is the authors' method. It *matches outside code* if a test compares it with the
outputs of another implementation, and the table says which part. It *follows the paper's text* if we could read the
method but compared no outputs. Otherwise it is *our reading*, often of the abstract alone.

**Effect** says whether our experiment shows the headline claim. Training uses three or more seeds, and "CI" is the
{CONFIDENCE:.0%} confidence interval from Student's t distribution. Simulated times have no interval.

- *Seen:* we find {checks.MIN_SHARE_OF_GAIN:.0%} of the published gain, or {checks.MIN_GAIN - 1:.0%} if there is no
  figure, and the interval excludes a tie. For quality, the whole interval is within the margin. Of a set of figures, we
  predict {checks.SHARE_THAT_AGREES:.0%}.
- *Larger than published:* over {checks.MAX_OVER_PUBLISHED} times the paper's ratio. Our baseline may be too weak.
- *Smaller than published* or *not seen:* the whole interval falls short, with or without an estimated gain.
- *Inconclusive:* the interval is too wide, or the experiment is too short or unfair. The page says which.
- *Not testable here:* it needs hardware that we lack, or software that we do not model.

"Our setting" marks models, clusters or baselines that we recalled or chose. Each method's learning rate is tuned. A
method that misses a target trains again with ever longer schedules, until it has had its baseline's time.

Processors round differently, and training amplifies the difference. So `reproduce` can reach another verdict if a
result is close to a threshold. Wherever that happened to us, we raised the number of seeds to eight.

Most experiments ran before we chose their headline claims and these rules. Where a method has changed since, we
retrain it at its recorded learning rate, and keep the results of unchanged baselines.

Each record holds a fingerprint of the behavior of its methods and its experiment, which a test recomputes.

geartrain also has [strategies from other papers](strategies/index.md), such as FSDP, DiLoCo and PowerSGD."""


def generate_pages() -> dict[str, str]:
    """Return the text of each page, by its path in docs/."""
    pages = {"reference/papers.md": overview_page(), "reference/leaderboard.md": leaderboard_docs.generate_page()}
    for result in recorded_verdicts().results:
        pages[f"reference/papers/{result.name}.md"] = paper_page(result)
    return {page: re.sub(r"(\d)%", r"\1 %", text) + "\n" for page, text in pages.items()}


def overview_page() -> str:
    recorded = recorded_verdicts()
    parts = [f"{recorded.summary} [The last section](#how-we-test-a-paper) explains these words."]
    groups = {"The two title papers": [result for result in recorded.results if result.name in TITLE_PAPERS]}
    others = [result for result in recorded.results if result.name not in TITLE_PAPERS]
    for topic in get_args(Topic):
        groups[topic.capitalize()] = [result for result in others if result.paper.topic == topic]
    for heading, results in groups.items():
        rows = [verdict_row(result) for result in results]
        parts.append(f"## {heading}")
        parts.append(markdown_table(["paper", "effect", "fidelity"], rows))
    return "\n\n".join([INTRODUCTION, generated_block("\n\n".join(parts)), METHOD])


def page_title(result: Reproduction) -> str:
    return TITLE_PAPERS.get(result.name, result.paper.short_title)


def verdict_row(result: Reproduction) -> list[str]:
    link = f"[{page_title(result)}](papers/{result.name}.md)"
    return [link, result.effect_with_parts, result.fidelity_with_part]


def check_table(shown: list[checks.ClaimCheck], stated_reason: str | None = None) -> str:
    rows = []
    for check in shown:
        name = f"**{check.part}:** {check.name}" if check.part else check.name
        measured = check.measured
        if check.reason not in (None, stated_reason):
            measured += f"; {check.reason}"
        rows.append([name, check.published, measured, check.effect])
    return markdown_table(["check", "paper", "ours", "effect"], rows)


def result_summary(result: Reproduction) -> str:
    """Return a paper's claim, what we found and the figure, for its own page and those of its strategies."""
    verdict = f"**{result.effect_with_scope}.**"
    if reason := result.findings.weakest_check.reason:
        verdict += f" {reason[0].upper()}{reason[1:]}."
    parts = [
        f"**Claim:** {result.paper.claim} Source: {result.paper.claim_source}.",
        verdict,
        check_table(result.findings.claimed_checks, reason),
        f"<!-- figure: {result.name} -->",  # drawn by docs/paper_figures.py
        f"**Fidelity:** {result.fidelity_summary} {result.paper.differences}",
    ]
    return "\n\n".join(parts)


def comparison_section(result: Reproduction) -> list[str]:
    """Return the measurements against common practice, or nothing if there are none."""
    parts = []
    if result.findings.today is not None:
        table = result.findings.today.as_table()
        parts.append(markdown_table(table.headers, table.rows))
    if result.gain_plot() is not None:
        parts.append(f"<!-- gain: {result.name} -->")  # drawn by docs/paper_figures.py
    if tables := leaderboard_docs.method_tables(result.paper.strategies):
        parts += [*tables, "The [leaderboard](../leaderboard.md) describes these networks and settings."]
    if not parts:
        return []
    return ["### Compared with common practice", "These times are simulated or predicted.", *parts]


def paper_page(result: Reproduction) -> str:
    paper = result.paper
    readme = read_readme(result.name)
    setting = {
        "Strategies": ", ".join(f"[`{name}`](../strategies/{name}.md)" for name in paper.strategies),
        "Trained": paper.trained,
        "Simulated": paper.simulated,
        "Assumed": paper.assumed,
        "Based on": paper.based_on if result.fidelity == "matches outside code" else None,
        "Code": f"`geartrain/papers/{result.name.replace('-', '_')}/experiment.py`",
    }
    parts = [
        paper.citation,
        "## The idea",
        readme.idea,
        "## Try it",
        readme.example,
        "## When to use it",
        readme.when_to_use,
        "## The evidence",
        result_summary(result),
    ]
    if others := [check for check in result.findings.checks if check.part is None]:
        parts += ["### Other results", "These do not decide the verdict.", check_table(others)]
    if paper.real_speed:
        parts += ["### On real processes", paper.real_speed]
    parts += [
        *comparison_section(result),
        "### The experiment",
        f"`geartrain reproduce {result.name}` runs it. See [how we test a paper](../papers.md#how-we-test-a-paper).",
        "\n".join(f"- **{label}:** {text}" for label, text in setting.items() if text),
        *dict.fromkeys(map(result_table, result.findings.tables)),  # Two recipes may have the same sources.
    ]
    return f"# {page_title(result)}\n\n" + generated_block("\n\n".join(parts))


def result_table(table: ResultTable) -> str:
    """Return a table without its empty columns, which would crowd the others on a phone."""
    columns = [column for column in zip(table.headers, *table.rows, strict=True) if set(column[1:]) != {"-"}]
    headers, *rows = zip(*columns, strict=True)
    return f"{table.title}:\n\n{markdown_table(headers, rows)}"
