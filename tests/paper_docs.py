"""Generates the table of papers, and a page for each, from the recorded results of their experiments."""

import re
import textwrap
from collections.abc import Sequence
from typing import get_args

from geartrain.papers.catalog import recorded_papers
from geartrain.papers.readme import Readme, read_readme
from geartrain.papers.result import Reproduction
from geartrain.papers.shared.estimates import PaperEstimate, amount
from geartrain.papers.shared.findings import ResultTable, Topic
from geartrain.papers.shared.intervals import CONFIDENCE
from geartrain.papers.shared.measurement import MeasuredSteps
from geartrain.strategies import parse
from tests import leaderboard_docs, strategy_docs
from tests.docs.markdown import generated_block, markdown_table
from tests.paper_findings import fill_in_figures

TITLE_PAPERS = {
    "gear-training": "Gear Training: A new way to implement high-performance model-parallel training",
    "ps-p2p-ring": "Performance Analysis and Comparison of Distributed Machine Learning Systems",
}
"""The papers that the project started from. They come first, under their full titles."""

INTRODUCTION = """\
# The 42 papers

The tables put our number beside the paper's, if we could read one. The last column gives the same quantity for the
nearest simple method in our experiment. Higher is better unless a row says otherwise. Each paper's page says in one
sentence what we found, explains the idea, gives a command to try, and has the other results. To choose a method for
your own job, start with the [leaderboard](leaderboard.md).

Nothing ran on a GPU, and our tasks are small, so a difference does not refute a paper. Our numbers are of three kinds:

- **Measured:** counted or timed in real training.
- **Simulated:** real training gives the steps, and the simulator gives their time.
- **Predicted:** it follows from our own cost model. Nothing is trained for it, or formulas give the step time.

Twelve claims about overlap and traffic have a second row, which is [measured on real processes](#scale-models)."""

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

geartrain also has [strategies from other papers](strategies/index.md), such as FSDP, DiLoCo and PowerSGD.

### Scale models

