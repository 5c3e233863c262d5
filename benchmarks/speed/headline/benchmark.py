"""Times the same fine-tune under each method and on several links, and draws the README's chart.

Finished runs are kept in build/headline, so an interrupted benchmark continues. Delete that folder to measure again.
"""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from benchmarks.common.processes import require_idle_machine
from benchmarks.common.results import ROOT, File, Header, Outputs
from benchmarks.speed.headline.figure import plot_speedups
from benchmarks.speed.headline.finetune import STEPS
from benchmarks.speed.headline.job import held_out_loss, write_project
from benchmarks.speed.headline.runs import Link, Method, SecondNode, Setting, Timing, run

FOLDER = ROOT / "build/headline"
_RUN_FILE = "run.json"

ONE_NODE = Method(key="one", title="one node", script_method="pytorch", num_nodes=1)
# `auto` never looks ahead in the first 60 steps.
GEARTRAIN = Method(key="geartrain", title="geartrain", script_method="geartrain", untimed_steps=64)
HIVEMIND = Method(key="hivemind", title="hivemind", script_method="hivemind")
DDP_HOOKS = (
    Method(key="ddp", title="exact DDP", script_method="pytorch"),
    Method(key="float16", title="float16", script_method="float16"),
    Method(key="powersgd", title="PowerSGD", script_method="powersgd"),
)
METHODS = (GEARTRAIN, HIVEMIND, *DDP_HOOKS)

_SLOW_LINK = Link(mbit=20, round_trip=0.08)
EQUAL = SecondNode(link=_SLOW_LINK)
SLOW = SecondNode(link=_SLOW_LINK, is_slow=True)
SECOND_NODES = (EQUAL, SLOW, SecondNode(link=Link(mbit=100)), SecondNode(link=Link(mbit=1000)))

WHOLE_RUNS = ((EQUAL, ONE_NODE), (EQUAL, GEARTRAIN), (EQUAL, HIVEMIND), (SLOW, GEARTRAIN))
"""These train to the end, and have a final loss. The others are extrapolated."""


@dataclass(frozen=True, kw_only=True)
class Run:
    """A finished run. `loss` is its final held-out loss, or None if it was stopped."""

    timing: Timing
    loss: float | None

    @property
    def seconds(self) -> float:
        return self.timing.total_seconds(STEPS)


def measure(setting: Setting, folder: Path) -> Run:
    """Return the run in `folder`, after making it if necessary."""
    path = folder / _RUN_FILE
    if not path.exists():
        shutil.rmtree(folder, ignore_errors=True)
        project = folder / "project"
        write_project(project)
        timing = run(setting, project)
        loss = None if setting.is_extrapolated else held_out_loss(project)
        path.write_bytes(TypeAdapter(Run).dump_json(Run(timing=timing, loss=loss)))
    return TypeAdapter(Run).validate_json(path.read_bytes())


def measure_when_idle(node: SecondNode, method: Method) -> Run:
    if method is ONE_NODE:  # it is timed again for each link, because the machine's speed drifts
        node = SecondNode(link=node.link)
    folder = FOLDER / f"{node.link.mbit}-mbit-{'slow' if node.is_slow else 'equal'}-{method.key}"
    if not (folder / _RUN_FILE).exists():
        require_idle_machine()
    setting = Setting(method=method, second=node, steps=STEPS, is_extrapolated=(node, method) not in WHOLE_RUNS)
    return measure(setting, folder)


def time_and_loss(quick: bool) -> Outputs:
    if quick:
        yield from _check_that_all_run()
        return
    yield from _whole_runs()
    yield from _speedups()


def _whole_runs() -> Outputs:
    yield Header("method", "second node", "whole command, s", "speedup", "final loss", "against one node")
    alone = measure_when_idle(EQUAL, ONE_NODE)
    for node, method in WHOLE_RUNS:
        result = measure_when_idle(node, method)
        times = (f"{result.seconds:.0f}", f"{alone.seconds / result.seconds:.2f}")
        losses = (f"{result.loss:.4f}", f"{100 * (result.loss / alone.loss - 1):+.2f} %")
        yield method.title, "-" if method is ONE_NODE else node.title, *times, *losses


def _speedups() -> Outputs:
    lines: dict[str, dict[int, float]] = {"geartrain": {}, "DDP with its best hook": {}, "hivemind (local steps)": {}}
    yield Header("second node", "step alone, s", *(method.title for method in METHODS))
    for node in SECOND_NODES:
        alone = measure_when_idle(node, ONE_NODE)
        runs = {method: measure_when_idle(node, method) for method in METHODS}
        speedups = {method: alone.timing.step_seconds / each.timing.step_seconds for method, each in runs.items()}
        cells = [f"{speedups[method]:.2f} ({alone.seconds / each.seconds:.2f})" for method, each in runs.items()]
        yield node.title, f"{alone.timing.step_seconds:.2f}", *cells
        if not node.is_slow:
            points = (speedups[GEARTRAIN], max(speedups[hook] for hook in DDP_HOOKS), speedups[HIVEMIND])
            for line, speedup in zip(lines.values(), points, strict=True):
                line[node.link.mbit] = speedup
    yield File("docs/images/headline.svg", plot_speedups(lines))


def _check_that_all_run() -> Outputs:
    yield Header("method", "loss after three steps")
    with tempfile.TemporaryDirectory() as folder:
        for method in METHODS:
            result = measure(Setting(method=method, second=EQUAL, steps=3), Path(folder) / method.key)
            yield method.title, f"{result.loss:.3f}"
