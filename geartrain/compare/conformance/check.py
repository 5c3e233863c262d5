"""Implements `geartrain.check_strategies`, which tests in simulation that distributed strategies train correctly."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_SEED, check_can_start_ranks, check_int_range
from geartrain.compare.conformance.checks import BATCH_PER_WORKER, ConformanceSuite
from geartrain.compare.conformance.claims import Claims
from geartrain.compare.conformance.report import CheckOutcome, StrategyCheckReport
from geartrain.core.strategy import Strategy, check_batch_size
from geartrain.core.task.dry_run import validate_task
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.models.tracing.meta_device import check_models_fit_in_ram
from geartrain.simulator.progress_display import ProgressOption, make_progress
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.arguments import ClusterLike
from geartrain.trainer.run.arguments import (
    StrategyLike,
    TaskLike,
    default_strategies,
    format_task,
    require_int,
    resolve_task,
    resolve_worker_count,
    validate_batch_size,
)

_NUM_REFERENCE_MODEL_COPIES = 2


def check_strategies(
    task: TaskLike = "digits",
    *,
    strategies: StrategyLike | Iterable[StrategyLike] | None = None,
    workers: int = 2,
    batch: int | None = None,
    steps: int = 6,
    seed: int = 0,
    cluster: ClusterLike = "ethernet-10g",
    progress: ProgressOption = None,
) -> StrategyCheckReport:
    """Test in simulation that distributed strategies train a task correctly.

    Training is compared with a single process, with a run resumed from a checkpoint, and with the strategies that are
    declared equivalent. More workers must not enlarge the update. The bytes sent are compared with the prediction.

    Args:
        task: A task's name, "FILE.py:NAME" or a `Task`.
        strategies: Built-in strategies or your own, as strings or objects. Default: "ddp", or the main strategy of a
            specialized task.
        workers: Number of workers.
        batch: Global batch size. Default: 8 per worker.
        steps: Steps per run. Every strategy also runs through its warm-up and two periods. If that takes more than
            2,500 steps and more than `steps`, its check fails.
        seed: Seed of the weights and the data.
        cluster: The simulated cluster, which matters to strategies that follow its topology.
        progress: See `geartrain.compare`.

    Returns:
        A report that is true if every strategy was verified and no check found a problem, so that
        `assert geartrain.check_strategies(task)` is a test.

    Raises:
        ConfigurationError: If an argument or the task is invalid.

    Example:
        >>> check_strategies("digits", strategies="ddp").status
        'passed'
    """
    workers = resolve_worker_count(workers)
    check_can_start_ranks(workers, simulated=True)
    if batch is None:
        batch = BATCH_PER_WORKER * workers
    batch = validate_batch_size(batch)
    check_int_range(Option("steps"), require_int("steps", steps), minimum=1)
    check_int_range(Option("seed"), require_int("seed", seed), minimum=0, maximum=MAX_SEED)
    task = resolve_task(task)
    if strategies is None:
        strategies = default_strategies(task, "ddp")[0]
    candidates = arguments.resolve_strategies(strategies)
    if not candidates:
        raise ConfigurationError("nothing to check: give at least one strategy")
    names = [str(strategy) for strategy in candidates]
    for name in names:
        if names.count(name) > 1:  # the report identifies a strategy by its name
            raise ConfigurationError(f"several of the strategies are called {name}; check them one at a time")
    for strategy in candidates:
        check_batch_size(strategy, workers, batch)
    cluster = arguments.resolve_cluster(cluster, "equal").without_faults()
    warnings = validate_task(task, batch, seed)
    check_models_fit_in_ram(
        task, workers + _NUM_REFERENCE_MODEL_COPIES, "check a smaller model of the same architecture", seed
    )
    suite = ConformanceSuite(task=task, cluster=cluster, workers=workers, batch=batch, steps=steps, seed=seed)
    outcomes = list[CheckOutcome]()
    unverified = list[str]()
    with make_progress(progress, len(candidates)) as reporter, fork_rng():
        for strategy in candidates:
            reporter.start(str(strategy))
            results = list(suite.run(strategy))
            outcomes += results
            if all(result.status in ("passed", "skipped") for result in results) and not _is_verified(
                strategy, results
            ):
                unverified.append(str(strategy))
            reporter.done(str(strategy))
    subject = f"{format_task(task)} on {workers} worker(s), batch {batch}"
    return StrategyCheckReport(subject, tuple(outcomes), (*warnings, *suite.task_change_notes), tuple(unverified))


def _is_verified(strategy: Strategy, outcomes: Sequence[CheckOutcome]) -> bool:
    """Return whether the strategy's own code has reproduced a known result."""
    passed = {outcome.check for outcome in outcomes if outcome.status == "passed"}
    if strategy.effect == "exact" and "single_process" in passed:  # the others run it on one worker
        return True
    own_class = type(strategy)
    # Our tests compare the built-in rules with their papers, which leaves the task, the options and the user's parts.
    if own_class.__module__.startswith("geartrain."):
        return bool(passed & {"averaging", "equivalence"})
    equivalences = [outcome for outcome in outcomes if outcome.check == "equivalence"]
    for claim, outcome in zip(Claims.of(strategy).equivalences(), equivalences, strict=True):
        # A subclass inherits claims that run only its base class, and a mistake may be on both sides of a claim.
        is_independent = type(claim.special_case) is own_class and type(claim.reference) is not own_class
        # The result of several asynchronous workers depends on their timing, so only that of one can be known.
        has_workers = claim.num_workers != 1 or strategy.effect == "asynchronous"
        if outcome.status == "passed" and is_independent and has_workers:
            return True
    return False
