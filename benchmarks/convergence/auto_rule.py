"""The source of the rule of `auto`: the steps that each combination of techniques needs, relative to `ddp`.

Learning does not depend on the network, so each is trained once, without timing. Runs are saved in build/; delete that
file after a change to a task or a strategy.
"""

from __future__ import annotations

import json
import math

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.convergence.choice_jobs import MODELS, Model, clusters
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import NonFiniteLossError
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.strategy_api import Context
from geartrain.training.trainer import Trainer, WorkerResult
from geartrain.tuning.auto.rule import STEP_FACTORS

SAVED_RUNS = ROOT / "build/auto-rule.json"
FITTED_MODELS = ("CNN", "transformer")
MAX_STEPS = 480
EVALUATE_EVERY = 16
COMBINATIONS = (
    "ddp",
    "ddp:codec=int4",
    "ddp:codec=low_rank,rank=4",
    "ddp:codec=top_k",
    "local_sgd:period=2,codec=int8",
    "local_sgd:period=4,codec=int4",
    "local_sgd:period=8,codec=int8",
    "local_sgd:period=8,codec=int4",
    "local_sgd:period=16,codec=int4",
    "local_sgd:period=32,codec=int8",
    "local_sgd:period=32,codec=int4",
    "local_sgd:period=8,codec=int8,delay=8",
    "diloco:period=8,codec=int8",
)


def train_to_target(model: Model, strategy: str, max_steps: int) -> float:
    """Return the steps to the model's target, or infinity."""
    targets = StoppingTargets(metric=model.target_metric, loss=model.target_loss, evaluate_every=EVALUATE_EVERY)
    task = get_task(model.task)
    trainer = Trainer(
        strategy=parse(strategy), task=task, steps=max_steps, batch=model.batch, targets=targets, evaluate=False
    )

    def train_untimed(ctx: Context) -> WorkerResult | None:
        with untimed():
            return trainer(ctx)

    try:
        record = SimulatedEngine().run(train_untimed, clusters()["fast"], workers=model.workers, seed=0)
    except NonFiniteLossError:
        return math.inf
    return min((result.reached.steps for result in record.results if result.reached), default=math.inf)


def saved_steps_to_target(name: str, strategy: str) -> float:
    saved = json.loads(SAVED_RUNS.read_text()) if SAVED_RUNS.exists() else {}
    key = f"{name} {strategy}"
    if key not in saved:
        saved[key] = train_to_target(MODELS[name], strategy, MAX_STEPS)
        SAVED_RUNS.parent.mkdir(exist_ok=True)
        SAVED_RUNS.write_text(json.dumps(saved, indent=1))
    return float(saved[key])


def step_factors(quick: bool) -> Outputs:
    yield Header("combination", *(f"{name}, steps" for name in FITTED_MODELS), "larger ratio to ddp", "in the rule")
    if quick:
        train_to_target(MODELS["CNN"], COMBINATIONS[-1], max_steps=2)
        return
    for strategy in COMBINATIONS:
        steps = [saved_steps_to_target(name, strategy) for name in FITTED_MODELS]
        ratio = max(own / saved_steps_to_target(name, "ddp") for name, own in zip(FITTED_MODELS, steps, strict=True))
        cells = [f"{each:.0f}" if math.isfinite(each) else f"over {MAX_STEPS}" for each in steps]
        shown_ratio = f"{ratio:.2f}" if math.isfinite(ratio) else "-"
        yield f"`{strategy}`", *cells, shown_ratio, STEP_FACTORS.get(strategy, "-")
