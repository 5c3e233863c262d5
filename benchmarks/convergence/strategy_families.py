"""Time to a held-out loss for each family of strategies, on the language task and three networks.

Training is real and time is simulated. With equal workers, these strategies compute the same weights on any network,
so they train once per seed, and their steps are multiplied by the step time of a short run on each network. That run
must reproduce the loss. All exact strategies share the training runs of DDP.

Finished runs are saved in build/, so that an interrupted comparison continues. The file is deleted at the end.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import altair as alt

import geartrain as gt
from benchmarks.common.results import ROOT, File, Header, Outputs
from benchmarks.common.tasks import SmallCharacters, cpu_cluster
from benchmarks.common.tuning import TEST_SEEDS, best_rate
from geartrain.report.charts import COLORS, PALETTE
from geartrain.report.rendering import render_svg
from geartrain.strategies import parse

WORKERS = 4
BATCH = 16
NETWORKS = {
    "data center": ("100 Gbit/s", "5 us"),
    "1 Gbit/s": ("1 Gbit/s", "50 us"),
    "wide area": ("100 Mbit/s", "10 ms"),
}
TRAINING_NETWORK = "1 Gbit/s"
SAVED_RUNS = ROOT / "build/time-to-loss.jsonl"

PLANNED = "chosen by plan"
EXACT_FAMILIES = {
    "one worker": ["single"],
    "data parallel": ["ddp", "ddp:bucket_size=128KiB", "ddp:exchange=halving_doubling"],
    "sharded": ["fsdp", "fsdp:reshard_after_forward=false"],
    "pipeline": ["pipeline:pp=2", "spp"],
    "parameter server": ["parameter_server", "parameter_server:servers=4,placement=colocated,overlap=true"],
    PLANNED: [],
}
"""The candidates of each exact family. The fastest on each network is reported."""


@dataclass(frozen=True)
class InexactFamily:
    """A strategy that changes the weights, and the learning rate at which tuning starts."""

    name: str
    strategy: str
    first_rate: float = 0.002


INEXACT_FAMILIES = (
    InexactFamily("PowerSGD", "powersgd"),
    InexactFamily("DiLoCo", "diloco:outer_momentum=0.5"),
    InexactFamily("gossip", "dpsgd"),
    InexactFamily("asynchronous", "async_sgd", 0.001),
    InexactFamily("Gear", "gear:split_points=block1,speeds=1-2,workers=2-2"),
)


@dataclass(frozen=True)
class Run:
    """One training run: the seconds at which each step ended, and `(step, held-out loss)` after every tenth."""

    step_ends: Sequence[float]
    losses: Sequence[tuple[int, float]]
    error: str | None

    def steps_to(self, target: float) -> float:
        """Return the steps to a loss, interpolated between evaluations, or infinity."""
        for (before, high), (step, low) in pairwise([(0, math.log(256)), *self.losses]):
            if low <= target:
                return before + (step - before) * (high - target) / (high - low)
        return math.inf

    def step_time(self) -> float:
        """Return the mean step time of the second half of the run."""
        half = len(self.step_ends) // 2
        return (self.step_ends[-1] - self.step_ends[half - 1]) / (len(self.step_ends) - half)


@dataclass(frozen=True)
class FamilyResult:
    """The steps to the target of each seed, and the step time, for one family on one network."""

    strategy: str
    rate: float
    steps: Sequence[float]
    step_time: float

    @property
    def seconds(self) -> list[float]:
        return [steps * self.step_time for steps in self.steps]


@dataclass(frozen=True)
class Experiment:
    """Runs the comparison, and saves each finished run in `saved_runs` unless that is None."""

    target_loss: float
    max_steps: int
    saved_runs: Path | None

    def train(self, strategy: str, network: str, rate: float, seed: int, steps: int, workers: int = WORKERS) -> Run:
        key = [strategy, network, workers, rate, seed, steps, self.target_loss]
        if self.saved_runs and self.saved_runs.exists():
            for saved in map(json.loads, self.saved_runs.read_text().splitlines()):
                if saved["key"] == key:
                    return Run(**saved["run"])
        (result,) = gt.compare(
            task=SmallCharacters(rate),
            strategies=strategy,
            cluster=cpu_cluster(1, *NETWORKS[network]),
            workers=workers,
            batch=BATCH,
            steps=steps,
            seeds=[seed],
            target_metric=self.target_loss / math.log(2),  # the main metric is bits per byte
            jobs=1,
        ).results
        losses = [(step, metrics["loss"]) for step, metrics in result.evaluations.items()]
        run = Run([point.time for point in result.loss_curve], losses, result.error)
        if self.saved_runs:
            self.saved_runs.parent.mkdir(exist_ok=True)
            with self.saved_runs.open("a") as file:
                print(json.dumps({"key": key, "run": asdict(run)}), file=file)
        return run

    def tune(self, strategy: str, first_rate: float) -> float:
        """Return the learning rate that reaches the target first on seed 0, or else gets closest."""
        step_limit = self.max_steps

        def objective(rate: float) -> tuple[float, float]:
            nonlocal step_limit
            run = self.train(strategy, TRAINING_NETWORK, rate, 0, step_limit)
            reached = [(step, loss) for step, loss in run.losses if loss <= self.target_loss]
            steps, loss = min(reached or [(math.inf, loss) for _, loss in run.losses] or [(math.inf, math.inf)])
            step_limit = min(step_limit, steps)  # a rate that needs more steps cannot win
            return steps, loss

        return best_rate(objective, first_rate)

    def train_seeds(self, strategy: str, rate: float) -> list[Run]:
        runs = [self.train(strategy, TRAINING_NETWORK, rate, seed, self.max_steps) for seed in TEST_SEEDS]
        if errors := [run.error for run in runs if run.error]:
            raise RuntimeError(f"{strategy} failed: {errors[0]}")
        return runs

    def retime(self, runs: Sequence[Run], strategy: str, network: str, rate: float, workers: int) -> FamilyResult:
        """Combine the steps of `runs` with the step time of a strategy that must give the same losses."""
        steps = 2 * max(5, parse(strategy).steps_per_period)
        probe = self.train(strategy, network, rate, TEST_SEEDS[0], steps, workers)
        pairs = zip(probe.losses, runs[0].losses, strict=False)
        if probe.error or not all(math.isclose(ours[1], theirs[1], rel_tol=1e-3) for ours, theirs in pairs):
            raise RuntimeError(f"{strategy} on {network} does not reproduce the losses: {probe.error or probe.losses}")
        return FamilyResult(strategy, rate, [run.steps_to(self.target_loss) for run in runs], probe.step_time())

    def exact_results(self, families: Sequence[str], networks: Sequence[str]) -> dict[str, list[FamilyResult]]:
        rate = self.tune("ddp", 0.004)
        runs = self.train_seeds("ddp", rate)

        def fastest(family: str, network: str) -> FamilyResult:
            candidates = [(text, 1 if text == "single" else WORKERS) for text in EXACT_FAMILIES[family]]
            if family == PLANNED:
                cluster = cpu_cluster(1, *NETWORKS[network])
                best = gt.plan(task=SmallCharacters(rate), cluster=cluster, workers=WORKERS, batch=BATCH).plan.best
                candidates = [(str(best.strategy), best.ranks)]
            results = [self.retime(runs, text, network, rate, workers) for text, workers in candidates]
            return min(results, key=lambda result: result.step_time)

        return {family: [fastest(family, network) for network in networks] for family in families}

    def inexact_results(self, family: InexactFamily, networks: Sequence[str]) -> list[FamilyResult]:
        strategy = family.strategy
        rate = self.tune(family.strategy, family.first_rate)
        runs = self.train_seeds(strategy, rate)
        return [self.retime(runs, strategy, network, rate, WORKERS) for network in networks]


def format_seconds(result: FamilyResult, is_best: bool) -> str:
    seconds = result.seconds
    if math.inf in seconds:
        return f"{seconds.count(math.inf)} of {len(seconds)} seeds miss the target"
    mean = f"{fmean(seconds):#.3g}"
    return f"{f'**{mean}**' if is_best else mean} ({min(seconds):#.3g} to {max(seconds):#.3g})"


def draw_panel(network: str, results: dict[str, FamilyResult], has_labels: bool) -> alt.LayerChart:
    """Return bars of the mean time on one network, with the range over seeds and a line at the best exact time."""
    rows = [
        {
            "family": family,
            "kind": "exact: the weights of one process" if family in EXACT_FAMILIES else "changes the weights",
            **(
                {"mean": fmean(seconds), "low": min(seconds), "high": max(seconds), "label": f"{fmean(seconds):.1f}"}
                if math.inf not in (seconds := result.seconds)
                else {"high": 0, "label": "not reached"}
            ),
        }
        for family, result in results.items()
    ]
    best_exact = min(fmean(result.seconds) for family, result in results.items() if family in EXACT_FAMILIES)
    rows = [row | {"label_at": max(row["high"], best_exact)} for row in rows]  # keeps labels off the dashed line
    scale = alt.Scale(domain=[0, 1.2 * max(row["high"] for row in rows)], nice=False)
    axis = alt.Axis(title="seconds", tickCount=4, gridColor=COLORS["grid"], titleFontWeight="normal")
    labels = alt.Axis(title=None, ticks=False, domain=False, labelPadding=8) if has_labels else None
    base = alt.Chart({"values": rows}).encode(y=alt.Y("family:N", scale=alt.Scale(domain=list(results)), axis=labels))
    colors = alt.Scale(domain=list(dict.fromkeys(row["kind"] for row in rows)), range=["#9aa5b1", PALETTE[5]])
    legend = alt.Legend(title=None, orient="bottom", labelLimit=300)
    return alt.layer(
        base.mark_bar(size=14).encode(
            alt.X("mean:Q", scale=scale, axis=axis), alt.Color("kind:N", scale=colors, legend=legend)
        ),
        base.mark_rule(color=COLORS["text"]).encode(x="low:Q", x2="high:Q"),
        alt.Chart({"values": [{"x": best_exact}]})
        .mark_rule(color=PALETTE[1], strokeDash=[4, 3], strokeWidth=1.5)
        .encode(x="x:Q"),
        base.mark_text(align="left", dx=5, fontSize=12).encode(x="label_at:Q", text="label:N"),
    ).properties(title=alt.Title(", ".join(NETWORKS[network]), fontSize=13), width=205, height=21 * len(rows))


def draw_figure(results: dict[str, list[FamilyResult]], networks: Sequence[str], target_loss: float) -> str:
    panels = [
        draw_panel(network, {family: row[index] for family, row in results.items()}, has_labels=index == 0)
        for index, network in enumerate(networks)
    ]
    title = alt.Title(
        f"Simulated time for a small GPT-2 on {WORKERS} workers to reach a held-out loss of {target_loss}",
        subtitle="Tuned learning rates; mean and range of three seeds. Dashed: the best exact configuration.",
        anchor="start",
        fontSize=15,
        subtitleFontSize=12,
        offset=12,
    )
    chart = alt.hconcat(*panels, title=title, spacing=24).configure(background="white", padding=12)
    return render_svg(
        chart.configure_view(stroke=None).configure_axis(labelFontSize=12).configure_legend(labelFontSize=12)
    )


def time_to_loss(quick: bool) -> Outputs:
    experiment = Experiment(3.6, 10, None) if quick else Experiment(2.5, 500, SAVED_RUNS)
    networks = list(NETWORKS)[: 1 if quick else None]
    results = experiment.exact_results(["one worker"] if quick else list(EXACT_FAMILIES), networks)
    for family in INEXACT_FAMILIES[:1] if quick else INEXACT_FAMILIES:
        results[family.name] = experiment.inexact_results(family, networks)
    fastest = [min(fmean(result.seconds) for result in column) for column in zip(*results.values(), strict=True)]
    yield Header("family", "learning rate", "steps", *(f"{network}, s" for network in networks))
    for family, row in results.items():
        cells = (
            format_seconds(result, fmean(result.seconds) <= 1.001 * best)
            for result, best in zip(row, fastest, strict=True)
        )
        yield family, f"{row[0].rate:g}", f"{fmean(row[0].steps):.0f}".replace("inf", "-"), *cells
    yield "The configurations, with their milliseconds per step:"
    yield Header("family", *networks)
    for family, row in results.items():
        previous = [None, *(result.strategy for result in row)]
        names = [
            "" if result.strategy == before else f"`{result.strategy}`: "
            for result, before in zip(row, previous, strict=False)
        ]
        yield family, *(f"{name}{1e3 * result.step_time:.1f}" for name, result in zip(names, row, strict=True))
    yield File("docs/images/time-to-loss.svg", draw_figure(results, networks, experiment.target_loss))
    if experiment.saved_runs:
        experiment.saved_runs.unlink()
