"""The callback that shows a training's progress: a bar on a terminal, otherwise a line now and then."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from rich.console import Console
from rich.progress import Progress

from geartrain.common.number_format import format_metric, format_metrics, format_throughput
from geartrain.common.progress_bar import progress_bar
from geartrain.common.terminal_text import TERMINAL_WIDTH, wrap_text
from geartrain.trainer.callbacks import Callback, StepMetrics

_LINE_INTERVAL_SECONDS = 10.0


class ProgressDisplay(NamedTuple):
    """Where trainings show their progress. Without a bar, they print lines."""

    console: Console
    bar: Progress | None


class TrainingProgress(Callback):
    """Shows the step, the loss and the throughput. Evaluations stay on the screen.

    Args:
        name: Tells this training from others on the same console. May be empty.
    """

    steers = False

    def __init__(self, display: ProgressDisplay, name: str, first_step: int, steps: int) -> None:
        console, bar = display
        self._console = console
        self._prefix = f"{name}: " if name else ""
        self._steps = steps
        self._next_line_time = 0.0
        self._bar = bar
        if bar is not None:
            self._row = bar.add_task(f"{self._prefix}starting workers", total=steps, completed=first_step)

    def on_start(self, step: int) -> None:
        if self._bar is not None:
            self._bar.update(self._row, completed=step, description=f"{self._prefix}training")

    def on_step(self, step: int) -> None:
        if self._bar is not None:
            self._bar.update(self._row, completed=step)

    def on_standby(self, metrics: StepMetrics) -> None:
        self.on_step(metrics.step)
        self.on_log(metrics)

    def on_log(self, metrics: StepMetrics) -> None:
        # A node that joins an elastic job logs the earlier steps for its trackers. Only those have no time.
        if metrics.step_time is None and not metrics.evaluation:
            return
        parts = []
        if metrics.loss is not None:
            parts.append(f"loss {format_metric(metrics.loss)}")
        if metrics.tokens_per_second is not None:
            parts.append(f"{format_throughput(metrics.tokens_per_second)} tokens/s")
        elif metrics.samples_per_second is not None:
            parts.append(f"{format_throughput(metrics.samples_per_second)} samples/s")
        if metrics.num_nodes is not None:
            parts.append(f"{metrics.num_nodes} node(s)")
        if self._bar is not None:
            self._bar.update(self._row, description=self._prefix + "  ".join(parts))
        if metrics.mfu is not None:
            parts.append(f"{metrics.mfu:.0%} MFU")
        prefix = f"{self._prefix}step {metrics.step}/{self._steps}  "
        text = "  ".join(parts)
        if metrics.evaluation:
            evaluation = f"evaluation: {format_metrics(dict(metrics.evaluation))}"
            separator = "  " if len(f"{prefix}{text}  {evaluation}") <= TERMINAL_WIDTH else "\n"
            text = f"{text}{separator}{evaluation}".lstrip()

        is_line_due = metrics.step == self._steps or time.monotonic() >= self._next_line_time
        if metrics.evaluation or (self._bar is None and is_line_due):
            line = wrap_text(text, prefix)
            with suppress(OSError, SystemExit):  # a closed stderr must not fail the run; rich exits on a broken pipe
                self._console.print(line, markup=False, soft_wrap=True)
            self._next_line_time = time.monotonic() + _LINE_INTERVAL_SECONDS


@contextmanager
def open_progress_display(option: bool | None, notes: Sequence[str]) -> Iterator[ProgressDisplay | None]:
    """Show `notes` and yield the display, or None if the argument `progress` turns it off."""
    console = Console(stderr=True, highlight=False)
    if option is None:
        option = console.is_terminal or console.is_jupyter
    if not option:
        yield None
        return
    for note in notes:
        console.print(wrap_text(note, "note: "), style="dim", markup=False, soft_wrap=True)
    if console.is_terminal:
        with progress_bar(console) as bar:
            yield ProgressDisplay(console, bar)
    else:
        yield ProgressDisplay(console, None)
