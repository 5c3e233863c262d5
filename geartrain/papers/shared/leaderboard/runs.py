"""Describes the runs of a trained job, and computes the fingerprints that say when a result is out of date."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from geartrain.auto.local_steps import LocalSteps
from geartrain.common.errors import ConfigurationError
from geartrain.compare.single_run import execute_run
from geartrain.core.results.run_result import RunResult
from geartrain.papers.shared.fingerprint import option_values, run_values, strategy_fingerprint, task_values
from geartrain.papers.shared.leaderboard.jobs import NamedNetwork, TrainedJob
from geartrain.papers.shared.leaderboard.method import AUTO, AUTO_HINT, DEFAULT_DDP, RankedMethod
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from geartrain.trainer.run.arguments import resolve_task
from geartrain.trainer.run.options import RunOptions

_FINGERPRINT_STEPS = 2
_HINT_IN_A_TINY_TRAINING = LocalSteps(fragments=2, delay=1, replicas=2, step_time=1.0).strategy

_tiny_fingerprint = cache(strategy_fingerprint)


@dataclass(frozen=True)
class Setting:
    """A strategy with its options, a global batch size, and a multiple of the task's learning rate."""

    strategy: str
    batch: int
    lr_scale: float = 1.0


def make_run(method: RankedMethod, job: TrainedJob, network: NamedNetwork, setting: Setting) -> Run:
    """Return a setting on a network. The learning rate belongs to the `RunOptions`."""
    return Run(
        task=job.task,
        cluster=network.cluster,
        strategy=setting.strategy,
        workers=method.num_workers(job.workers),
        batch=setting.batch,
        batch_split=method.batch_split,
    )


def first_strategy(method: RankedMethod, job: TrainedJob, network: NamedNetwork) -> str | None:
    """Return the strategy that a method runs without tuning. For `AUTO_HINT`, None if `auto` gives no hint."""
    if method != AUTO_HINT:
        return method.variants()[0]
    hint = _first_steps(AUTO, job, network).choice.get("Hint")
    return None if hint is None else hint.split()[0]


def timing_options(job: TrainedJob, strategy: str, steps: int) -> RunOptions:
    """Return the options for a few steps after a strategy's warm-up. `auto` still chooses for the whole job."""
    warmup = CostModel.of(parse(strategy)).warmup_steps
    return RunOptions(steps=warmup + steps, given_steps=job.max_steps, evaluate=False, progress=False)


@cache
def job_fingerprint(job: TrainedJob) -> dict[str, float]:
    """Return what a few exact steps of the job learn, send and take, and its schedule. This needs the job's data."""
    values = run_values(_first_steps(DEFAULT_DDP, job, job.networks[0]))
    values |= task_values(resolve_task(job.task), job.max_steps)
    return {f"{name} in the job": value for name, value in values.items()}


@cache
def method_fingerprint(method: RankedMethod, job: TrainedJob) -> dict[str, float]:
    """Return the behavior of a method in a tiny training. An exact one, which may refuse that, is timed on the job."""
    if method == AUTO_HINT:
        hints = {f"hint {first_strategy(method, job, network)}, {network.name}": 1.0 for network in job.networks}
        return hints | _tiny_fingerprint(_HINT_IN_A_TINY_TRAINING)
    name = method.variants()[0]
    strategy = parse(name)
    if strategy.effect == "chosen":
        return _choices_fingerprint(method, job)
    try:
        if strategy.effect == "exact":
            return option_values(strategy) | run_values(_first_steps(method, job, job.networks[0]))
        if strategy.task_kind is not None:
            return strategy_fingerprint(name, resolve_task(job.task))
        return _tiny_fingerprint(name)
    except ConfigurationError:
        return {"refuses the job": 1.0}


def _choices_fingerprint(method: RankedMethod, job: TrainedJob) -> dict[str, float]:
    """Return what `auto` chooses on each network, and how that behaves."""
    values = {}
    for network in job.networks:
        result = _first_steps(method, job, network)
        values[f"step of {result.chosen}, {network.name}"] = result.timing.step_time or 0.0
        if result.chosen is not None and not result.is_exact:
            values |= {f"{name} in {result.chosen}": value for name, value in _tiny_fingerprint(result.chosen).items()}
    return values


@cache
def _first_steps(method: RankedMethod, job: TrainedJob, network: NamedNetwork) -> RunResult:
    strategy = method.variants()[0]
    run = make_run(method, job, network, Setting(strategy, job.batch))
    return execute_run(run, timing_options(job, strategy, _FINGERPRINT_STEPS))
