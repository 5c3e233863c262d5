"""Generates the table of papers, and a page for each, from the recorded results of their experiments."""

import re
from typing import get_args

from geartrain.papers.catalog import recorded_papers
from geartrain.papers.readme import read_readme
from geartrain.papers.result import Reproduction
from geartrain.papers.shared.estimates import PaperEstimate
from geartrain.papers.shared.findings import ResultTable, Topic
from geartrain.papers.shared.intervals import CONFIDENCE
from tests import leaderboard_docs, strategy_docs
from tests.docs.markdown import generated_block, markdown_table

TITLE_PAPERS = {
    "gear-training": "Gear Training: A new way to implement high-performance model-parallel training",
    "ps-p2p-ring": "Performance Analysis and Comparison of Distributed Machine Learning Systems",
}
"""The papers that the project started from. They come first, under their full titles."""

INTRODUCTION = """\
# The 42 papers

The tables put our number beside the paper's, if we could read one. The last column gives the same quantity for the
nearest simple method in our experiment. Higher is better unless a row says otherwise. Each paper's page explains its
idea, gives a command to try, and has the other results. To choose a method for your own job, start with the
[leaderboard](leaderboard.md).

Nothing ran on a GPU, and our tasks are small, so a difference does not refute a paper. Our numbers are of three kinds:

- **Measured:** counted or timed in real training.
- **Simulated:** real training gives the steps, and the simulator gives their time.
- **Predicted:** it follows from our own cost model. Nothing is trained for it, or formulas give the step time."""

METHOD = f"""\
## How we test a paper

To repeat an experiment and print its row, run:

```bash
geartrain reproduce stanza
```

One that only simulates takes a few minutes at most. One that trains takes up to half an hour on one core.

Step times are those of the paper's full-size job, and learning is that of a real but small task. Training uses three or
more seeds, and "CI" is the {CONFIDENCE:.0%} confidence interval from Student's t distribution. Ratios have geometric
means. Simulated step times have no interval. Processors round differently, and training amplifies that, so a new run
may fall outside an interval.

Each method's learning rate is tuned. A method that misses a target trains again with ever longer schedules, until it
has had its baseline's time. A simple baseline of 1x means that the paper's own baseline is the simplest that we ran.

We chose most headline quantities after the experiments had run. Where a method has changed since, we retrain it at its
recorded learning rate, and keep the results of unchanged baselines. Each record holds a fingerprint of the behavior of
its methods and its experiment, which a test recomputes.

geartrain also has [strategies from other papers](strategies/index.md), such as FSDP, DiLoCo and PowerSGD."""

ROW_HEADERS = ["ours", "the paper's", "simple baseline"]


def generate_pages() -> dict[str, str]:
    """Return the text of each page, by its path in docs/."""
    pages = {"reference/papers.md": overview_page(), "reference/leaderboard.md": leaderboard_docs.generate_page()}
    for result in recorded_papers().results:
        pages[f"reference/papers/{result.name}.md"] = paper_page(result)
    return {page: re.sub(r"(\d)%", r"\1 %", text) + "\n" for page, text in pages.items()}


def overview_page() -> str:
    results = recorded_papers().results
    methods = [result for result in results if result.findings.headline]
    groups = {"The two title papers": [result for result in methods if result.name in TITLE_PAPERS]}
    others = [result for result in methods if result.name not in TITLE_PAPERS]
    for topic in get_args(Topic):
        groups[topic.capitalize()] = [result for result in others if result.paper.topic == topic]
    parts = []
    for heading, group in groups.items():
        if group:
            rows = [index_row(result) for result in group]
            parts += [f"## {heading}", results_table(["paper and quantity", *ROW_HEADERS], rows)]
    parts += ["## Surveys and studies", "These report trends, so we show a figure instead of one number."]
    for result in results:
        if result not in methods:
            claim = f"**Claim:** {result.paper.claim} Our figure is {result.findings.basis}."
            parts += [f"### {page_link(result)}", with_small_print(claim, sources(result))]
            parts.append(f"<!-- figure: {result.name} -->")
    return "\n\n".join([INTRODUCTION, generated_block("\n\n".join(parts)), METHOD])


def page_title(result: Reproduction) -> str:
    return TITLE_PAPERS.get(result.name, result.paper.short_title)


