"""The second and third part of the demo: four methods on the pool, and on a simulated cluster."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

import geartrain as gt
from benchmarks.demo.nodes import GEARTRAIN, LocalPool, Node
from benchmarks.demo.output import say, say_command

MEASURED_TITLE = "Train a transformer with four methods on that pool (measured)"
SIMULATED_TITLE = "Time them with ResNet-50 on eight GPUs at 10 Gbit/s (simulated)"
POOL_STEPS = 30

_STRATEGIES = ["ps", "p2p", "ring", "gear"]


@dataclass(frozen=True)
class SavedComparison:
    """The folder of a comparison that another process has made."""

    folder: Path

    def to_html(self) -> str:
        return (self.folder / "report.html").read_text(encoding="utf-8")


def measure_on_pool(pool: LocalPool, steps: int, out: Path) -> SavedComparison:
    """Run `geartrain compare --pool`, show its output, and move its folder to `out`."""
    project = pool.folder / "methods"
    project.mkdir()
    say("The methods are a parameter server, peer-to-peer exchange, a ring, and our reading of Gear Training. "
        "Each has two workers. A third node is the server, and shares a core.")  # fmt: skip
    pool.add(Node(pool.folder / "third", pool.second.core))
    arguments = ["compare", "--pool", *_STRATEGIES, "--task=characters", "--batch=16", f"--steps={steps}"]
    say_command(["geartrain", *arguments])
    with pool.main.start([*GEARTRAIN, *arguments, "--out=results"], project) as process:
        for line in process.stdout:
            print(line, end="", flush=True)
        if code := process.wait():
            raise SystemExit(f"The comparison has failed, with exit code {code}.")
    shutil.rmtree(out, ignore_errors=True)
    return SavedComparison(Path(shutil.move(project / "results", out)))


def simulate_cluster(out: Path) -> gt.Comparison:
    job = {"workload": "resnet50", "cluster": "ethernet-10g", "workers": 8}
    say_command(["geartrain", "compare", *_STRATEGIES, *(f"--{name}={value}" for name, value in job.items())])
    comparison = gt.compare(strategies=_STRATEGIES, **job, out=out, overwrite=True)
    if comparison.interrupted:
        raise KeyboardInterrupt
    if comparison.failed:
        raise SystemExit(str(comparison))
    print(comparison)
    return comparison
