"""The result of `geartrain.train`."""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import OutputError
from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_time
from geartrain.perf.trace.rank_log import RankLog
from geartrain.report import charts
from geartrain.report.number_format import format_metric
from geartrain.report.rendering import render_template
from geartrain.report.result import Paragraph
from geartrain.report.views import FigureView
from geartrain.training.checkpoint.files import file_checksum
from geartrain.training.checkpoint.final_model import MODEL_DIR, build_trained_model, read_final_weights, save_model
from geartrain.training.task.definition import Task

_MAX_CURVE_POINTS = 500
_MAX_MARKED_POINTS = 30


@dataclass(frozen=True, kw_only=True, repr=False, eq=False)
class TrainResult:
    """A trained model and the history of its training. Steps are counted from 1.

    Attributes:
        task, strategy, engine, workers, batch, steps, seed, out: As given to `train`, with defaults filled in.
        metrics: The task's metrics for `model`, including the evaluation loss as "loss". Empty without evaluation.
        losses: Training loss of the global batch, by step.
        evaluations: Metrics of the periodic evaluations, by step.
        step_time: Mean seconds per step, without warm-up, evaluation and checkpoints. Steps before a resume do not
            count, because engine and hardware may have changed. None if no step was run.
        resumed_from: The step of the checkpoint that the run resumed from, or None.
        notes: Warnings, e.g. about a damaged checkpoint that was skipped.
    """

    task: Task
    strategy: str
    engine: str
    workers: int
    batch: int
    steps: int
    seed: int
    out: Path | None
    metrics: dict[str, float]
    losses: dict[int, float]
    evaluations: dict[int, dict[str, float]]
    step_time: float | None
    resumed_from: int | None
    notes: tuple[str, ...]
    _weights: FinalWeightsHandle

    @property
    def final_loss(self) -> float | None:
        """The training loss of the last step."""
        return self.losses.get(self.steps)

    @cached_property
    def model(self) -> nn.Module:
        """The final model with its original class and parameter names: unsharded, on the CPU and in eval mode."""
        return build_trained_model(self.task, self.seed, self._weights.load())

    def save_model(self, folder: str | Path) -> Path:
        """Save `model` in `folder` and return the folder.

        A Hugging Face model is saved with `save_pretrained`. For any other, `model.safetensors` holds its `state_dict`.
        One with sparse tensors or extra state, which safetensors cannot store, is saved as `model.pt`.

        Raises:
            TaskError, OutputError: If the files cannot be written.
        """
        save_model(self.task, self.model, Path(folder))
        return Path(folder)

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain train --json` prints."""
        options = ("strategy", "engine", "workers", "batch", "steps", "seed")
        results = ("metrics", "final_loss", "step_time", "resumed_from", "notes", "evaluations", "losses")
        return {
            "task": self.task.name,
            "model": str(self.out / MODEL_DIR) if self.out else None,
            **{name: getattr(self, name) for name in options + results},
        }

    def _headline(self) -> str:
        main_metric = format_metrics(dict(list(self.metrics.items())[:1]))
        return f"Trained {self.task.name} for {self.steps} step(s)" + (f": {main_metric}" if main_metric else "")

    def _summary_fields(self) -> list[Paragraph]:
        fields = {
            "Model": self.out and self.out / MODEL_DIR,
            "Run": f"{self.strategy} on {self.workers} worker(s), global batch {self.batch}",
            "Metrics": self.metrics and f"{format_metrics(self.metrics)} on the evaluation data",
            "Loss": self.final_loss is not None and f"{format_metric(self.final_loss)} in the last training step",
            "Speed": self.step_time and f"{format_time(self.step_time)} per step ({self.engine})",
            "Resumed": self.resumed_from and f"from step {self.resumed_from}",
        }
        labeled = [*fields.items(), *(("Note", note) for note in self.notes)]
        return [Paragraph(str(text), label=label) for label, text in labeled if text]

    def to_html(self) -> str:
        """Return the summary and the learning curves as a self-contained HTML document."""
        curves = {"training loss": self.losses}
        for step, metrics in self.evaluations.items():
            for name, value in metrics.items():
                curves.setdefault(f"evaluation {name}", {})[step] = value
        figures = [_learning_curve_figure(name, values) for name, values in curves.items() if values]
        return render_template(
            "train", title=self.task.name, headline=self._headline(), fields=self._summary_fields(), figures=figures
        )

    def __repr__(self) -> str:
        return "\n".join(
            [wrap_text(self._headline()), "", *(field.terminal_text() for field in self._summary_fields())]
        )


def _learning_curve_figure(name: str, values_by_step: dict[int, float]) -> FigureView:
    points = [(float(step), value) for step, value in values_by_step.items()]
    series = charts.LineSeries(
        name=name,
        points=points[:: 1 + len(points) // _MAX_CURVE_POINTS],
        color=0,
        markers=len(points) < _MAX_MARKED_POINTS,
    )
    chart = charts.line_chart([series], charts.ChartAxis(title="step"), charts.ChartAxis(title=name))
    return FigureView(name.capitalize(), "", chart)


class FinalWeightsHandle:
    """A picklable handle to a run's final weights, which are read from `folder` on demand unless `in_memory` is set."""

    def __init__(self, folder: Path, *, in_memory: bool) -> None:
        self._folder = folder.absolute()
        self._checksum = file_checksum(folder / ".metadata")
        self._buffer = io.BytesIO() if in_memory else None
        if self._buffer is not None:
            torch.save(read_final_weights(folder), self._buffer)

    def load(self) -> dict[str, Any]:
        if self._buffer is not None:
            self._buffer.seek(0)
            return dict(torch.load(self._buffer, weights_only=True))
        if file_checksum(self._folder / ".metadata") != self._checksum:  # it holds a unique ID of the save
            raise OutputError(f"the weights of this run in {str(self._folder)!r} have been deleted or replaced")
        return read_final_weights(self._folder)


def format_metrics(metrics: dict[str, float]) -> str:
    """Format evaluation metrics on one line, e.g. "accuracy 0.970, loss 0.100"."""
    return ", ".join(f"{name} {format_metric(value)}" for name, value in metrics.items())


def global_mean_loss_by_step(logs: Sequence[RankLog]) -> dict[int, float]:
    """Return each step's loss: the mean of the workers' losses, weighted by the items or samples that they average."""
    sums = defaultdict[int, float](float)
    weights = defaultdict[int, float](float)
    for log in logs:
        # After a restart the log has some steps twice, and the later one counts.
        for step, values in {mark.step + 1: mark.values for mark in log.steps}.items():
            if values.get("loss") is not None:
                weight = values.get("items", values["samples"])
                sums[step] += values["loss"] * weight
                weights[step] += weight
    return {step: sums[step] / weights[step] for step in sorted(sums) if weights[step]}
