"""The steps that four-bit gradients need to reach exact training's final loss, on the jobs of `look_ahead_jobs.py`.

Every run is a whole schedule, with its own warm-up and decay. A run's excess loss is its final held-out loss less that
of exact training with the same seed, and so with the same initial weights and batches. Exact runs with shorter
schedules convert the excess into a step factor: 1.25 means that the run needed 1.25 times the steps of the exact
schedule that ends at the same loss. So no run has to cross a threshold. One that ends above the shortest schedule, or
diverges, is "over 2".

Runs are saved in build/look-ahead, so that an interrupted benchmark continues. Delete that folder after a change.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from statistics import fmean, stdev

import geartrain as gt
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.common.seeds import TEST_SEEDS
from benchmarks.common.tasks import cpu_cluster
from benchmarks.convergence.look_ahead_jobs import JOBS
from geartrain.common.errors import NonFiniteLossError
from geartrain.compare.tuner import TuningScore, tune_learning_rate

SAVED_RUNS = ROOT / "build/look-ahead"
LOOK_AHEAD = "ddp:delay=1,codec=int4"
BLOCKING = "ddp:codec=int4"

SHORTENINGS = (1.0, 4 / 3, 2.0)
"""Exact training also runs with schedules that are this many times shorter than the job's."""

_T_QUANTILE = 4.303  # of Student's distribution, for a 95 % interval from three seeds


@dataclass(frozen=True)
class Setting:
    """How a job is distributed.

    Attributes:
        has_own_data: Whether each node has its own classes, or its own pages of a text.
    """

    strategy: str
    nodes: int
    has_own_data: bool = False


ONE_NODE = Setting("single", 1)
# The step factor should be at most 1.06 on up to four nodes, and 1.15 on sixteen.
SETTINGS = (
    Setting(LOOK_AHEAD, 4),
    Setting(BLOCKING, 4, has_own_data=True),
    Setting(LOOK_AHEAD, 2),
    Setting(LOOK_AHEAD, 16),
)


def train(name: str, setting: Setting, lr: float, steps: int, seed: int) -> float:
    """Return the final held-out loss, or infinity if training diverges."""
    job = JOBS[name]
    owners = setting.nodes if setting.has_own_data else None
    try:
        result = gt.train(
            job.task(lr, steps, owners),
            strategy=setting.strategy,
            engine="simulated",
            cluster=cpu_cluster(1, "1 Gbit/s", "50 us"),
            workers=setting.nodes,
            batch=job.batch,
            steps=steps,
            seed=seed,
            progress=False,
        )
    except NonFiniteLossError:
        return math.inf
    return result.quality.metrics["loss"]


def saved_loss(name: str, setting: Setting, lr: float, steps: int, seed: int) -> float:
    """Return the saved result of `train`, or train and save it."""
    data = "own" if setting.has_own_data else "shared"
    path = SAVED_RUNS / f"{name}-{setting.strategy}-{setting.nodes}-{data}-{lr:g}-{steps}-{seed}.json"
    if not path.exists():
        loss = train(name, setting, lr, steps, seed)
        SAVED_RUNS.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(loss))
    return json.loads(path.read_text())


@cache
def tuned_lr(name: str) -> float:
    """Return a learning rate at which one node ends better than at half and at twice that rate, with seed 0."""
    job = JOBS[name]

    def score(lr_scale: float, time_limit: float) -> TuningScore:
        return TuningScore(loss=saved_loss(name, ONE_NODE, lr_scale * job.first_lr, job.steps, seed=0))

    return tune_learning_rate(score) * job.first_lr


def final_losses(name: str, setting: Setting, shortening: float = 1.0) -> list[float]:
    """Return the final loss of each test seed."""
    steps = round(JOBS[name].steps / shortening)
    return [saved_loss(name, setting, tuned_lr(name), steps, seed) for seed in TEST_SEEDS]


