"""Time to accuracy of gear training against tuned baselines, for a heavy encoder below a light head."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from statistics import fmean

import altair as alt
import torch
from torch import nn

import geartrain as gt
from benchmarks.common.results import File, Header, Outputs
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.cluster.files import parse_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.perf.trace.rank_log import RankLog
from geartrain.report.charts import ChartAxis, LineSeries, line_chart
from geartrain.report.rendering import render_svg
from geartrain.report.trials import Trial
from geartrain.strategies import parse
from geartrain.training.task.rng import fork_rng
from geartrain.training.trainer import Trainer

WORKERS = 4
BATCH = 64
TARGET_ACCURACY = 0.95
MAX_STEPS = 120
SEEDS = (0, 1, 2)
BASE_LR = 1e-3
LR_SCALES = (1, 2, 4, 8, 16)
EXACT_BASELINES = (
    [
        f"ddp:bucket_size={size},exchange={exchange}"
        for size in ("16KiB", "64KiB", "512KiB", "25MiB")
        for exchange in ("native", "halving_doubling")
    ],
    [
        f"pipeline:pp={pp},num_microbatches={count},schedule={schedule}"
        for pp in (2, 4)
        for count in (4, 8, 16)
        for schedule in ("gpipe", "1f1b")
    ],
    [f"spp:num_microbatches={count}" for count in (1, 2, 4, 8)],
)
# A GPU would spend this small model's step on kernel launches, so the simulated devices are slow ones.
CLUSTER = """
name = "boards"
summary = "small computers on one Ethernet switch"
source = "chosen"
[[nodes]]
name = "node"
count = "any"
[nodes.device]
name = "board"
source = "chosen"
flops.fp32 = "10 GFLOP/s"
memory = "4 GiB"
memory_bandwidth = "10 GB/s"
[topology]
kind = "star"
link.latency = "50 us"
link.bandwidth = "{bandwidth}"
"""


class EncoderAndHead(Digits):
    """Digit recognition with three convolutions (87 % of the FLOPs) below two linear layers (90 % of the weights)."""

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            blocks = OrderedDict[str, nn.Module](
                conv1=nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU()),
                conv2=nn.Sequential(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU()),
                conv3=nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
                hidden=nn.Sequential(nn.Linear(512, 256), nn.ReLU()),
                output=nn.Linear(256, 10),
            )
            return nn.Sequential(blocks)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), lr=BASE_LR)

    def split_points(self) -> Sequence[str]:
        return ("conv1", "conv2", "conv3", "hidden", "output")


def tune_learning_rate(strategy: str, cluster: Cluster, lr_scales: Sequence[float], steps: int) -> Trial:
    """Train with every seed and learning rate, and return the runs of the best rate."""
    comparison = gt.compare(
        task=EncoderAndHead(),
        strategies=[strategy],
        cluster=cluster,
        workers=1 if strategy == "single" else WORKERS,
        batch=BATCH,
        steps=steps,
        seeds=SEEDS,
        lr_scales=lr_scales,
        target_metric=TARGET_ACCURACY,
        evaluate_every=4,
        jobs=1,
    )
    return comparison.best_trials[0]


def draw_accuracy(trials: Sequence[Trial], bandwidth: str) -> alt.LayerChart:
    """Return a chart of accuracy against training time, which leaves out gathering the weights for evaluation."""
    series = []
    for color, trial in enumerate(trials):
        step_time = fmean(run.step_time for run in trial.runs if run.step_time)
        points = []
        band = []
        for evaluations in zip(*(run.evaluations.items() for run in trial.runs), strict=False):
            seconds = evaluations[0][0] * step_time
            accuracies = [metrics["accuracy"] for _, metrics in evaluations]
            points.append((seconds, fmean(accuracies)))
            band.append((seconds, min(accuracies), max(accuracies)))
        name = trial.strategy.partition(":")[0]
        series.append(LineSeries(name=name, points=points, band=band, color=color))
    axes = ChartAxis(title="training time", quantity="time", log=True), ChartAxis(title="test accuracy")
    return line_chart(series, *axes, f"{bandwidth}: mean and range of three seeds").properties(width=680, height=260)


def timeline_rows(log: RankLog, begin: float, end: float) -> list[dict[str, object]]:
    """Return a rank's passes, updates and stalls between two times, in milliseconds from `begin`."""
    intervals = [(span.begin, span.end, span.name) for span in log.spans if span.kind == "user"]
    intervals += [(stall.begin, stall.end, "waiting or communicating") for stall in log.blocked]
    return [
        {"rank": log.rank, "kind": kind, "start": 1e3 * max(0, start - begin), "stop": 1e3 * (min(stop, end) - begin)}
        for start, stop, kind in intervals
        if begin < stop and start < min(stop, end)
    ]


