"""The first part of the demo: the same job alone, and on two nodes of which one is killed."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from rich.table import Table
from torch.nn.utils import parameters_to_vector

from benchmarks.demo.nodes import GEARTRAIN, LocalPool
from benchmarks.demo.output import say, say_command
from benchmarks.demo.project import JOB, choose_num_steps, complete_prompts, write_project
from benchmarks.demo.runs import TimedRun, run_job
from geartrain.common.result import DisplayItem, Paragraph, Result
from geartrain.core.trace.run_files import pretty_json
from geartrain.reports.charts import ChartAxis, LineSeries, line_chart
from geartrain.reports.rendering import template_environment
from geartrain.reports.result_page import html_fragment
from geartrain.reports.views import FigureView

TITLE = "Train a language model alone, and then on two nodes (measured)"
SECONDS_ALONE = 70

PAGE = """
{% extends "base.html.jinja" %}
{% import "components.html.jinja" as ui %}
{% block content %}<section>{{ summary|safe }}{{ ui.figures(figures) }}</section>{% endblock %}
"""


@dataclass(repr=False)
class TrainingResult(Result):
    """Both runs of the job.

    Attributes:
        weight_difference: The distance between their final weights, as a fraction of the norm of one node's.
        completions: What the model of the two nodes adds to each prompt.
    """

    alone: TimedRun
    pool: TimedRun
    weight_difference: float
    completions: dict[str, str]
    shares_core: bool

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        speedup = self.alone.seconds / self.pool.seconds
        yield Paragraph(f"Two nodes were {speedup:.2f} times as fast as one. {self._describe_failure()}", "bold")
        if self.shares_core:
            yield Paragraph("This machine has one core, which both nodes shared, so the second could not help.")
        yield Paragraph("")
        table = Table("run")
        for header in ("steps", "whole command", "held-out loss"):
            table.add_column(header, justify="right")
        for run in (self.alone, self.pool):
            table.add_row(run.name, str(run.steps[-1][1]), f"{run.seconds:.1f} s", f"{run.held_out_loss:.4f}")
        yield table
        yield Paragraph("")
        yield Paragraph(f"The final weights differ by {self.weight_difference:.1e} of their norm.")
        yield Paragraph("")
        yield Paragraph("The model from the two nodes continues these lines:")
        lines = [f"  {prompt:<16}->  {prompt}{rest}" for prompt, rest in self.completions.items()]
        yield Paragraph("\n".join(lines), "code")

    def _describe_failure(self) -> str:
        kinds = self.pool.event_kinds
        if "killed" not in kinds:
            return "The job ended before the second node could join."
        if "joined" not in kinds[kinds.index("killed") :]:
            return "One was killed, and did not rejoin."
        return "One was killed, and came back."

    def records(self) -> list[dict[str, Any]]:
        return [asdict(self.alone), asdict(self.pool)]

    def files(self) -> dict[str, bytes]:
        results = {"runs": self.records(), "weight_difference": self.weight_difference}
        return {"training.json": pretty_json({**results, "completions": self.completions})}

    def to_html(self) -> str:
        progress = []
        losses = []
        for color, run in enumerate((self.alone, self.pool)):
            style = {"name": run.name, "color": color, "markers": False}
            progress.append(LineSeries(points=[(seconds, step) for seconds, step, _ in run.steps], **style))
            losses.append(LineSeries(points=[(step, loss) for _, step, loss in run.steps], **style))
        events = self.pool.events
        figures = [
            FigureView(
                "Progress",
                "Each node has one core. Vertical lines show what happened to the second node.",
                line_chart(progress, ChartAxis(title="time", quantity="time"), ChartAxis(title="step"), events=events),
            ),
            FigureView(
                "Training loss",
                "The loss on the main node's share of each batch, in nats per byte.",
                line_chart(losses, ChartAxis(title="step"), ChartAxis(title="loss", include_zero=False)),
            ),
        ]
        summary = html_fragment(self.display_items())
        return template_environment().from_string(PAGE).render(title=TITLE, summary=summary, figures=figures)


def train_twice(pool: LocalPool, seconds_alone: float, run_options: Sequence[str], out: Path) -> TrainingResult:
    """Run the job alone, add the second node, and run it on both. Their model is copied to `out`."""
    project = pool.folder / "project"
    model = project / "model.pt"
    num_steps = choose_num_steps(seconds_alone)
    write_project(project, num_steps)
    say(f"examples/char_lm.py learns the source code of Python's standard library, in {num_steps} steps. "
        "Each node stands for a machine, and gets one core.")  # fmt: skip

    say_command(["python", *JOB])
    alone = run_job("one node", pool.main, [sys.executable, *JOB], project, num_steps)
    expected = parameters_to_vector(torch.load(model).values())
    model.unlink()

    pool.add(pool.second)
    arguments = ["run", *run_options, *JOB]
    say(f"$ geartrain {' '.join(arguments)}")
    shared = run_job("two nodes", pool.main, [*GEARTRAIN, *arguments], project, num_steps, pool.kill_second_script)
    difference = (parameters_to_vector(torch.load(model).values()) - expected).norm() / expected.norm()

    out.mkdir(parents=True, exist_ok=True)
    shutil.copy(model, out)
    shares_core = pool.main.core == pool.second.core
    return TrainingResult(alone, shared, difference.item(), complete_prompts(model), shares_core)
