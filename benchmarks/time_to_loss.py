"""Check the documented speedups against the best exact configurations that `plan` finds.

    python benchmarks/time_to_loss.py daso sasg       simulated time to a target loss or accuracy
    python benchmarks/time_to_loss.py step-times      predicted step times of large models, without training

Each learning rate is tuned by doubling or halving on seed 0, and then evaluated on three other seeds. The Markdown
tables that this prints are in docs/explanation/baselines.md.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from statistics import fmean

from small_tasks import DigitsMLP, DigitsWithLR, SmallCharacters, cpu_cluster
from tuned import SEEDS, best_rate

from geartrain.analysis.planner.plan_types import PlanCandidate, PlanRequest
from geartrain.analysis.planner.predictor import Predictor
from geartrain.analysis.planner.search import plan, search
from geartrain.analysis.planner.simulation_rerank import rerank_by_simulation
from geartrain.analysis.predict.run_spec import RunSpec
from geartrain.analysis.report.charts import ChartAxis, LineSeries, line_chart
from geartrain.analysis.report.rendering import render_svg
from geartrain.analysis.validation.predicted_metrics import resolve_cluster
from geartrain.common.errors import NonFiniteLossError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models import get_workload
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.cluster import Cluster
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute_models import DEFAULT_COMPUTE
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.strategies import parse
from geartrain.training.early_stopping import LOSS_SMOOTHING_STEPS, StoppingTargets
from geartrain.training.task.definition import Task
from geartrain.training.trainer import Trainer

ROOT = Path(__file__).parents[1]


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Strategies to train to one target, and their setup.

    Attributes:
        make_task: Builds the task for a learning rate.
        rate: The learning rate at which the search starts.
        steps: The step limit.
        private_data: Workers may not read each other's data, so only data parallelism on all of them is a baseline.
        plot: File in docs/images for the loss curves, if any.
    """

    strategies: Sequence[str]
    cluster: Cluster
    workers: int
    make_task: Callable[[float], Task] = lambda rate: DigitsWithLR(rate=rate)
    rate: float = 0.1
    batch: int = 64
    steps: int = 200
    target: StoppingTargets = StoppingTargets(loss=0.2)  # noqa: RUF009 (immutable)
    private_data: bool = False
    plot: str = ""


_ONE_SLOW_DEVICE = Comparison(
    strategies=("abs_sgd",),
    cluster=cpu_cluster(1, "1 Gbit/s", "50 us", batch_split="speed", overrides={"nodes": [{"node": 3, "speed": 0.5}]}),
    workers=4,
    rate=0.05,
    steps=300,
)

