"""`make demo`: train a model alone and on a pool of two nodes, use it, compare four methods, and write one report.

The job is `examples/char_lm.py`. This file only types the commands that a user would, kills a node, and keeps time.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil
import torch
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn
from rich.table import Table

import geartrain as gt
from benchmarks.common.processes import MALLOC_ENV, kill_tree, pinned_to
from examples import char_lm
from geartrain.common.result import DisplayItem, Paragraph, Result
from geartrain.common.terminal_text import TERMINAL_WIDTH, escape_control_characters, wrap_text
from geartrain.core.trace.run_files import pretty_json
from geartrain.reports.charts import ChartAxis, LineSeries, line_chart
from geartrain.reports.rendering import template_environment
from geartrain.reports.result_page import html_fragment
from geartrain.reports.views import FigureView

OUT = Path("runs/demo")
CLUSTER = Path(__file__).parents[1] / "examples" / "clusters" / "slow-network.toml"
JOB = ["char_lm.py", "train.txt", "held-out.txt"]
GEARTRAIN = [sys.executable, "-m", "geartrain"]

SECONDS_ALONE = 70
MIN_STEPS = 12
KILL_FRACTION = 0.4  # of the steps
HELD_OUT_BYTES = 20_000
PROMPTS = ("def __in", "raise Val", "if not isin", "except Attr", "if x is not N", "os.path.jo")

TRAIN = "Train a language model alone, and then on two nodes (measured)"
COMPARE = "Compare the time to 90 % accuracy on 50 Mbit/s links (simulated)"

STEP_LINE = re.compile(r"step (\d+)/\d+  loss (\S+)")
RESULT_LINE = re.compile(r"held-out loss (\S+)")
JOINED_LINE = re.compile(r"has joined at step \d+")

PAGE = """
{% extends "base.html.jinja" %}
{% import "components.html.jinja" as ui %}
{% block content %}<section>{{ summary|safe }}{{ ui.figures(figures) }}</section>{% endblock %}
"""


@dataclass
class TimedRun:
    """One run of the script. Times are seconds since the start of its command.

    Attributes:
        steps: The time, the number and the main node's training loss of each step.
        events: The time at which the second node "joined" or was "killed".
    """

    name: str
    seconds: float = 0.0
    held_out_loss: float = float("nan")
    steps: list[tuple[float, int, float]] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)

    @property
    def event_kinds(self) -> list[str]:
        return [kind for _, kind in self.events]


@dataclass(repr=False)
class TrainingResult(Result):
    """Both runs of the job, and what the model of the second one adds to each prompt."""

    alone: TimedRun
    pool: TimedRun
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
        return {"training.json": pretty_json({"runs": self.records(), "completions": self.completions})}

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
        return template_environment().from_string(PAGE).render(title=TRAIN, summary=summary, figures=figures)


# --- the job ----------------------------------------------------------------------------------------------------------


def choose_num_steps(seconds: float) -> int:
    """Return how many steps one core of this machine computes in about that time."""
    model = char_lm.CharLM()
    windows = torch.randint(256, (char_lm.BATCH_SIZE, char_lm.SEQ_LEN + 1))
    timings = []
    for _ in range(6):
        begin = time.perf_counter()
        char_lm.next_byte_loss(model, windows).backward()
        timings.append(time.perf_counter() - begin)
    steps_per_epoch = round(seconds / min(timings) / char_lm.EPOCHS)
    return max(MIN_STEPS, steps_per_epoch * char_lm.EPOCHS)


def write_project(folder: Path, num_steps: int) -> None:
    """Write the script and its text: shuffled paragraphs of Python's standard library. Every tenth file is held out."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    held_out_files = files[::10]
    train_files = [path for path in files if path not in held_out_files]
    train_bytes = num_steps // char_lm.EPOCHS * char_lm.BATCH_SIZE * char_lm.SEQ_LEN + 1
    folder.mkdir()
    shutil.copy(char_lm.__file__, folder)
    for name, sources, size in (
        ("train.txt", train_files, train_bytes),
        ("held-out.txt", held_out_files, HELD_OUT_BYTES),
    ):
        paragraphs = b"\n\n".join(path.read_bytes() for path in sources).split(b"\n\n")
        random.Random(0).shuffle(paragraphs)
        text = b"\n\n".join(paragraphs)
        (folder / name).write_bytes((text * (1 + size // len(text)))[:size])


def complete_prompts(weights: Path) -> dict[str, str]:
    """Load the saved model, and return the most likely rest of each prompt's line."""
    model = char_lm.CharLM()
    model.load_state_dict(torch.load(weights))
    completions = {}
    for prompt in PROMPTS:
        tokens = list(f"\n    {prompt}".encode())
        rest = ""
        while len(rest) < 24:
            with torch.no_grad():
                tokens.append(int(model(torch.tensor([tokens]))[0, -1].argmax()))
            if not chr(tokens[-1]).isprintable():
                break
            rest += chr(tokens[-1])
        completions[prompt] = rest.rstrip()
    return completions


# --- the nodes --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Node:
    """Stands for a machine with one core and no GPU. `folder` holds its pool and its temporary files."""

    folder: Path
    core: int

    @contextmanager
    def start(self, command: Sequence[str], cwd: Path) -> Iterator[subprocess.Popen[str]]:
        """Start a command, and end it with all its descendants when the block ends."""
        self.folder.mkdir(exist_ok=True)
        variables = {
            "GEARTRAIN_POOL": str(self.folder),
            "TMPDIR": str(self.folder),
            **MALLOC_ENV,
            "OMP_NUM_THREADS": "1",
            "MKL_NUM_THREADS": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "PYTHONUNBUFFERED": "1",
        }
        with pinned_to(self.core):
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        with process:
            try:
                yield process
            finally:
                kill_tree(process)


def choose_cores() -> tuple[int, int]:
    """Return a core for each node. They are the same if there is only one."""
    if not hasattr(os, "sched_getaffinity"):
        return 0, min(1, (os.cpu_count() or 1) - 1)
    cores = sorted(os.sched_getaffinity(0))
    first_siblings = hardware_threads_of(cores[0])
    others = [core for core in cores if hardware_threads_of(core) != first_siblings]
    return cores[0], others[0] if others else cores[-1]


def hardware_threads_of(core: int) -> str:
    try:
        return Path(f"/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list").read_text()
    except OSError:
        return str(core)


def kill_script(join: subprocess.Popen[str]) -> None:
    """Kill the training process that `geartrain join` has started, without any warning."""
    for child in psutil.Process(join.pid).children():
        with suppress(psutil.Error):
            if JOB[0] in child.cmdline():
                child.kill()


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    """Return the first match in the output of a process. Exit with that output if there is none."""
    output = ""
    for line in process.stdout:
        output += line
        if match := re.search(pattern, line):
            return match[0]
    raise SystemExit(f"A command of the demo has failed:\n{output}")


# --- the two runs -----------------------------------------------------------------------------------------------------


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
                if JOINED_LINE.search(line):
                    run.events.append((seconds, "joined"))
        code = process.wait()
        run.seconds = time.monotonic() - begin
    if code != 0:
        raise SystemExit(f"The job has failed, with exit code {code}.")
    return run


def train_twice(seconds_alone: float, run_options: Sequence[str]) -> TrainingResult:
    """Run the same job alone, and on a new pool of two nodes."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geartrain-demo-")))
        main_core, second_core = choose_cores()
        main_node = Node(root / "main", main_core)
        second_node = Node(root / "second", second_core)
        # `invite` would start this server in the background, where it would outlive the demo.
        stack.enter_context(gt.serve("127.0.0.1:0", main_node.folder))

        project = root / "project"
        num_steps = choose_num_steps(seconds_alone)
        write_project(project, num_steps)
        say(f"examples/char_lm.py learns the source code of Python's standard library, in {num_steps} steps. "
            "Each node stands for a machine, and gets one core.")  # fmt: skip

        say_command(["python", *JOB])
        alone = run_job("one node", main_node, [sys.executable, *JOB], project, num_steps)
        (project / "model.pt").unlink()

        say_command(["geartrain", "invite", "second"])
        with main_node.start([*GEARTRAIN, "invite", "second"], root) as process:
            invite = read_until(process, r"gt1-\S+")
        say(f"$ geartrain join {invite[:12]}...   # on the second node")
        join = stack.enter_context(second_node.start([*GEARTRAIN, "join", invite], root))
        read_until(join, "Connected")
        arguments = ["run", *run_options, *JOB]
        say(f"$ geartrain {' '.join(arguments)}")
        pool = run_job("two nodes", main_node, [*GEARTRAIN, *arguments], project, num_steps, lambda: kill_script(join))

        OUT.mkdir(parents=True, exist_ok=True)
        weights = Path(shutil.copy(project / "model.pt", OUT))
    return TrainingResult(alone, pool, complete_prompts(weights), shares_core=main_core == second_core)


def compare_strategies(seeds: int) -> gt.Comparison:
    comparison = gt.compare(
        task="digits",
        strategies=["parameter_server", "peer_to_peer", "ddp:exchange=ring", "gear"],
        cluster=CLUSTER,
        workers=4,
        target_metric=0.9,
        seeds=seeds,
        one_worker_budget=0.5,  # enough to find that one worker needs a much smaller batch
        out=OUT / "compare",
        overwrite=True,
    )
    if comparison.interrupted:
        raise KeyboardInterrupt
    if comparison.failed:
        raise SystemExit(str(comparison))
    return comparison


def say(text: str) -> None:
    print(wrap_text(escape_control_characters(text.rstrip())), flush=True)


def say_command(words: Sequence[str]) -> None:
    print(f"\n$ {' '.join(words)}", flush=True)


def say_heading(heading: str) -> None:
    print(f"\n{heading}\n{'=' * TERMINAL_WIDTH}", flush=True)


def run_demo(seconds_alone: float = SECONDS_ALONE, run_options: Sequence[str] = (), seeds: int = 2) -> None:
    """Run all of the demo. The arguments let a test make it shorter."""
    say_heading(f"1. {TRAIN}")
    training = train_twice(seconds_alone, run_options)
    training.save(OUT, overwrite=True)
    print(f"\n{training}")

    say_heading(f"2. {COMPARE}")
    comparison = compare_strategies(seeds)
    print(comparison)
    print("\ngear is our reading of the paper.")

    results = {TRAIN: training, COMPARE: comparison}
    report = gt.combine_reports(results, OUT / "report.html", title="geartrain demo", overwrite=True)
    print(f"\nOpen the report in a browser: {report}")


def main() -> None:
    for name in list(os.environ):
        if name.startswith("GEARTRAIN_"):  # never join or resume a job of the user's
            del os.environ[name]
    for signum in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.default_int_handler)
    torch.set_num_threads(1)
    try:
        run_demo()
    except gt.GeartrainError as error:
        raise SystemExit(f"error: {error}") from None
    except KeyboardInterrupt:
        raise SystemExit(130) from None


if __name__ == "__main__":
    main()
