"""Times the same job under each method, from its command to its exit, and then evaluates its model.

Finished runs are kept in build/headline, so an interrupted benchmark continues. Delete that folder to measure again.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from statistics import fmean

from pydantic import TypeAdapter

from benchmarks.common.processes import require_idle_machine
from benchmarks.common.results import ROOT, File, Header, Outputs
from benchmarks.speed.headline.figure import Bar, plot_times
from benchmarks.speed.headline.finetune import STEPS
from benchmarks.speed.headline.job import held_out_loss, write_project
from benchmarks.speed.headline.runs import Method, Outage, Setting, Timing, run

FOLDER = ROOT / "build/headline"
SEEDS = (0, 1, 2)
_RUN_FILE = "run.json"

ONE_NODE = Method(key="one", title="one node", script_method="pytorch", num_nodes=1)
IDEAL = Method(key="ideal", title="ideal (DDP, fast link)", script_method="pytorch", has_slow_link=False)
GEARTRAIN = Method(key="geartrain", title="geartrain", script_method="geartrain")
HIVEMIND = Method(key="hivemind", title="hivemind", script_method="hivemind")
POWERSGD = Method(key="powersgd", title="DDP with PowerSGD", script_method="powersgd", restarts_all=True)
DDP = Method(key="ddp", title="PyTorch DDP", script_method="pytorch", restarts_all=True)
PEERS = (HIVEMIND, POWERSGD, DDP)

# As fractions of one node's time. The outage lasts a quarter of a run with a speedup of 1.35.
_OUTAGE_START = 1 / 10
_OUTAGE_LENGTH = 1 / 1.35 / 4


class Scenario(Enum):
    """What the second node is like."""

    EQUAL = "An equal node"
    SLOW = "A node of half the speed"
    KILLED = "A node that is down for a quarter of the run"


@dataclass(frozen=True, kw_only=True)
class Run:
    """A finished run. `loss` is its final held-out loss, or None if it was stopped and extrapolated."""

    timing: Timing
    loss: float | None

    @property
    def seconds(self) -> float:
        return self.timing.total_seconds(STEPS)


@dataclass(frozen=True, kw_only=True)
class Row:
    """The runs of a method, and those of one node with the same seeds."""

    runs: Sequence[Run]
    alone: Sequence[Run]

    @property
    def seconds(self) -> float:
        return fmean(each.seconds for each in self.runs)

    @property
    def step_seconds(self) -> float:
        return fmean(each.timing.step_seconds for each in self.runs)

    @property
    def speedup(self) -> float:
        return fmean(each.seconds for each in self.alone) / self.seconds

    @property
    def excess_loss(self) -> float | None:
        """The mean fraction by which the final loss exceeds one node's, or None if it was not measured."""
        if any(each.loss is None for each in self.runs):
            return None
        return fmean(each.loss / alone.loss - 1 for each, alone in zip(self.runs, self.alone, strict=True))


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


def measure_scenario(scenario: Scenario, method: Method, seed: int) -> Run:
    outage = None
    if scenario is Scenario.KILLED:
        alone = measure_scenario(Scenario.EQUAL, ONE_NODE, seed).seconds
        outage = Outage(start=_OUTAGE_START * alone, end=(_OUTAGE_START + _OUTAGE_LENGTH) * alone)
    setting = Setting(
        method=method,
        seed=seed,
        steps=STEPS,
        is_slow=scenario is Scenario.SLOW,
        outage=outage,
        is_extrapolated=_is_extrapolated(scenario, method),
    )
    folder = FOLDER / f"{scenario.name.lower()}-{method.key}-{seed}"
    if not (folder / _RUN_FILE).exists():
        require_idle_machine()
    return measure(setting, folder)


def _is_extrapolated(scenario: Scenario, method: Method) -> bool:
    """DDP's steps all take equally long, and its loss does not depend on the speed of a node."""
    if method is POWERSGD:
        return scenario is not Scenario.EQUAL
    return method in (IDEAL, DDP)


def _methods(scenario: Scenario, seed: int) -> Sequence[Method]:
    if seed == SEEDS[0]:
        return (IDEAL, GEARTRAIN, *PEERS) if scenario is Scenario.EQUAL else (GEARTRAIN, *PEERS)
    if scenario is Scenario.EQUAL:
        return (IDEAL, GEARTRAIN, HIVEMIND)  # the other peers are slower than one node, with any seed
    return ()


def time_and_loss(quick: bool) -> Outputs:
    if quick:
        yield from _check_that_all_run()
        return
    alone = []
    runs: dict[Scenario, dict[Method, list[Run]]] = {scenario: {} for scenario in Scenario}
    for seed in SEEDS:  # the methods take turns, because the machine's speed drifts
        alone.append(measure_scenario(Scenario.EQUAL, ONE_NODE, seed))
        for scenario in Scenario:
            for method in _methods(scenario, seed):
                runs[scenario].setdefault(method, []).append(measure_scenario(scenario, method, seed))
    runs[Scenario.EQUAL][ONE_NODE] = alone
    tables = {}
    for scenario, by_method in runs.items():
        tables[scenario] = {method: Row(runs=each, alone=alone[: len(each)]) for method, each in by_method.items()}
    yield from report(tables)


def _check_that_all_run() -> Outputs:
    yield Header("method", "loss after three steps")
    with tempfile.TemporaryDirectory() as folder:
        for method in (GEARTRAIN, *PEERS):
            result = measure(Setting(method=method, seed=0, steps=3), Path(folder) / method.key)
            yield method.title, f"{result.loss:.3f}"


def report(tables: Mapping[Scenario, Mapping[Method, Row]]) -> Outputs:
    """Yield a table for each scenario, and the README's figure."""
    for scenario, rows in tables.items():
        yield Header(scenario.value, "whole command, s", "speedup", "step, s", "final loss", "against one node")
        for method, row in sorted(rows.items(), key=lambda item: -item[1].speedup):
            seconds = ", ".join(f"{each.seconds:.0f}" for each in row.runs)
            cells = (f"{row.speedup:.2f}", f"{row.step_seconds:.3f}")
            if row.excess_loss is None:
                yield method.title, f"{seconds} (extrapolated)", *cells, "-", "-"
            else:
                losses = ", ".join(f"{each.loss:.4f}" for each in row.runs)
                yield method.title, seconds, *cells, losses, _format_excess(row.excess_loss)

    bars = []
    for method, row in tables[Scenario.EQUAL].items():
        if method is ONE_NODE:
            bars.append(Bar(label="one machine", seconds=row.seconds, note=""))
        elif method is not IDEAL:
            note = "extrapolated" if row.excess_loss is None else f"loss {_format_excess(row.excess_loss)}"
            bars.append(Bar(label=method.title, seconds=row.seconds, note=note, is_ours=method is GEARTRAIN))
    yield File("docs/images/headline.svg", plot_times(bars))


def _format_excess(fraction: float) -> str:
    return f"{100 * fraction:+.2f} %"
