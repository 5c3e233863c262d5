"""Plot loss against virtual time for each strategy on several networks.

    python benchmarks/time_to_accuracy.py [--out runs/time-to-accuracy] [--only digits,8] [--jobs 2]

Simulates `digits` and `characters` with `geartrain compare` on 8 and 16 workers at 100 Mbit/s, 1 Gbit/s and 10 Gbit/s,
with identical data and seed 0. Finished runs are reused, so the command resumes after Ctrl-C. Then draws the plots and
prints each strategy's time to target.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from geartrain.analysis.report.charts import ChartAxis, LineSeries, line_chart
from geartrain.analysis.report.rendering import render_svg
from geartrain.analysis.report.run_loader import SavedRun, read_runs
from geartrain.strategies import parse
from geartrain.training.early_stopping import LOSS_SMOOTHING_STEPS

HERE = Path(__file__).parent
RATES = ("100 Mbit/s", "1 Gbit/s", "10 Gbit/s")
CLUSTER = """\
# Machines of 20 GFLOP/s, what a core reaches on small products.
name = "workstations-{name}"
summary = "sixteen machines on {rate}"
source = "chosen, for this comparison"

[[nodes]]
name = "node"
count = 32

[nodes.device]
name = "core"
flops = {{ fp32 = "20 GFLOP/s" }}
memory = "16 GiB"
memory_bandwidth = "10 GB/s"
source = "chosen"

[topology]
kind = "star"
link = {{ bandwidth = "{rate}", latency = "50 us", mtu = "1500 B" }}
"""

STRATEGIES = {  # strategy spec -> family
    "synchronous": "in step",
    "dear": "in step",
    "adascale": "in step",
    "powersgd:rank=2": "compressed",
    "top_k:density=0.01": "compressed",
    "local_sgd:period=8": "local steps",
    "cocod_sgd:period=8": "local steps",
    "dasgd:period=8,delay=2": "local steps",
    "diloco:period=16": "local steps",
    "dpsgd:graph=exponential": "gossip",
    "adpsgd": "gossip",
    "async_sgd": "asynchronous",
    "apam": "asynchronous",
    "abs_sgd": "asynchronous",
    "switchml": "in the network",
    "gear": "parts of the model",
}
FAMILIES = {str(parse(text)): family for text, family in STRATEGIES.items()}  # names as recorded in runs
TASKS = {"digits": (600, 64, 0.3), "characters": (200, 32, 2.9)}  # -> max steps, global batch, target loss


def command(task: str, workers: int, out: Path, jobs: int) -> list[str]:
    """Build the command that compares the strategies on all networks, for one task and worker count."""
    steps, batch, target = TASKS[task]
    folder = out / f"{task}-{workers}"
    if (folder / "grid.json").exists():
        return ["compare", "--resume", str(folder), "--jobs", str(jobs)]
    clusters = ",".join(str(cluster(out, rate)) for rate in RATES)
    asked: dict[str, object] = {
        "task": task,
        "strategies": ",".join(STRATEGIES),
        "cluster": clusters,
        "compute": "roofline",
    }
    asked |= {"ranks": workers, "batch": batch, "steps": steps, "target-loss": target}
    asked |= {"seed": 0, "out": folder, "jobs": jobs}
    return ["compare", *(word for name, value in asked.items() for word in (f"--{name}", str(value)))]


def cluster(out: Path, rate: str) -> Path:
    """Return the cluster file for one network."""
    name = rate.replace(" ", "").replace("/s", "").lower()
    path = out / f"workstations-{name}.toml"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(CLUSTER.format(name=name, rate=rate), encoding="utf-8")
    return path


def smooth(run: SavedRun) -> list[tuple[float, float]]:
    """Return (seconds, loss) with the moving average that `compare` checks against the target."""
    ends = range(LOSS_SMOOTHING_STEPS, len(run.curve) + 1)
    return [
        (run.curve[end - 1].time, statistics.fmean(point.loss for point in run.curve[end - LOSS_SMOOTHING_STEPS : end]))
        for end in ends
    ]


def plot_losses(runs: Sequence[SavedRun], title: str, target: float, width: float = 800, height: float = 420) -> str:
    """Plot loss against virtual time on log axes, with the legend ordered by time to target."""
    lines = {
        run.strategy: truncate_at_target(smooth(run), target) for run in runs if len(run.curve) >= LOSS_SMOOTHING_STEPS
    }
    families = list(dict.fromkeys(FAMILIES.values()))
    series = []
    for name in sorted(lines, key=lambda name: (lines[name][-1][1] > target, lines[name][-1][0])):
        time, loss = lines[name][-1]
        label = f"{name} ({time:.3g} s)" if loss <= target else f"{name} (not reached)"
        color = families.index(FAMILIES[name])
        dash = [other for other in FAMILIES if FAMILIES[other] == FAMILIES[name]].index(name)
        series.append(LineSeries(name=label, points=lines[name], color=color, dash=dash, markers=False))
    x = ChartAxis(title="virtual time", quantity="time", log=True)
    chart = line_chart(series, x, ChartAxis(title=f"loss, down to {target:g}", log=True), title)
    chart.width, chart.height = width, height
    chart.config["legend"]["orient"] = "right"
    return render_svg(chart)


def truncate_at_target(points: Sequence[tuple[float, float]], target: float) -> list[tuple[float, float]]:
    """Truncate a curve where it first reaches the target."""
    found: list[tuple[float, float]] = []
    for time, loss in points:
        found.append((time, max(loss, target)))
        if loss <= target:
            break
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, default=Path("runs/time-to-accuracy"))
    parser.add_argument("--only", default="", help="e.g. digits,8: one task and number of workers")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--pictures", type=Path, default=HERE.parent / "docs" / "images")
    given = parser.parse_args()
    wanted = [(task, workers) for task in TASKS for workers in (8, 16)]
    if given.only:
        task, _, workers = given.only.partition(",")
        wanted = [(task, int(workers))]
    for task, workers in wanted:
        words = command(task, workers, given.out, given.jobs)
        code = subprocess.run([sys.executable, "-m", "geartrain", *words]).returncode
        if code < 0 or code == 130:
            return 130
        report_results(given.out / f"{task}-{workers}", task, workers, given.pictures)
    return 0


def report_results(folder: Path, task: str, workers: int, pictures: Path) -> None:
    """Write a plot for each network and a table of times to target."""
    runs = [run for run in read_runs([folder]) if run.curve]
    target = TASKS[task][2]
    print(f"\n{task}, {workers} workers: seconds until the loss is {target}\n")
    print(f"{'':24}" + "".join(f"{rate:>14}" for rate in RATES))
    times = {}
    for rate in RATES:
        name = "workstations-" + rate.replace(" ", "").replace("/s", "").lower()
        here = [run for run in runs if run.cluster == name]
        times[rate] = {run.strategy: run.time_to_target for run in here}
        if here:
            title = f"{task}, {workers} workers, {rate}"
            drawn = plot_losses(here, title, target)
            (pictures / f"time-{task}-{workers}-{name.removeprefix('workstations-')}.svg").write_text(drawn + "\n")
    for strategy in FAMILIES:
        cells = [times[rate].get(strategy) for rate in RATES]
        print(f"{strategy:24}" + "".join(f"{'-' if cell is None else f'{cell:.3g}':>14}" for cell in cells))


if __name__ == "__main__":
    sys.exit(main())
