"""Times a command that runs the demo's job, and follows its output."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

from benchmarks.demo.nodes import Node
from benchmarks.demo.output import say

KILL_FRACTION = 0.4  # of the steps

STEP_LINE = re.compile(r"step (\d+)/\d+  loss (\S+)")
RESULT_LINE = re.compile(r"held-out loss (\S+)")
JOINED_LINE = re.compile(r"has joined at step \d+")


@dataclass
class TimedRun:
    """One run of the script. Times are seconds since the start of its command.

    Attributes:
        steps: The time, the number and the main node's training loss of each step.
        events: The time at which the second node "joined" or was "killed".
        messages: The lines that are not the script's.
    """

    name: str
    seconds: float = 0.0
    held_out_loss: float = float("nan")
    steps: list[tuple[float, int, float]] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)
    messages: list[str] = field(default_factory=list)

    @property
    def event_kinds(self) -> list[str]:
        return [kind for _, kind in self.events]


def run_job(
    name: str, node: Node, command: Sequence[str], project: Path, num_steps: int, kill: Callable[[], None] | None = None
) -> TimedRun:
    """Time a command from its start to its exit, and show its steps as a bar. Call `kill` once, partway through."""
    run = TimedRun(name)
    console = Console()
    columns = (BarColumn(), MofNCompleteColumn(), "{task.description}", TimeElapsedColumn())
    begin = time.monotonic()
    with (
        node.start(command, project) as process,
        Progress(*columns, console=console, refresh_per_second=2, disable=not console.is_terminal) as progress,
    ):
        bar = progress.add_task("starting", total=num_steps)
        for line in process.stdout:
            seconds = time.monotonic() - begin
            if match := STEP_LINE.match(line):
                step = int(match[1])
                if run.steps and run.steps[-1][1] == step:  # the script has repeated it with the lost node's samples
                    run.steps.pop()
                run.steps.append((seconds, step, float(match[2])))
                progress.update(bar, completed=step, description=f"loss {match[2]}")
                if not console.is_terminal and step % (num_steps // 4) == 0:
                    say(line)
                has_joined = "joined" in run.event_kinds
                if kill and has_joined and "killed" not in run.event_kinds and step >= KILL_FRACTION * num_steps:
                    kill()
                    run.events.append((seconds, "killed"))
                    say(f"The demo kills the second node after step {step}. `join` will start it again.")
            elif match := RESULT_LINE.match(line):
                run.held_out_loss = float(match[1])
            else:
                say(line)
                run.messages.append(line.strip())
                if JOINED_LINE.search(line):
                    run.events.append((seconds, "joined"))
        code = process.wait()
        run.seconds = time.monotonic() - begin
    if code != 0:
        raise SystemExit(f"The job has failed, with exit code {code}.")
    return run
