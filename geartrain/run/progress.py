"""Step-by-step progress of a training. Worker 0 appends to a file, which the calling process follows."""

from __future__ import annotations

import json
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

from rich.console import Console

from geartrain.common.terminal_text import wrap_text
from geartrain.report.number_format import format_metric, format_metrics
from geartrain.report.progress import ProgressOption, ProgressUpdate, progress_bar
from geartrain.training.trainer import StepCallback

_POLL_SECONDS = 0.25
_PROGRESS_PRINT_INTERVAL_SECONDS = 10.0

_ShowStepFn = Callable[[int, str, bool], None]
"""Callback that displays training progress, given (step, text, is_evaluation).

Evaluation results stay on the screen, while other updates replace each other.
"""


@contextmanager
def show_training_progress(
    option: ProgressOption, first_step: int, steps: int, notes: Sequence[str], *, count_calls: bool = False
) -> Iterator[StepCallback | None]:
    """Show `notes` and the progress during the block, and yield the `on_step` function for the `Trainer`.

    With `count_calls`, every call advances the progress by one step, so that several trainers can share it.
    """
    console = Console(stderr=True, highlight=False)
    if option is None:
        option = console.is_terminal or console.is_jupyter
    if not option:
        yield None
        return
    if not callable(option):
        for note in notes:
            console.print(wrap_text(note, "note: "), style="dim", markup=False, soft_wrap=True)
    with (
        tempfile.TemporaryDirectory(prefix="geartrain-") as folder,
        _open_progress_display(option, console, first_step, steps) as show,
    ):
        file = Path(folder, "progress.jsonl")
        stop = threading.Event()
        file.touch()
        calls = count(first_step + 1)

        def show_next_step(step: int, text: str, keep: bool) -> None:
            show(next(calls), "all models", False)

        report = show_next_step if count_calls else show
        follower = threading.Thread(target=_tail_progress_file, args=(file, report, stop), name="progress", daemon=True)
        follower.start()
        try:
            yield partial(_append_to_progress_file, file)
        finally:
            stop.set()
            follower.join()


def _append_to_progress_file(file: Path, step: int, loss: float | None, metrics: dict[str, float]) -> None:
    with suppress(OSError), file.open("a", encoding="utf-8") as stream:  # not worth ending the training for
        stream.write(json.dumps([step, loss, metrics]) + "\n")


def _tail_progress_file(file: Path, show: _ShowStepFn, stop: threading.Event) -> None:
    with file.open(encoding="utf-8") as stream:
        unfinished = ""
        stopped = False
        while not stopped:
            stopped = stop.wait(_POLL_SECONDS)
            # The worker may be in the middle of a line.
            *lines, unfinished = (unfinished + stream.read()).split("\n")
            for line in lines:
                step, loss, metrics = json.loads(line)
                text = "" if loss is None else f"loss {format_metric(loss)} (rank 0)"
                if metrics:
                    text += f"  evaluation: {format_metrics(metrics)}"
                show(step, text, bool(metrics))


@contextmanager
def _open_progress_display(
    option: ProgressOption, console: Console, first_step: int, steps: int
) -> Iterator[_ShowStepFn]:
    next_line = 0.0

    def show_line(step: int, text: str, keep: bool) -> None:
        nonlocal next_line
        if keep or step == steps or time.monotonic() >= next_line:
            console.print(wrap_text(text, f"step {step}/{steps}  "), markup=False, soft_wrap=True)
            next_line = time.monotonic() + _PROGRESS_PRINT_INTERVAL_SECONDS

    def show_bar(step: int, text: str, keep: bool) -> None:
        bar.update(task, completed=step, description=None if keep else text)
        if keep:
            show_line(step, text, keep)

    if callable(option):
        yield lambda step, text, _: option(ProgressUpdate(step, steps, text))
    elif console.is_terminal:
        with progress_bar(console) as bar:
            task = bar.add_task("starting workers", total=steps, completed=first_step)
            yield show_bar
    else:
        yield show_line