A scale model is a small job with the paper's ratio of communication to compute, which we fixed before it ran. Only
DASO's has slower links, because the paper's leave nothing to hide. Four or eight real processes train up to 1 MB of
linear layers, over [emulated links](../research/describe-a-cluster.md#emulate-it). The layers compute,
and then sleep until a slow device would have finished. Each method runs three times. This tests whether our code hides
or saves the traffic that the paper describes. It does not test learning, the latency of many workers, or the overheads
of the paper's frameworks: all baselines are our own code, and "Horovod" is `ddp` with larger buckets.
`reproduce` prints the recorded value. To measure again, run this in a checkout:

```bash
python -m tests.paper_measurements dear
```"""

ROW_HEADERS = ["ours", "the paper's", "simple baseline"]

LAYOUT_OPTIONS = re.compile(r"\b(pp|replicas|group_size|dense_workers)=")
"""Options that suit only some numbers of workers."""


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
            rows = []
            for result in group:
                rows += [index_row(result), *measured_rows(result)]
            parts += [f"## {heading}", results_table(["paper and quantity", *ROW_HEADERS], rows)]
    parts += ["## Surveys and studies", "These report trends, so we show a figure instead of one number."]
    for result in results:
        if result not in methods:
            claim = with_small_print(f"**Claim:** {result.paper.claim}", sources(result))
            parts += [f"### {page_link(result)}", claim, f"{finding(result)} Our figure is {result.findings.basis}."]
            if result.measured_steps:
                parts.append(results_table(["quantity", *ROW_HEADERS], measured_rows(result)))
            parts.append(f"<!-- figure: {result.name} -->")
    return "\n\n".join([INTRODUCTION, generated_block("\n\n".join(parts)), METHOD])


def page_title(result: Reproduction) -> str:
    return TITLE_PAPERS.get(result.name, result.paper.short_title)


def page_link(result: Reproduction) -> str:
    return f"[{page_title(result)}](papers/{result.name}.md)"


def sources(result: Reproduction) -> str:
    return f"*Implemented:* {result.paper.implemented}. *We read:* {lower_first(result.paper.based_on)}"


def finding(result: Reproduction) -> str:
    return fill_in_figures(read_readme(result.name).finding, result)


def strategy_links(label: str, names: Sequence[str]) -> str:
    links = [f"[`{name}`]({strategy_docs.url_of(name, 'reference/papers')})" for name in names]
    return f"*{label}:* {', '.join(links)}." if links else ""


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


def measured_rows(result: Reproduction) -> list[list[str]]:
    """Return the row of the paper's scale model, if it has one."""
    steps = result.measured_steps
    if steps is None:
        return []
    ours = steps.speedup(steps.method)
    simple = steps.speedup(steps.alternative)
    simulated = f"Our simulator gives {steps.simulated_speedup(steps.method).value_text}."
    row = [
        with_small_print(f"{ours.name}, for a scale model on real processes", simulated),
        with_small_print(f"**{ours.value_text}**", ours.interval_text, "measured"),
        ours.published_text,
        with_small_print(simple.value_text, simple.interval_text, steps.alternative),
    ]
    return [row]


def scale_model_section(steps: MeasuredSteps) -> list[str]:
    setting = steps.setting
    text = (
        f"{setting.workers} processes train a [scale model](../papers.md#scale-models), whose all-reduce takes "
        f"{setting.ratio:g} times as long as its compute. {setting.source}"
    )
    rows = []
    for label, runs in steps.measured.items():
        measured = amount(label, [1e3 * seconds for seconds in runs])
        interval = measured.interval
        rows.append(
            [
                with_small_print(label, f"<code>{leaderboard_docs.breakable(setting.methods[label])}</code>"),
                with_small_print(f"{interval.estimate:,.0f}", f"CI {interval.low:,.0f} to {interval.high:,.0f}"),
                f"{1e3 * steps.simulated[label]:,.0f}",
                f"{1e3 * steps.simulated[label] / interval.estimate - 1:+.0%}",
            ]
        )
    return [text, markdown_table(["method", "measured step [ms]", "simulated [ms]", "error"], rows)]


def evidence_section(result: Reproduction) -> list[str]:
    """Return our numbers and the figure."""
    findings = result.findings
    parts = []
    main_rows = measured_rows(result)
    if findings.headline:
        main_rows.insert(0, [quantity(findings.headline), *row_cells(result)])
    if main_rows:
        parts.append(results_table(["quantity", *ROW_HEADERS], main_rows))
    if not findings.headline:
        subject = "The other results" if main_rows else "Our results"
        parts.append(f"{subject} are {findings.basis}: they follow from our own cost model.")
    rows = []
    for estimate in findings.others:
        ours = with_small_print(estimate.value_text, estimate.interval_text)
        rows.append([quantity(estimate), ours, estimate.published_text])
    figure = f"<!-- figure: {result.name} -->"  # drawn by docs/paper_figures.py
    title = "other results" if findings.headline else "results"
    return [*parts, figure, markdown_table([title, *ROW_HEADERS[:2]], rows)]


def pool_commands(markdown: str, strategies: Sequence[str]) -> list[str]:
    """Return the commands in `markdown` that train one of `strategies`, rewritten for a pool."""
    commands = []
    for line in re.findall(r"^geartrain train (.+)$", markdown.replace("\\\n", ""), re.MULTILINE):
        flags = dict(re.findall(r"(--[\w-]+) +(\S+)", line))
        strategy = flags.get("--strategy", "")
        if strategy.partition(":")[0] not in strategies:
            continue
        # On a pool, each network card of a simulated server would take a machine.
        flags["--strategy"] = strategy = re.sub(r":nics=\d+$", "", strategy)
        nodes = f" --nodes {flags['--workers']}" if LAYOUT_OPTIONS.search(strategy) else ""
        if servers := parse(strategy).roles(2).services:
            nodes = f" --nodes {2 + len(servers)}"  # so that two workers remain
        flags["--out"] += "-pool"
        # A no-break space keeps a flag on the line of its value.
        kept = [f"{flag}\xa0{flags[flag]}" for flag in flags if flag not in ("--workers", "--engine", "--cluster")]
        lines = textwrap.wrap(f"geartrain train --pool{nodes} {' '.join(kept)}", 74, break_on_hyphens=False)
        commands.append(" \\\n    ".join(lines).replace("\xa0", " "))
    return commands


def pool_section(markdown: str, readme: Readme) -> str:
    commands = "\n".join(pool_commands(markdown, readme.paper.strategies))
    if not commands:
        return ""
    return f"To train on the machines of [your pool](../../train/fixed-jobs.md):\n\n```bash\n{commands}\n```"


def paper_page(result: Reproduction) -> str:
    paper = result.paper
    readme = read_readme(result.name)
    untested = readme.untested_strategies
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
        f"**Claim:** {paper.claim} Source: {paper.claim_source}.",
        finding(result),
        sources(result),
        strategy_links("Strategies", [name for name in paper.strategies if name not in untested]),
        strategy_links("Related, but not in our experiment", untested),
        "## The idea",
        readme.idea,
        "## Try it",
        readme.example,
        pool_section(readme.example, readme),
        "## When to use it",
        readme.when_to_use,
    ]
    if readme.practice:
        practice = readme.practice.replace("](../../../docs/", "](../../")
        parts += ["## In practice", practice, pool_section(practice, readme)]
    parts += ["## The evidence", *evidence_section(result)]
    real_runs = scale_model_section(result.measured_steps) if result.measured_steps else []
    if real_runs or paper.real_speed:
        parts += ["### On real processes", *real_runs, paper.real_speed]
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