def page_link(result: Reproduction) -> str:
    return f"[{page_title(result)}](papers/{result.name}.md)"


def sources(result: Reproduction) -> str:
    return f"*Implemented:* {result.paper.implemented}. *We read:* {lower_first(result.paper.based_on)}"


def lower_first(text: str) -> str:
    return text[0].lower() + text[1:]


def with_small_print(text: str, *lines: str) -> str:
    return text + "".join(f"<br><small>{line}</small>" for line in lines if line)


def results_table(headers: list[str], rows: list[list[str]]) -> str:
    """Return a table whose columns have the widths of site.css."""
    return f'<div class="results" markdown>\n\n{markdown_table(headers, rows)}\n\n</div>'


def row_cells(result: Reproduction) -> list[str]:
    """Return the cells under `ROW_HEADERS`."""
    headline = result.findings.headline
    baseline = result.findings.baseline
    return [
        with_small_print(f"**{headline.value_text}**", headline.interval_text, result.findings.basis),
        headline.published_text,
        with_small_print(baseline.value_text, baseline.interval_text, baseline.name),
    ]


def quantity(estimate: PaperEstimate) -> str:
    return f"{estimate.name} ({estimate.note})" if estimate.note else estimate.name


def index_row(result: Reproduction) -> list[str]:
    subject = f"**{page_link(result)}:** {quantity(result.findings.headline)}"
    return [with_small_print(subject, sources(result)), *row_cells(result)]


def evidence_section(result: Reproduction) -> list[str]:
    """Return a paper's claim, our numbers and the figure."""
    findings = result.findings
    parts = [f"**Claim:** {result.paper.claim} Source: {result.paper.claim_source}."]
    if findings.headline:
        parts.append(results_table(["quantity", *ROW_HEADERS], [[quantity(findings.headline), *row_cells(result)]]))
    else:
        parts.append(f"Our results are {findings.basis}: they follow from our own cost model.")
    rows = []
    for estimate in findings.others:
        ours = with_small_print(estimate.value_text, estimate.interval_text)
        rows.append([quantity(estimate), ours, estimate.published_text])
    figure = f"<!-- figure: {result.name} -->"  # drawn by docs/paper_figures.py
    title = "other results" if findings.headline else "results"
    return [*parts, figure, markdown_table([title, *ROW_HEADERS[:2]], rows)]


def paper_page(result: Reproduction) -> str:
    paper = result.paper
    readme = read_readme(result.name)
    links = [f"[`{name}`]({strategy_docs.url_of(name, 'reference/papers')})" for name in paper.strategies]
    setting = {
        "Setting": f"{paper.setting}.",
        "Trained": paper.trained,
        "Modeled": paper.simulated,
        "Assumed": paper.assumed,
        "Differences from the paper": paper.differences,
        "Checked against outside code": paper.outside_code,
        "Code": f"`geartrain/papers/{result.name.replace('-', '_')}/experiment.py`",
    }
    parts = [
        paper.citation,
        sources(result),
        f"*Strategies:* {', '.join(links)}." if links else "",
        "## The idea",
        readme.idea,
        "## Try it",
        readme.example,
        "## When to use it",
        readme.when_to_use,
    ]
    if readme.practice:
        parts += ["## In practice", readme.practice.replace("](../../../docs/", "](../../")]
    parts += ["## The evidence", *evidence_section(result)]
    if paper.real_speed:
        parts += ["### On real processes", paper.real_speed]
    parts += [
        "### The experiment",
        f"`geartrain reproduce {result.name}` runs it. See [how we test a paper](../papers.md#how-we-test-a-paper).",
        "\n".join(f"- **{label}:** {text}" for label, text in setting.items() if text),
        *dict.fromkeys(map(result_table, result.findings.tables)),  # Two recipes may have the same sources.
        *strategy_docs.included_strategies(f"reference/papers/{result.name}.md"),
    ]
    return f"# {page_title(result)}\n\n" + generated_block("\n\n".join(filter(None, parts)))


def result_table(table: ResultTable) -> str:
    """Return a table without its empty columns, which would crowd the others on a phone."""
    columns = [column for column in zip(table.headers, *table.rows, strict=True) if set(column[1:]) != {"-"}]
    headers, *rows = zip(*columns, strict=True)
    return f"{table.title}:\n\n{markdown_table(headers, rows)}"
