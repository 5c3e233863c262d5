"""Times the same fine-tune under each method, on a slow link.

Finished runs are kept in build/headline, so an interrupted benchmark continues. Delete that folder to measure again.
"""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from benchmarks.common.processes import require_idle_machine
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.speed.headline.finetune import STEPS
from benchmarks.speed.headline.job import held_out_loss, write_project
from benchmarks.speed.headline.runs import Link, Method, SecondNode, Setting, Timing, run

FOLDER = ROOT / "build/headline"
_RUN_FILE = "run.json"

ONE_NODE = Method(key="one", title="one node", script_method="pytorch", num_nodes=1)
GEARTRAIN = Method(key="geartrain", title="geartrain", script_method="geartrain")
HIVEMIND = Method(key="hivemind", title="hivemind", script_method="hivemind")
DDP_HOOKS = (
    Method(key="float16", title="DDP with float16", script_method="float16"),
    Method(key="powersgd", title="DDP with PowerSGD", script_method="powersgd"),
)

_LINK = Link(mbit=20, round_trip=0.08)
EQUAL = SecondNode(link=_LINK)
SLOW = SecondNode(link=_LINK, is_slow=True)
SETTINGS = (
    Setting(method=ONE_NODE, second=EQUAL, steps=STEPS),
    Setting(method=GEARTRAIN, second=EQUAL, steps=STEPS),
    Setting(method=HIVEMIND, second=EQUAL, steps=STEPS),
    *(Setting(method=hook, second=EQUAL, steps=STEPS, is_extrapolated=True) for hook in DDP_HOOKS),
    Setting(method=GEARTRAIN, second=SLOW, steps=STEPS),
)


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


def measure_when_idle(setting: Setting) -> Run:
    folder = FOLDER / f"{setting.method.key}-{'slow' if setting.second.is_slow else 'equal'}"
    if not (folder / _RUN_FILE).exists():
        require_idle_machine()
    return measure(setting, folder)


def time_and_loss(quick: bool) -> Outputs:
    if quick:
        yield from _check_that_all_run()
        return
    yield Header("method", "second node", "whole command, s", "speedup", "the cores' speed", "final loss")
    alone = measure_when_idle(SETTINGS[0])
    for setting in SETTINGS:
        result = measure_when_idle(setting)
        node = "half the speed" if setting.second.is_slow else "equal"
        speeds = [alone.timing.probe_seconds[0] / seconds for seconds in result.timing.probe_seconds]
        yield (
            setting.method.title,
            "-" if setting.method is ONE_NODE else node,
            f"{result.seconds:.0f}{' (extrapolated)' if setting.is_extrapolated else ''}",
            f"{alone.seconds / result.seconds:.2f}",
            ", ".join(f"{speed:.2f}" for speed in speeds),
            "-" if result.loss is None else f"{result.loss:.4f} ({100 * (result.loss / alone.loss - 1):+.2f} %)",
        )


def _check_that_all_run() -> Outputs:
    yield Header("method", "loss after three steps")
    with tempfile.TemporaryDirectory() as folder:
        for method in (GEARTRAIN, HIVEMIND, *DDP_HOOKS):
            result = measure(Setting(method=method, second=EQUAL, steps=3), Path(folder) / method.key)
            yield method.title, f"{result.loss:.3f}"