COMPARISONS = {
    "slow-network": Comparison(
        strategies=(
            "switchml",
            "powersgd",
            "top_k",
            "local_sgd:period=8",
            "diloco:period=16",
        ),
        cluster=cpu_cluster(1, "100 Mbit/s", "50 us"),
        workers=8,
        target=StoppingTargets(loss=0.3),
        plot="time-digits-8-100mbit.svg",
    ),
    "daso": Comparison(
        strategies=("daso", "daso:warmup=20", "daso:local_skip=2"),
        cluster=cpu_cluster(2, "1 Gbit/s", "50 us"),
        workers=4,
    ),
    "dreamddp": Comparison(
        strategies=("local_sgd:period=5", "dreamddp:period=5"),
        cluster=cpu_cluster(1, "100 Mbit/s", "200 us"),
        workers=4,
        make_task=SmallCharacters,
        rate=0.002,
        batch=16,
        steps=80,
        target=StoppingTargets(loss=2.9),
    ),
    "pbox": Comparison(
        strategies=(
            "parameter_server:servers=8,placement=colocated,overlap=true",
            "pbox:chunk_size=32KiB,overlap=false",
        ),
        cluster=cpu_cluster(1, "1 Gbit/s", "50 us", overrides={"links": [{"node": 8, "bandwidth": "10 Gbit/s"}]}),
        workers=8,
    ),
    "dpsgd_hybrid": Comparison(
        strategies=("dpsgd_hybrid",),
        cluster=cpu_cluster(4, "100 Mbit/s", "200 us"),
        workers=8,
        make_task=lambda rate: DigitsWithLR(rate=rate, momentum=0.0),
        rate=0.4,
    ),
    "abs_sgd": _ONE_SLOW_DEVICE,
    "abs_sgd-no-momentum": replace(
        _ONE_SLOW_DEVICE,
        strategies=("abs_sgd", "pipe_sgd"),
        make_task=lambda rate: DigitsWithLR(rate=rate, momentum=0.0),
        rate=0.4,
    ),
    "sasg": Comparison(
        strategies=("top_k", "sasg", "sasg:slack=100", "sasg:density=1,slack=100"),
        cluster=cpu_cluster(1, "1 Gbit/s", "50 us"),
        workers=10,
        make_task=lambda rate: DigitsMLP(rate=rate, hidden_size=512),
        rate=1.0,
        batch=100,
        steps=150,
        target=StoppingTargets(metric=0.95),
    ),
    "gossipfl": Comparison(
        strategies=("local_sgd:period=10", "gossipfl:density=0.1", "gossipfl"),
        cluster=load_cluster("sites-14"),
        workers=14,
        make_task=lambda rate: DigitsMLP(rate=rate, hidden_size=1024, private_data=True),
        rate=1.0,
        batch=112,
        steps=1500,
        target=StoppingTargets(metric=0.95),
        private_data=True,
    ),
}


def _a100_cluster(gigabits: int) -> Cluster:
    """Return nodes of four A100s, as in the DASO paper, each with a link of `gigabits` Gbit/s."""
    nodes = [{"devices_per_node": 4, "device": "a100-sxm4-40gb"}]
    topology = {"link": {"bandwidth": f"{gigabits} Gbit/s"}}
    return resolve_cluster({"base": "v100x8-25g", "name": f"a100x4-{gigabits}g", "nodes": nodes, "topology": topology})


_OVERLAPPED_SERVERS = "parameter_server:servers=4,chunk_size=4MiB,overlap=true"
_TWO_SITES = load_cluster(str(ROOT / "examples/clusters/two-sites.toml"))

# Workload, cluster, workers, global batch size and strategies.
STEP_TIME_CLAIMS = (
    (
        "resnet50",
        load_cluster("ethernet-10g"),
        8,
        256,
        ("dear", "mg_wfbp", "switchml", _OVERLAPPED_SERVERS, "pipe_sgd", "cocod_sgd", "dasgd:delay=2"),
    ),
    ("resnet50", _a100_cluster(800), 16, 1024, ("daso",)),
    ("resnet50", _a100_cluster(10), 16, 1024, ("daso",)),
    ("gpt2", load_cluster("ethernet-1g"), 4, 32, ("local_sgd:period=10", "dreamddp")),
    ("gpt2", _TWO_SITES, 8, 64, ("pbox:racks=2", "local_sgd", "daso", "dreamddp", "diloco", "gossipfl")),
)


@dataclass(frozen=True, order=True)
class Trial:
    """The result of one training run. Better results sort first.

    Attributes:
        seconds: Simulated time to the target, or infinity if it was not reached.
        loss: The lowest smoothed training loss.
        curve: Seconds and smoothed training loss after each step, up to the target.
        sent_bytes: Mean bytes sent by a worker, up to the target.
    """

    seconds: float = math.inf
    loss: float = math.inf
    curve: Sequence[tuple[float, float]] = ()
    sent_bytes: float = 0.0