def draw_timeline(strategy: gt.Strategy, cluster: Cluster) -> alt.LayerChart:
    """Simulate gear training, and return a chart of what each rank does in two steps."""
    trainer = Trainer(strategy=strategy, task=EncoderAndHead(), steps=4, batch=BATCH, evaluate=False)
    logs = SimulatedEngine(DEFAULT_COMPUTE).run(trainer, cluster, workers=WORKERS).logs
    rows = [row for log in logs for row in timeline_rows(log, logs[0].steps[1].begin, logs[0].steps[2].end)]
    colors = {"forward": "#56b4e9", "backward": "#0072b2", "update": "#e69f00", "waiting or communicating": "#dddddd"}
    scale = alt.Scale(domain=list(colors), range=list(colors.values()))
    bars = (
        alt.Chart({"values": rows})
        .mark_bar(stroke="white", strokeWidth=0.7)
        .encode(
            x=alt.X("start:Q", title="time (ms)"),
            x2="stop:Q",
            y="rank:O",
            color=alt.Color("kind:N", scale=scale, legend=alt.Legend(orient="bottom", title=None)),
        )
    )
    return alt.LayerChart(layer=[bars], title=f"Two steps of {strategy}", width=640, height=130)


def compare_strategies(cluster: Cluster, quick: bool) -> list[Trial]:
    """Return the tuned runs of gear, asynchronous SGD and the exact strategies with the shortest predicted steps."""
    setup = (task_workload(EncoderAndHead()), Placement(cluster, WORKERS), BATCH)
    ddp, *pipelines = (min(texts, key=lambda text: parse(text).cost(*setup).step_time) for texts in EXACT_BASELINES)
    if quick:
        return [tune_learning_rate("gear", cluster, [1], 4)]
    trials = [tune_learning_rate(strategy, cluster, LR_SCALES, MAX_STEPS) for strategy in (ddp, "gear", "async_sgd")]
    # Exact strategies compute the same updates, so they share the best learning rate.
    exact_lr = [trials[0].lr_scale or 1]
    return trials + [tune_learning_rate(strategy, cluster, exact_lr, MAX_STEPS) for strategy in (*pipelines, "single")]


def format_trial(trial: Trial) -> tuple[str, str]:
    """Return the seconds to the target and the milliseconds per step."""
    step = trial.statistics("step_time")
    target = trial.statistics("time_to_target")
    return (
        f"{target.mean:.2f} ± {target.std:.2f}" if target else "not reached",
        f"{1e3 * step.mean:.1f}" if step else "-",
    )


def time_to_accuracy(quick: bool) -> Outputs:
    slow, fast = (parse_cluster(CLUSTER.format(bandwidth=bandwidth)) for bandwidth in ("100 Mbit/s", "1 Gbit/s"))
    slow_trials = compare_strategies(slow, quick)
    fast_trials = compare_strategies(fast, quick)
    yield Header("strategy", "100 Mbit/s", "ms per step", "1 Gbit/s", "ms per step")
    for on_slow, on_fast in zip(slow_trials, fast_trials, strict=True):
        name = on_slow.strategy.partition(":")[0]
        yield f"`{name}`", *format_trial(on_slow), *format_trial(on_fast)
    gear = gt.Gear().resolve_options(task_workload(EncoderAndHead()), Placement(fast, WORKERS), BATCH)
    yield File("docs/images/gear-accuracy-100mbit.svg", render_svg(draw_accuracy(slow_trials, "100 Mbit/s")))
    yield File("docs/images/gear-timeline-1gbit.svg", render_svg(draw_timeline(gear, fast)))