def exact_setting(name: str, setting: Setting) -> Setting:
    """Return the cheapest setting that computes the exact gradients of the same batches."""
    if setting.has_own_data or JOBS[name].has_batch_norm:
        return Setting("ddp", setting.nodes, setting.has_own_data)
    return ONE_NODE


def excess_losses(name: str, setting: Setting) -> list[float]:
    """Return by how much each seed ends above exact training."""
    exact = final_losses(name, exact_setting(name, setting))
    return [loss - baseline for loss, baseline in zip(final_losses(name, setting), exact, strict=True)]


def shortened_losses(name: str) -> list[float]:
    """Return the mean final loss of one node for each of `SHORTENINGS`."""
    return [fmean(final_losses(name, ONE_NODE, shortening)) for shortening in SHORTENINGS]


def step_factor(excess: float, losses: Sequence[float]) -> float:
    """Return how many times shorter the exact schedule is that loses `excess`, or infinity if none loses so much.

    The loss is interpolated linearly in the logarithm of the steps. The first segment extends to a negative excess.

    Args:
        losses: The final losses for `SHORTENINGS`.

    Raises:
        ValueError: If a shorter schedule is not worse, so that a loss does not determine a length.
    """
    if any(later <= earlier for earlier, later in pairwise(losses)):
        raise ValueError(f"shorter schedules must end at higher losses; got {losses}")
    loss = losses[0] + excess
    for (low, high), (longer, shorter) in zip(pairwise(losses), pairwise(SHORTENINGS), strict=True):
        if loss <= high:
            return longer * (shorter / longer) ** ((loss - low) / (high - low))
    return math.inf


def format_factor(factor: float) -> str:
    if math.isinf(factor):
        return f"over {SHORTENINGS[-1]:g}"
    return f"{factor:.2f}"


def format_interval(excess: Sequence[float], losses: Sequence[float]) -> str:
    """Return the 95 % interval of the mean excess, as step factors."""
    if not all(map(math.isfinite, excess)):
        return "-"
    margin = _T_QUANTILE * stdev(excess) / math.sqrt(len(excess))
    low = step_factor(fmean(excess) - margin, losses)
    high = step_factor(fmean(excess) + margin, losses)
    return f"{format_factor(low)} to {format_factor(high)}"


def describe(setting: Setting) -> str:
    exchange = "look-ahead" if setting.strategy == LOOK_AHEAD else "blocking"
    data = " with their own data" if setting.has_own_data else ""
    return f"{exchange}, {setting.nodes} nodes{data}"


def steps_to_final_loss(quick: bool) -> Outputs:
    if quick:
        for name, job in JOBS.items():
            train(name, Setting(LOOK_AHEAD, 2), job.first_lr, steps=2, seed=0)
        return

    yield Header("job", "steps", "batch", "learning rate", "exact loss", "with 3/4 of the steps", "with half")
    for name, job in JOBS.items():
        yield name, job.steps, job.batch, f"{tuned_lr(name):g}", *(f"{loss:.4f}" for loss in shortened_losses(name))

    factors: dict[Setting, dict[str, float]] = {setting: {} for setting in SETTINGS}
    yield Header("four bits", "job", "step factor", "95 % interval", "exact loss", "excess loss of each seed")
    for setting in SETTINGS:
        for name in JOBS:
            losses = shortened_losses(name)
            excess = excess_losses(name, setting)
            factors[setting][name] = step_factor(fmean(excess), losses)
            yield (
                describe(setting),
                name,
                format_factor(factors[setting][name]),
                format_interval(excess, losses),
                f"{fmean(final_losses(name, exact_setting(name, setting))):.4f}",
                " ".join(f"{value:+.4f}" for value in excess),
            )

    yield Header("four bits", "worst job", "its step factor")
    for setting in SETTINGS:
        worst = max(factors[setting], key=factors[setting].__getitem__)
        yield describe(setting), worst, format_factor(factors[setting][worst])