def trial(comparison: Comparison, strategy_text: str, rate: float, seed: int) -> Trial:
    """Train on the simulated cluster until the target or the step limit is reached."""
    strategy, task = parse(strategy_text), comparison.make_task(rate)
    services = strategy.roles(comparison.workers).services
    placement = Placement(comparison.cluster, comparison.workers, services)
    if strategy.effect == "exact" and comparison.workers > 1:  # apply the planner's stages and batch split
        workload = task_workload(task)
        spec = RunSpec(
            workload=workload,
            cluster=comparison.cluster,
            strategy=strategy,
            ranks=comparison.workers,
            batch=comparison.batch,
        )
        placement = spec.placement()
        strategy = strategy.resolve_options(workload, placement, comparison.batch)
    trainer = Trainer(
        strategy=strategy,
        task=task,
        steps=comparison.steps,
        batch=comparison.batch,
        seed=seed,
        targets=comparison.target,
        worker_speeds=placement.speeds,
    )
    try:
        record = SimulatedEngine(DEFAULT_COMPUTE).run(
            trainer, comparison.cluster, workers=comparison.workers, services=services, seed=seed
        )
    except NonFiniteLossError:
        return Trial()
    return _summarize_run(record)


def _summarize_run(record: RunRecord) -> Trial:
    logs = [log for log in record.logs if log.role == "worker"]
    seconds = record.results[0]["time_to_target"] or math.inf
    start = min(log.steps[0].begin for log in logs)
    losses, curve = list[float](), []
    for marks in zip(*(log.steps for log in logs), strict=False):
        losses.append(fmean(mark.values["loss"] for mark in marks if mark.values["loss"] is not None))
        elapsed = max(mark.end for mark in marks) - start
        curve.append((elapsed, fmean(losses[-LOSS_SMOOTHING_STEPS:])))
        if elapsed >= seconds:
            break
    sent_bytes = fmean(sum(op.nbytes for op in log.ops if op.posted < start + seconds) for log in logs)
    return Trial(seconds, min(loss for _, loss in curve), curve, sent_bytes)


def find_exact_baselines(comparison: Comparison) -> list[PlanCandidate]:
    """Return tuned DDP, the fastest exact strategy on all workers, and the choice of `plan`, which may use fewer."""
    workload = task_workload(comparison.make_task(comparison.rate))
    request = PlanRequest(
        workload=workload, cluster=comparison.cluster, ranks=comparison.workers, batch=comparison.batch
    )
    predictor = Predictor(request)
    candidates = search(predictor, request.ranks, [])
    ddp = next(candidate for candidate in candidates if candidate.strategy.name == "synchronous")
    if comparison.private_data:
        data_parallel = ("synchronous", "dear", "mg_wfbp", "peer_to_peer", "parameter_server", "pbox")
        candidates = [candidate for candidate in candidates if candidate.strategy.name in data_parallel]
    fastest = rerank_by_simulation(candidates, predictor, lambda message: None)[0]
    return [ddp, fastest] if comparison.private_data else [ddp, fastest, plan(request).best]


def run_tuned_trials(comparison: Comparison, strategy_text: str) -> tuple[float, list[Trial]]:
    """Return the best learning rate on seed 0, and the trials of the other seeds at that rate."""
    step_limit = comparison.steps

    @cache
    def try_rate(rate: float) -> Trial:
        nonlocal step_limit
        result = trial(replace(comparison, steps=step_limit), strategy_text, rate, 0)
        if result.seconds < math.inf:  # a rate that needs more steps cannot win
            step_limit = len(result.curve)
        return result

    try_rate(comparison.rate)
    rate = best_rate(try_rate, comparison.rate)
    return rate, [trial(comparison, strategy_text, rate, seed) for seed in SEEDS]


def retime_exact_trials(runs: Sequence[Trial], comparison: Comparison, strategy_text: str) -> list[Trial]:
    """Give `runs` the simulated step time and traffic of another exact strategy, which would have the same losses."""
    probe = trial(replace(comparison, steps=6), strategy_text, comparison.rate, 0)
    step_seconds = (probe.curve[-1][0] - probe.curve[-4][0]) / 3
    step_bytes = probe.sent_bytes / len(probe.curve)
    retimed = []
    for run in runs:
        curve = [(step * step_seconds, loss) for step, (_, loss) in enumerate(run.curve, 1)]
        retimed.append(Trial(curve[-1][0], run.loss, curve, step_bytes * len(curve)) if run.seconds < math.inf else run)
    return retimed


