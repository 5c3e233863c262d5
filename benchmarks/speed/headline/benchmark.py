"""Times each method to the final held-out loss of one node.

Finished runs are kept in build/headline, so an interrupted benchmark continues. Delete that folder to measure again.
"""

from __future__ import annotations

import importlib
import math
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import geartrain as gt
from benchmarks.common.results import File, Header, Outputs
from benchmarks.faults.nodes import preload_modules
from benchmarks.speed.headline.curves import Point, first_crossing, load_curve, load_times
from benchmarks.speed.headline.figure import plot_curves
from benchmarks.speed.headline.job import FOLDER, SEED, STEPS, STEPS_PER_SNAPSHOT, build_task
from benchmarks.speed.headline.methods import train_with_auto, train_with_hivemind, train_with_pytorch
from benchmarks.speed.headline.runs import Method, Scenario, run

INEXACT_STEPS = 160
"""Inexact methods get a longer schedule, since they would otherwise end above the target."""

TIME_LIMIT_RATIO = 1.1
"""A run on two nodes is stopped after this multiple of the single node's time."""

MAX_SECONDS = 1800

SHORT_STEPS = 48

NEAR_TARGET_RATIO = 1.01
"""The curves are almost flat at the target, so the time to come within 1 % of it is reported too."""

ONE_NODE = Method(key="one", title="one node", train=train_with_pytorch, steps=STEPS, is_exact=True, num_nodes=1)
IDEAL = Method(
    key="ideal",
    title="ideal (DDP, fast link)",
    train=train_with_pytorch,
    steps=STEPS,
    is_exact=True,
    has_slow_link=False,
)
DDP = Method(key="ddp", title="PyTorch DDP", train=train_with_pytorch, steps=STEPS, is_exact=True, restarts_all=True)
POWERSGD = Method(
    key="powersgd",
    title="DDP with PowerSGD",
    train=partial(train_with_pytorch, powersgd=True),
    steps=INEXACT_STEPS,
    restarts_all=True,
)
HIVEMIND = Method(key="hivemind", title="hivemind", train=train_with_hivemind, steps=INEXACT_STEPS)
AUTO = Method(key="auto", title="geartrain auto", train=train_with_auto, steps=INEXACT_STEPS, needs_server=True)
METHODS = (DDP, POWERSGD, HIVEMIND, AUTO)

EQUAL = Scenario(key="equal", title="Two equal nodes on a slow link")
SCENARIOS = (
    EQUAL,
    Scenario(key="slow", title="The second node has half the speed", is_slow=True),
    Scenario(key="killed", title="The second node is killed and rejoins", is_killed=True),
)


@cache
def prepare(steps: int) -> gt.Task:
    """Return the task, with its model downloaded and all libraries imported."""
    import huggingface_hub

    task = build_task(steps)
    task.build_optimizer(task.build_model(SEED))
    huggingface_hub.constants.HF_HUB_OFFLINE = True  # the nodes have no route to the internet
    for module in ("geartrain.elastic.node", "geartrain.auto.elastic_run"):
        importlib.import_module(module)
    preload_modules()
    return task


def measure(method: Method, scenario: Scenario, folder: Path, time_limit: float) -> list[Point]:
    """Run a method unless `folder` already has its run, and return its curve up to `time_limit` seconds."""
    task = prepare(method.steps)
    if method.key == HIVEMIND.key:
        importlib.import_module("hivemind")
    folder = folder / f"{scenario.key}-{method.key}"
    run(task, method, scenario, folder, time_limit)
    return [point for point in load_curve(task, folder) if point.seconds <= time_limit]


def seconds_to_target(method: Method, curve: Sequence[Point], target: float) -> float:
    """Return infinity if the run did not reach the loss `target`."""
    if method.is_exact:
        # It repeats the single node's training, so only dropout decides on which side of the target it ends.
        return curve[-1].seconds if curve[-1].step == STEPS else math.inf
    return _seconds_to_loss(curve, target)


def _seconds_to_loss(curve: Sequence[Point], loss: float) -> float:
    crossing = first_crossing(curve, loss)
    return math.inf if crossing is None else crossing.seconds


def _format_seconds(seconds: float) -> str:
    return "not reached" if math.isinf(seconds) else f"{seconds:.0f} s"


def _check_that_all_run() -> Outputs:
    yield Header("method", "loss after one step")
    with tempfile.TemporaryDirectory() as folder:
        for method in METHODS:
            (point,) = measure(replace(method, steps=3), EQUAL, Path(folder), MAX_SECONDS)
            yield method.title, f"{point.loss:.3f}"


def first_steps(quick: bool) -> Outputs:
    """Compare the start of `auto` with a plain loop's, and its later steps with the ideal's."""
    steps = STEPS_PER_SNAPSHOT if quick else SHORT_STEPS
    task = prepare(steps)
    times = {}
    with tempfile.TemporaryDirectory() as folder:
        for method in (replace(ONE_NODE, steps=1), replace(IDEAL, steps=steps), replace(AUTO, steps=steps)):
            run(task, method, EQUAL, Path(folder) / method.key, MAX_SECONDS)
            times[method.key] = load_times(Path(folder) / method.key)
    alone = times[ONE_NODE.key]
    ideal = times[IDEAL.key]
    auto = times[AUTO.key]

    yield Header("measure", "baseline, s", "auto, s", "result", "target")
    yield "the first step ends", f"{alone[1]:.1f}", f"{auto[1]:.1f}", f"{auto[1] - alone[1]:+.1f} s", "+2 s"
    for first in (1,) if quick else (1, STEPS_PER_SNAPSHOT):
        ideal_step = (ideal[steps] - ideal[first]) / (steps - first)
        auto_step = (auto[steps] - auto[first]) / (steps - first)
        label = f"a step, from {first + 1} to {steps}"
        yield label, f"{ideal_step:.3f}", f"{auto_step:.3f}", f"{auto_step / ideal_step:.2f}", "1.08"


def time_to_loss(quick: bool) -> Outputs:
    if quick:
        yield from _check_that_all_run()
        return
    alone = measure(ONE_NODE, EQUAL, FOLDER, MAX_SECONDS)
    target = alone[-1].loss
    time_limit = TIME_LIMIT_RATIO * alone[-1].seconds
    for scenario in SCENARIOS:
        methods = (IDEAL, *METHODS) if scenario == EQUAL else METHODS
        curves = {ONE_NODE: alone}
        for method in methods:
            curves[method] = measure(method, scenario, FOLDER, time_limit)
        yield from _report(scenario, curves, target)


def _report(scenario: Scenario, curves: Mapping[Method, Sequence[Point]], target: float) -> Outputs:
    near_target = NEAR_TARGET_RATIO * target
    near_times = {method: _seconds_to_loss(curve, near_target) for method, curve in curves.items()}
    yield Header(scenario.title, "within 1 %", "at the target", "first step ends", "later steps", "last loss (step)")
    labels = {}
    for method in sorted(near_times, key=near_times.get):
        first, *_, last = curves[method]
        labels[method] = f"{method.title}: {_format_seconds(near_times[method])}"
        yield (
            method.title,
            _format_seconds(near_times[method]),
            _format_seconds(seconds_to_target(method, curves[method], target)),
            f"{first.seconds:.0f} s",
            f"{(last.seconds - first.seconds) / (last.step - first.step):.2f} s",
            f"{last.loss:.3f} ({last.step})",
        )
    path = f"docs/images/headline-{scenario.key}.svg"
    yield File(path, plot_curves(scenario.title, curves, labels, near_target))
    yield f"![The held-out loss of each method against wall time](../{path})"
