"""Generates docs/reference/papers.md from the recorded results of the papers' experiments."""

import re
from typing import get_args

from geartrain.papers import checks
from geartrain.papers.catalog import recorded_verdicts
from geartrain.papers.findings import ResultTable, Topic
from geartrain.papers.result import Reproduction

PAGE = "reference/papers.md"

METHOD = f"""\
## How we test a paper

```bash
geartrain reproduce --list
geartrain reproduce stanza
```

The command takes a few minutes at most, prints what this page shows, and writes the figure to `runs/reproduce-NAME`.
`--full` adds seeds and length. This page is generated from the results of the default length.
Your numbers may differ slightly.
With one seed, a time to an accuracy can change by a fifth with the seed or a nearby target.
Rounding does as much: Gear Training's baseline took 391 to 619 steps with four instruction sets on one processor.

- **Nothing ran on a GPU.** Step times come from a simulation of the paper's full-size job, and learning from a real
  but small task. A result that we do not reproduce does not refute the paper.
- **We could read many papers only in part.** "Based on" says what we read, and "Assumed" what we chose.
- **The same rules judge all papers.** A gain holds if every seed gains, and the mean is
  {checks.MIN_SHARE_OF_GAIN:.0%} to {checks.MAX_SHARE_OF_GAIN:.0%} of the published gain.
  It holds partly with more than that, or with at least {checks.MIN_PARTIAL_SHARE_OF_GAIN:.0%} of it.
  A gain below {checks.MIN_GAIN - 1:.0%} is a tie.
  Equal quality holds within the stated margin, and partly within twice that.
  A set of published figures holds if we predict {checks.SHARE_THAT_AGREES:.0%} of them within the stated tolerance,
  and partly with {checks.SHARE_THAT_PARTLY_AGREES:.0%}.
- **The verdict** is "reproduced" if every check holds, "not reproduced" if the first one, the headline claim, fails,
  and "needs hardware" if we cannot measure that one. Otherwise it is "partly".
- **A guess limits the verdict to "partly",** even if every check holds. The method is guessed if we recalled or chose
  the algorithm or formulas, and the setting if we did so for the models, the cluster or the baselines.
- **A cause** is a change of one or two things after which the check holds, at least partly. We chose several of these
  controls after others had failed, so they need not be what happened in the paper.
- **The best exact strategy** is the fastest in simulation among those that `plan` finds for the same batch, on the
  same workers or fewer. It computes the same weights as one process.
  A speedup below 1 means that it beats the paper's method.

geartrain also has [strategies from other papers](strategies/index.md), such as FSDP, DiLoCo and PowerSGD."""


def papers_page() -> str:
    recorded = recorded_verdicts()
    rows = []
    entries = []
    for topic in get_args(Topic):
        entries.append(f"## {topic[0].upper()}{topic[1:]}")
        for result in recorded.results:
            if result.paper.topic == topic:
                rows.append(verdict_row(result))
                entries.append(entry(result))
    headers = [
        "paper",
        "verdict",
        "failed checks",
        "guessed",
        "headline claim",
        "paper",
        "ours",
        "speedup over best exact",
    ]
    parts = [
        "# The 42 papers",
        "<!-- Generated from geartrain/papers/recorded by `make papers`. Do not edit. -->",
        recorded.summary,
        recorded.caveat,
        markdown_table(headers, rows),
        METHOD,
        *entries,
    ]
    return re.sub(r"(\d)%", r"\1 %", "\n\n".join(parts)) + "\n"


def verdict_row(result: Reproduction) -> list[str]:
    headline = result.findings.checks[0]
    exact = result.findings.exact
    link = f"[{result.paper.short_title}](#{result.name})"
    speedup = "-" if isinstance(exact, str) else exact.text
    verdict = f"{result.verdict} (cause: {result.headline_cause})" if result.headline_cause else result.verdict
    guessed = ", ".join(result.paper.guessed) or "-"
    outcomes = [check.outcome for check in result.findings.checks]
    failed = f"{outcomes.count('fails')} of {len(outcomes)}"
    return [link, verdict, failed, guessed, headline.name, headline.published, headline.measured, speedup]


def entry(result: Reproduction) -> str:
    paper = result.paper
    links = ", ".join(f"[`{name}`](strategies/{name}.md)" for name in paper.strategies)
    check_rows = [[check.name, check.published, check.measured, check.outcome] for check in result.findings.checks]
    fields = {
        "Today": result.exact_summary,
        "Cause": result.cause_summary,
        "Trained": paper.trained,
        "Simulated": paper.simulated,
        "Assumed": paper.assumed,
        "Differences": paper.differences,
        "Based on": paper.based_on,
        "Experiment": f"`geartrain/papers/experiments/{result.name.replace('-', '_')}.py`",
    }
    parts = [
        f"### {result.name}",
        f"{paper.citation} See {links}." if links else paper.citation,
        f"**Claim:** {paper.claim}",
        f"**{result.verdict_with_scope}.**",
        markdown_table(["check", "paper", "ours", "outcome"], check_rows),
        "\n".join(f"- **{label}:** {text}" for label, text in fields.items() if text),
        *map(result_table, result.findings.tables),
    ]
    return "\n\n".join(parts)


def result_table(table: ResultTable) -> str:
    return f"{table.title}:\n\n{markdown_table(table.headers, table.rows)}"


def markdown_table(headers, rows) -> str:
    lines = [headers, ["---"] * len(headers), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