def print_time_to_target(comparison: Comparison) -> None:
    """Print a Markdown table of the exact baselines, followed by the compared strategies."""
    reference = comparison if comparison.private_data else replace(comparison, workers=1)
    exact_rate, exact_runs = run_tuned_trials(reference, "synchronous")
    baselines = [(str(candidate.strategy), candidate.ranks) for candidate in find_exact_baselines(comparison)]
    rows = dict.fromkeys([*baselines, *((text, comparison.workers) for text in comparison.strategies)])
    print("| strategy | workers | learning rate | steps | seconds (range) | MB sent per worker |")
    print("|---|---:|---:|---:|---:|---:|")
    curves = list[LineSeries]()
    for text, workers in rows:
        if parse(text).effect == "exact":
            rate, runs = exact_rate, retime_exact_trials(exact_runs, replace(comparison, workers=workers), text)
        else:
            rate, runs = run_tuned_trials(comparison, text)
        label = f"`{text}` (baseline)" if (text, workers) in baselines else f"`{text}`"
        print(f"| {label} | {workers} | {rate:g} | {_format_trials(runs)} |", flush=True)
        dash, color = divmod(len(curves), 6)
        points = runs[0].curve[LOSS_SMOOTHING_STEPS:]
        curves.append(LineSeries(name=parse(text).name, points=points, color=color, dash=dash, markers=False))
    if comparison.plot:
        _plot_loss_curves(curves, ROOT / "docs/images" / comparison.plot)


def _format_trials(runs: Sequence[Trial]) -> str:
    seconds = [run.seconds for run in runs]
    if math.inf in seconds:
        return f"- | {seconds.count(math.inf)} of {len(runs)} seeds miss the target | -"
    steps, megabytes = fmean(len(run.curve) for run in runs), fmean(run.sent_bytes for run in runs) / 1e6
    return f"{steps:.0f} | {fmean(seconds):.3g} ({min(seconds):.3g} to {max(seconds):.3g}) | {megabytes:.3g}"


def _plot_loss_curves(curves: Sequence[LineSeries], path: Path) -> None:
    time_axis = ChartAxis(title="simulated time", quantity="time", log=True)
    chart = line_chart(curves, time_axis, ChartAxis(title="training loss"), "Tuned learning rates, seed 1")
    chart.width, chart.height = 700, 360
    chart.config["legend"]["orient"] = "right"
    path.write_text(render_svg(chart) + "\n", encoding="utf-8")


def print_step_times() -> None:
    """Print each strategy's predicted step time, and its speedup over the choice of `plan`."""
    for name, cluster, workers, batch, strategies in STEP_TIME_CLAIMS:
        workload = get_workload(name, cluster.nodes[0].device)
        request = PlanRequest(
            workload=workload, cluster=cluster, ranks=workers, batch=batch, num_simulated=0, uniform_only=True
        )
        best, predictor = plan(request).best, Predictor(request)
        print(f"\n`{name}` on `{cluster.name}`, global batch {batch}:\n")
        print("| strategy | workers | step ms | speedup |\n|---|---:|---:|---:|")
        print(f"| `{best.strategy}` (baseline) | {best.ranks} | {best.analytical.step_time * 1e3:.0f} | 1.00 |")
        for text in ("synchronous", *strategies):
            prediction = predictor(parse(text), workers, batch, "")
            assert prediction is not None, predictor.rejected
            speedup = best.analytical.step_time / prediction.step_time
            print(f"| `{text}` | {workers} | {prediction.step_time * 1e3:.0f} | {speedup:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("claims", nargs="+", choices=[*COMPARISONS, "step-times"])
    for name in parser.parse_args().claims:
        print(f"\n## {name}\n", flush=True)
        if name == "step-times":
            print_step_times()
        else:
            print_time_to_target(COMPARISONS[name])


if __name__ == "__main__":
    main()
