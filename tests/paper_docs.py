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

The command takes a few minutes at most, prints the checks, and writes the figure to `runs/reproduce-NAME`.
`--details` adds the tables, and `--full` seeds and length. This page has the results of the default length.
`--device cuda` trains on your GPU. Your numbers may differ slightly.
With one seed, a time to an accuracy can change by a fifth with the seed or a nearby target.
Rounding does as much: Gear Training's baseline took 391 to 619 steps with four instruction sets on one processor.

- **Nothing ran on a GPU.** Step times come from a simulation of the paper's full-size job, and learning from a real
  but small task. An effect that we do not see does not refute the paper.
- **A claim about learning** has a recipe, which trains whole schedules. Unless the claim is about a given learning
  rate, each method's is halved or doubled until both neighbors are worse, in steps to the target or else in final
  quality. Tables give the mean and range of three seeds.
  The command repeats the first seed at these rates, and `--full` searches again.
- **Fidelity** says whether our code is the authors' method. It *matches outside code* if a test compares it with the
  outputs of another implementation; the entry says whose, and which part. It *follows the paper's text* if we could
  read the method, there or in the authors' code, but compared no outputs. Otherwise it is *our reading*.
- **Effect** says whether our experiment shows the headline claim, which is the first check.
  A gain is *not seen* if it is below {checks.MIN_GAIN - 1:.0%} or within the spread of the seeds: a seed does not gain,
  or the best and the worst seed differ by a larger factor than the gain. With one seed, the spread is unknown.
  A gain is *smaller than published* below {checks.MIN_SHARE_OF_GAIN:.0%} of the paper's, and otherwise *seen*.
  Equal quality is seen within the stated margin, and a set of published figures if we predict
  {checks.SHARE_THAT_AGREES:.0%} of them within the stated tolerance. *Not testable here* names the missing hardware.
- **The cause of a difference is unknown,** unless the entry gives one. It may be our code, our setting or the paper.
  "Our setting" marks models, clusters or baselines that we had to recall or choose.
- **The best exact strategy** computes the same weights as one process. It is the fastest by prediction that the
  planner finds for the same batch on the same workers, without further machines, per-layer plans or the method itself.
  A speedup below 1 means that it beats the paper's method. The entry says if fewer workers beat both.
- **When it pays** repeats that comparison across the bandwidth, latency, straggler or memory that the method is for.
  Both sides are tuned again at three or more values. A method that changes learning is charged the steps that it
  needed in the experiment's own setting. The figure's last panel shows the result. Studies and methods for one device
  have no such panel.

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
        "fidelity",
        "effect",
        "checks seen",
        "headline claim",
        "paper",
        "ours",
        "speedup over best exact",
        "when it pays",
    ]
    parts = [
        "# The 42 papers",
        "<!-- Generated from geartrain/papers/recorded by `make papers`. Do not edit. -->",
        recorded.summary,
        "The records predate the current kernel efficiencies and Transformers' models, so a rerun's times differ.",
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
    seen = f"{result.num_seen} of {len(result.findings.checks)}"
    pays = f"{result.payoff.plot.x.title}: {result.payoff.ranges_text}" if result.payoff else "-"
    claim = [headline.name, headline.published, headline.measured]
    return [link, result.fidelity, headline.label, seen, *claim, speedup, pays]


def entry(result: Reproduction) -> str:
    paper = result.paper
    links = ", ".join(f"[`{name}`](strategies/{name}.md)" for name in paper.strategies)
    check_rows = [[check.name, check.published, check.measured, check.label] for check in result.findings.checks]
    fields = {
        "Today": result.exact_summary,
        "When it pays": result.payoff and result.payoff.summary,
        "Trained": paper.trained,
        "With `--full`, which we have not run": paper.full_scale,
        "Simulated": paper.simulated,
        "Assumed": paper.assumed,
        "Differences": paper.differences,
        "Based on": paper.based_on if result.fidelity == "matches outside code" else None,
        "Experiment": f"`geartrain/papers/experiments/{result.name.replace('-', '_')}.py`",
    }
    parts = [
        f"### {result.name}",
        f"{paper.citation} See {links}." if links else paper.citation,
        f"**Claim:** {paper.claim}",
        f"**Fidelity:** {result.fidelity_summary}",
        f"**{result.effect_with_scope}.**",
        markdown_table(["check", "paper", "ours", "effect"], check_rows),
        f"<!-- figure: {result.name} -->",  # drawn by docs/paper_figures.py
        "\n".join(f"- **{label}:** {text}" for label, text in fields.items() if text),
        *map(result_table, result.findings.tables),
    ]
    return "\n\n".join(parts)


def result_table(table: ResultTable) -> str:
    return f"{table.title}:\n\n{markdown_table(table.headers, table.rows)}"


def markdown_table(headers, rows) -> str:
    lines = [headers, ["---"] * len(headers), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
