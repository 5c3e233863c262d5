"""Check a strategy's weights, traffic and checkpoint resume by training a task on a simulated cluster."""

from __future__ import annotations

import bisect
import math
import tempfile
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from pathlib import Path

import torch

from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import GeartrainError, PlacementError, RunError, StrategyError, TaskError
from geartrain.common.options import Option
from geartrain.common.sharing import Division, Sharing, Weighting
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.compare.conformance.averaging import check_averaging
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.compare.conformance.parts import check_aggregator, check_codec, check_outer_optimizer
from geartrain.compare.conformance.reference import ReferenceRun, l2_distance, train_in_one_process
from geartrain.compare.conformance.report import CheckOutcome
from geartrain.compare.conformance.weight_capture import (
    WeightCaptureTask,
    Weights,
    copy_weights,
    tensor_lists_differ,
)
from geartrain.core.options.user_part import UserPart
from geartrain.core.strategy import Strategy, check_task_kind, shares_steps
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharing import BY_SAMPLES, MIN_TESTED_SAMPLES, cheapest_weighting, fixed_sharing
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import needs_workload, resolve_with_costs
from geartrain.simulator.models.workload_cache import task_workload_if_traceable
from geartrain.simulator.prediction.simulated_cost import traffic_per_step
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.step_cost import Traffic
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies import parse
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.trainer.loop.trainer import Trainer

BATCH_PER_WORKER = 8
MAX_EXTENDED_STEPS = 2500
"""The checks lengthen their runs to a strategy's warm-up and two periods, up to this many steps.

A strategy that needs more fails, unless the user asks for those steps.
"""

_MIN_COMMUNICATION_STEPS = 6  # time for delayed and asynchronous updates to arrive
_MIN_AVERAGING_STEPS = 3  # in more steps, a larger update has more time to correct itself
_UNMODELED_TRAFFIC_BYTES_PER_RANK = 64  # item counts, gradient norms and overflow flags, which cost models omit


@dataclass(frozen=True)
class _Mismatch:
    """A parameter or buffer on which two runs disagree, and the L2 distance between its two values."""

    parameter: str
    distance: float


@dataclass(frozen=True, kw_only=True)
class ConformanceSuite:
    """Checks that strategies train a task to the expected weights, send the predicted bytes and resume exactly.

    Args:
        task: The task to train.
        cluster: The simulated cluster.
        workers: Number of workers.
        batch: Global batch size.
        steps: Steps per run.
        seed: Seed of the weights and the data.
        tolerance: Relative and absolute tolerance for each element; 0 demands equal bits. If None, it is measured; see
            `ReferenceRun`. Resumed runs must always have equal bits.
        is_preflight: Make no further runs to find the step and the cause of a difference. Compare with a plain loop
            without the learning-rate schedule, whose warm-up would leave a few steps without effect.
    """

    task: Task
    cluster: Cluster
    workers: int
    batch: int
    steps: int
    seed: int = 0
    tolerance: float | None = None
    is_preflight: bool = False
    _reference_runs: dict[int, ReferenceRun] = field(default_factory=dict, init=False, repr=False)
    _recent_weights: deque[tuple[object, Weights]] = field(
        default_factory=partial(deque, maxlen=2), init=False, repr=False
    )
    _longest_runs: dict[str, int] = field(default_factory=dict, init=False, repr=False)

    def run(self, strategy: Strategy) -> Iterator[CheckOutcome]:
        """Run all checks on `strategy` and yield their outcomes, reporting exceptions as failed checks.

        Stops early if the strategy does not support the task. No strategy passes before all workers have trained
        through its warm-up and two periods.
        """
        needed_steps = _steps_of_two_periods(strategy)
        if needed_steps > max(MAX_EXTENDED_STEPS, self.steps):
            message = (
                f"not checked, because its warm-up and two periods take {needed_steps} steps\n"
                f"  Shorten them, or give {Option('steps', needed_steps)}."
            )
            yield CheckOutcome("failed", message, strategy=str(strategy), check="periods")
            return
        has_problem = False
        for outcome in self._run_checks(strategy):
            has_problem |= outcome.status not in ("passed", "skipped")
            yield outcome
        # Each check that runs so long may have been skipped.
        if not has_problem and self._longest_runs.get(str(strategy), 0) < needed_steps:
            outcome = _run_check_catching_errors(partial(self._check_trains, strategy, needed_steps))
            yield replace(outcome, strategy=str(strategy), check="periods")

    def _run_checks(self, strategy: Strategy) -> Iterator[CheckOutcome]:
        # An exact strategy must equal a plain loop in every step of its period.
        longer = self
        if strategy.effect == "exact" and strategy.steps_per_period > 1:
            longer = replace(self, steps=max(self.steps, _steps_of_two_periods(strategy)))
        checks: list[tuple[str, Callable[[], CheckOutcome]]] = [
            *self._checks_of_user_parts(strategy),
            ("single_process", partial(longer.check_matches_single_process, strategy)),
            ("resume", partial(self.check_resume, strategy)),
            ("bytes", partial(self.check_predicted_traffic, strategy)),
        ]
        for claim in Claims.of(strategy).equivalences():
            checks.append(("equivalence", partial(self.check_declared_equivalence, claim)))
        if strategy.effect != "exact":  # otherwise single_process covers it
            checks.append(("communication", partial(self.check_workers_share_updates, strategy)))
        if strategy.effect != "exact" or self._hides_gradient_size:
            checks.append(("averaging", partial(self.check_workers_are_averaged, strategy)))
        for name, check in checks:
            outcome = replace(_run_check_catching_errors(check), strategy=str(strategy), check=name)
            # An equivalence has options of its own, so its rejection says nothing about those of the user.
            if outcome.status == "rejected" and name == "equivalence":
                outcome = replace(outcome, status="skipped")
            yield outcome
            if outcome.status == "rejected":
                return

    def _check_trains(self, strategy: Strategy, steps: int) -> CheckOutcome:
        self._train(WeightCaptureTask(self.task), strategy, self.workers, steps)
        return CheckOutcome("passed", f"it trains for {steps} steps")

    def _checks_of_user_parts(self, strategy: Strategy) -> Iterator[tuple[str, Callable[[], CheckOutcome]]]:
        if not isinstance(strategy, ExchangeOptions):
            return
        if isinstance(strategy.codec, UserPart):
            yield "codec", partial(check_codec, strategy.exchange_parts.codec)
        if isinstance(strategy.aggregator, UserPart):
            yield "aggregator", partial(check_aggregator, strategy.aggregator.build(), self.workers)
        if isinstance(strategy, LocalSGD) and isinstance(strategy.outer_optimizer, UserPart):
            yield "outer_optimizer", partial(check_outer_optimizer, strategy.create_outer_optimizer)

    @property
    def task_change_notes(self) -> tuple[str, ...]:
        """Notes on what was changed in the task, such as disabling dropout, to make trained weights comparable."""
        changes = self._deterministic_task.changes
        if not changes:
            return ()
        return (f"single_process and equivalence ran with {' and '.join(changes)}.",)

    def check_matches_single_process(self, strategy: Strategy) -> CheckOutcome:
        """Compare a strategy's trained weights with those of single-process training on the global batch.

        Strategies that do not claim to match single-process training run on one worker, unless `is_preflight`.
        """
        check_task_kind(strategy, self.task)
        if strategy.effect == "exact" or self.is_preflight:
            workers = self.workers
        elif Claims.of(strategy).matches_single_process and _supports_one_worker(strategy):
            workers = 1
        else:
            return CheckOutcome("skipped", "it does not claim to match a plain loop")
        outcome = self._check_same_weights(
            f"{workers} worker(s) against a plain loop",
            partial(self._trained_weights, strategy, workers),
            self._plain_weights,
        )
        if self.is_preflight:
            return outcome
        return _add_advice_on_mismatch(outcome, lambda: self._likely_mismatch_cause(strategy, workers))

    def is_repeatable(self) -> bool:
        """Return whether a plain loop gives the same weights twice. If not, differences between runs mean nothing."""
        first = self._plain_weights(self.steps)
        second = train_in_one_process(self._deterministic_task, self.steps, self.batch, self.seed)
        return _first_differing_parameter(first, second, {}) is None

    def split_advice(self, strategy: Strategy) -> str:
        """Return what to look for in a task whose result depends on how `strategy` splits a batch."""
        advice = "The loss must not mix samples, and a mean over tokens must be returned as (loss, item count)."
        if not self._has_batch_norm:
            return advice
        if strategy.may_use_microbatches(self.workers):
            return f"Batch norm uses the statistics of each micro-batch. {advice}"
        if not self.task.sync_batch_norm:
            return f"Batch norm uses the statistics of each worker, unless sync_batch_norm=True. {advice}"
        return advice

    def check_workers_share_updates(self, strategy: Strategy) -> CheckOutcome:
        """Check that workers exchange updates: changing the other workers' data must change the trained weights."""
        shards = strategy.data_shard(0, self.workers)[1]
        if shards == 1 or self.task.kind:
            return CheckOutcome("skipped", "the workers do not draw separate samples")
        tasks = [WeightCaptureTask(self.task), WeightCaptureTask(self.task).with_other_shards_reshuffled()]
        with fork_rng(self.seed):
            first_batches = [task.batches(1, shards, self.batch, self.seed).take().tensors() for task in tasks]
        if not tensor_lists_differ(first_batches):
            return CheckOutcome("skipped", "the task's data does not depend on the seed")
        steps = max(self.steps, _MIN_COMMUNICATION_STEPS, _steps_of_two_periods(strategy))
        for task in tasks:
            self._train(task, strategy, self.workers, steps)
        if _first_differing_parameter(tasks[0].weights, tasks[1].weights, {}):
            return CheckOutcome("passed", "the weights depend on the other workers' data")
        return CheckOutcome(
            "differs",
            f"worker 0 learns nothing from the other workers in {steps} steps\n"
            "  Check the names of your hooks, and that they apply what they receive. If the strategy communicates "
            "less often, define steps_per_period.",
        )

    def check_workers_are_averaged(self, strategy: Strategy) -> CheckOutcome:
        """Check that the size of the update does not grow or shrink with the number of workers."""
        if not Claims.of(strategy).averages_workers:
            return CheckOutcome("skipped", "it does not claim to average its workers")
        if self.task.kind or strategy.data_shard(0, self.workers)[1] < self.workers:
            return CheckOutcome("skipped", "the workers do not draw separate samples")
        task = self._deterministic_task.with_fixed_batch(math.ceil(self.batch / self.workers))
        if self._hides_gradient_size:
            outcome = self._check_averaging(task.with_plain_sgd(self.seed), strategy)
            if outcome.status != "skipped":  # a strategy may need the task's optimizer
                return outcome
        return self._check_averaging(task, strategy)

    @cached_property
    def _hides_gradient_size(self) -> bool:
        """Whether a sum of gradients may train the task like their mean, as it does with Adam or clipping."""
        optimizer = self.task.build_optimizer(self.task.build_model(self.seed))
        return self.task.max_grad_norm is not None or type(optimizer) is not torch.optim.SGD

    def _check_averaging(self, task: WeightCaptureTask, strategy: Strategy) -> CheckOutcome:
        suite = replace(self, batch=max(self.batch, 2 * self.workers))
        model = task.build_model(self.seed)
        warmup = strategy.profiling_steps

        def train(workers: int) -> tuple[Weights, Weights]:
            task.weights = copy_weights(model)
            if warmup:
                suite._train(task, strategy, workers, warmup)
            before = task.weights
            suite._train(task, strategy, workers, warmup + max(strategy.steps_per_period, _MIN_AVERAGING_STEPS))
            return before, task.weights

        return check_averaging(train, dict(model.named_parameters()), self.workers)

    def check_declared_equivalence(self, claim: Equivalence) -> CheckOutcome:
        """Check that two strategy configurations declared to be equivalent train to the same weights."""
        subject = f"{claim.special_case} against {claim.reference}"
        reason = claim.unmet_condition(self.task)
        if reason:
            return CheckOutcome("skipped", f"{subject}: {reason}")
        workers = claim.num_workers or self.workers
        outcome = self._check_same_weights(
            subject,
            partial(self._trained_weights, claim.special_case, workers),
            partial(self._trained_weights, claim.reference, workers),
        )
        if outcome.status == "differs" and self._has_batch_norm:
            return CheckOutcome("skipped", f"{subject}: they differ, but batch norm depends on how a batch is split")
        return outcome

    def check_predicted_traffic(self, strategy: Strategy) -> CheckOutcome:
        """Compare the bytes and messages that each rank sends with the prediction of `CostModel.step_cost`.

        Traffic is counted over the strategy's second communication period.
        """
        reason = self._why_traffic_is_unknown(strategy)
        if reason:
            return CheckOutcome("skipped", reason)
        assert self._traced_workload is not None
        placement = self._placement(strategy, self.workers)
        period = strategy.steps_per_period
        cost_args = (self._traced_workload, placement, self.batch)
        predicted = CostModel.of(resolve_with_costs(strategy, *cost_args)).step_cost(*cost_args).sent
        record = self._train(WeightCaptureTask(self.task), strategy, self.workers, 2 * period)
        if shares_steps(strategy, placement.nodes[: self.workers]) and _has_steps_without_samples(record):
            return CheckOutcome("skipped", "its workers took unequal shares of the steps")
        measured = traffic_per_step(record, warmup=period, steps=period)
        for rank, (sent, expected) in enumerate(zip(measured, predicted, strict=True)):
            if not self._traffic_matches_prediction(sent, expected, placement.num_ranks):
                return CheckOutcome(
                    "differs",
                    f"rank {rank} sent {sent.nbytes:.10g} B in {sent.messages:g} messages per step, expected "
                    f"{expected.nbytes:.10g} B in {expected.messages:g}",
                )
        return CheckOutcome("passed", "traffic against step_cost()")

    def check_resume(self, strategy: Strategy) -> CheckOutcome:
        """Check that a run resumed from a checkpoint matches an uninterrupted one, with randomness left enabled."""
        if strategy.on_lost_worker == "ends":
            return CheckOutcome("skipped", "its state cannot be saved")
        # Save inside the second period, when a periodic strategy has state of its own.
        saved_steps = max(self.steps // 2, strategy.steps_per_period + 1)

        def difference(steps: int) -> _Mismatch | None:
            uninterrupted = WeightCaptureTask(self.task)
            resumed = WeightCaptureTask(self.task)
            with tempfile.TemporaryDirectory() as directory:
                first = CheckpointConfig(folder=Path(directory, "first"), every=saved_steps)
                self._train(uninterrupted, strategy, self.workers, steps, first)
                second = replace(first, folder=Path(directory, "second"), resume=list_checkpoints(first.folder)[0])
                self._train(resumed, strategy, self.workers, steps, second)
            return _first_differing_parameter(resumed.weights, uninterrupted.weights, {})

        subject = f"resumed at step {saved_steps} against uninterrupted"
        outcome = _find_first_differing_step(subject, difference, self._searched(saved_steps, 2 * saved_steps))
        return _add_advice_on_mismatch(
            outcome,
            lambda: (
                "Some state is not checkpointed. Hooks list such attributes in `saved`, and an optimizer returns them "
                "from `state_dict()`."
            ),
        )

    def _check_same_weights(
        self, subject: str, actual: Callable[[int], Weights], expected: Callable[[int], Weights]
    ) -> CheckOutcome:
        """Check that two ways of training give the same weights, and report the first step at which they differ.

        `actual` and `expected` each train for a given number of steps and return the weights.
        """
        if self._has_unavoidable_randomness:
            return CheckOutcome("skipped", f"{subject}: the loss draws random numbers even in eval mode")

        def difference(steps: int) -> _Mismatch | None:
            left = actual(steps)
            right = expected(steps)
            if self.tolerance is None:
                return _difference_beyond_rounding(left, right, self._reference_run(steps))
            tolerances = {}
            for name in right:
                if torch.allclose(left[name], right[name], rtol=self.tolerance, atol=self.tolerance):
                    tolerances[name] = math.inf  # close in each element, whatever the L2 distance
            return _first_differing_parameter(left, right, tolerances)

        # Rounding errors grow with each step, so a shorter run may show what a long one hides.
        steps = self.steps
        while self.tolerance is None and not self._reference_run(steps).is_conclusive:
            steps //= 2
            if steps == 0:
                return CheckOutcome("skipped", f"{subject}: rounding hides the updates; use float32 or more steps")
        return _find_first_differing_step(f"{subject}, {steps} step(s)", difference, self._searched(0, steps))

    def _searched(self, start: int, stop: int) -> range:
        """Return the steps among which to look for the first difference."""
        return range(stop - 1 if self.is_preflight else start, stop)

    def _plain_weights(self, steps: int) -> Weights:
        if self.tolerance is None:
            return self._reference_run(steps).weights
        return train_in_one_process(self._deterministic_task, steps, self.batch, self.seed)

    def _trained_weights(self, strategy: Strategy, workers: int, steps: int) -> Weights:
        """Train, unless the last comparison had the same run. A strategy's claims mostly share their reference."""
        run = (strategy, workers, steps)
        weights = next((weights for earlier, weights in self._recent_weights if earlier == run), None)
        if weights is None:
            self._train(self._deterministic_task, strategy, workers, steps)
            weights = self._deterministic_task.weights
        self._recent_weights.append((run, weights))
        return weights

    def _train(
        self,
        task: WeightCaptureTask,
        strategy: Strategy,
        workers: int,
        steps: int,
        checkpoints: CheckpointConfig | None = None,
    ) -> RunRecord:
        name = str(strategy)
        placement = self._placement(strategy, workers)
        workload = self._traced_workload if needs_workload(strategy) else None  # tracing is slow
        strategy = resolve_with_costs(strategy, workload, placement, self.batch, task=task)
        trainer = Trainer(
            strategy=strategy,
            task=task,
            steps=steps,
            batch=self.batch,
            sharing=BY_SAMPLES if task.has_fixed_batch else self._sharing,
            seed=self.seed,
            checkpoints=checkpoints,
            # The preflight check tests the run's result. Elsewhere, the mean would hide replicas that drift apart.
            averages_replicas=self.is_preflight,
        )
        trainer.check(workers, self.seed)
        task.weights = {}  # the task is reused, and a run that stops early must not leave earlier weights
        record = SimulatedEngine().run(
            trainer, self.cluster, workers=workers, services=placement.services, seed=self.seed
        )
        if record.interrupted:
            raise KeyboardInterrupt
        if not task.weights:
            raise RunError(f"{strategy} stopped early, because its weights became NaN or infinite")
        if workers == self.workers:
            self._longest_runs[name] = max(steps, self._longest_runs.get(name, 0))
        return record

    def _placement(self, strategy: Strategy, workers: int) -> Placement:
        return Placement(self.cluster, workers, strategy.roles(workers).services)

    def _reference_run(self, steps: int) -> ReferenceRun:
        if steps not in self._reference_runs:
            self._reference_runs[steps] = ReferenceRun(self._deterministic_task, steps, self.batch, self.seed)
        return self._reference_runs[steps]

    @cached_property
    def _deterministic_task(self) -> WeightCaptureTask:
        return WeightCaptureTask(self.task, has_schedule=not self.is_preflight).without_randomness(
            self.batch, self.workers
        )

    @cached_property
    def _sharing(self) -> Sharing:
        """The weighting of `train`. A loss that `train` refuses to divide is divided, to show the difference."""
        sharing = fixed_sharing(self.task, max(self.batch, MIN_TESTED_SAMPLES))
        return sharing if sharing.division is Division.PARTS else BY_SAMPLES

    @cached_property
    def _has_unavoidable_randomness(self) -> bool:
        return bool(self._deterministic_task.changes) and self._deterministic_task.has_random_loss(self.batch)

    @cached_property
    def _traced_workload(self) -> Workload | None:
        return task_workload_if_traceable(self.task, self.seed)

    @cached_property
    def _loss_reports_token_count(self) -> bool:
        task = self.task
        if cheapest_weighting(self._sharing) is Weighting.DENOMINATOR:
            return True
        return task.compute_loss(task.build_model(self.seed), task.example_batch(self.batch)).items is not None

    @cached_property
    def _has_batch_norm(self) -> bool:
        return any(is_batch_norm(module) and module.training for module in self.task.build_model(self.seed).modules())

    def _likely_mismatch_cause(self, strategy: Strategy, workers: int) -> str:
        if strategy.effect != "exact":
            return "If one worker should differ from a plain loop, set `matches_single_process = False` in its Claims."
        if self._has_batch_norm and workers > 1:
            return self.split_advice(strategy)
        if strategy == parse("ddp") or self._ddp_baseline_outcome.status == "differs":
            return f"The cause is in the task. {self.split_advice(strategy)}"
        if self._ddp_baseline_outcome.status != "passed":
            return "The cause may be in the task or in the strategy."
        averaging = _run_check_catching_errors(partial(self.check_workers_are_averaged, strategy))
        if averaging.status == "differs":
            return f"The task passes with ddp, and {averaging.message}"
        return 'The task passes with ddp. A strategy that changes learning must say so, like `effect = "local"`.'

    @cached_property
    def _ddp_baseline_outcome(self) -> CheckOutcome:
        return _run_check_catching_errors(partial(self.check_matches_single_process, parse("ddp")))

    def _why_traffic_is_unknown(self, strategy: Strategy) -> str | None:
        if not CostModel.of(strategy).is_analytical:
            return "it has no cost model to compare with"
        if strategy.requirements.timing_dependent:
            return "its messages depend on timing"
        if strategy.requirements.data_dependent:
            return "its messages depend on the data, so the cost model gives only their mean"
        if self.task.sync_batch_norm:
            return "the cost model omits the messages of sync_batch_norm"
        if strategy.data_shard(0, self.workers)[1] < self.workers and self._has_varying_shapes():
            return "it sends activations, and the shapes of the batches vary"
        if self._traced_workload is None:
            return "the task cannot be traced"
        return None

    def _has_varying_shapes(self) -> bool:
        batches = self.task.batches(0, 1, 1, self.seed)
        return len({batches.take().shapes for _ in range(2 * self.batch)}) > 1

    def _traffic_matches_prediction(self, sent: Traffic, expected: Traffic, num_ranks: int) -> bool:
        if self._loss_reports_token_count or self.task.max_grad_norm or self.task.autocast == torch.float16:
            return 0 <= sent.nbytes - expected.nbytes <= _UNMODELED_TRAFFIC_BYTES_PER_RANK * num_ranks
        return sent == expected


def _has_steps_without_samples(record: RunRecord) -> bool:
    return any(entry.values.get("samples") == 0 for log in record.logs for entry in log.steps)


def _add_advice_on_mismatch(outcome: CheckOutcome, advice: Callable[[], str]) -> CheckOutcome:
    """Append advice to an outcome that differs. It is computed only then, since that can take further runs."""
    if outcome.status != "differs":
        return outcome
    return replace(outcome, message=f"{outcome.message}\n  {advice()}")


def _steps_of_two_periods(strategy: Strategy) -> int:
    return strategy.profiling_steps + 2 * strategy.steps_per_period


def _supports_one_worker(strategy: Strategy) -> bool:
    try:
        strategy.roles(1)
    except StrategyError:
        return False
    return True


def _run_check_catching_errors(check: Callable[[], CheckOutcome]) -> CheckOutcome:
    try:
        with report_user_errors():
            return check()
    except StrategyError as error:
        return CheckOutcome("rejected", str(error))
    except (PlacementError, TaskError) as error:
        # With a cause, the error wraps an exception and is a failure. Without one, it is a deliberate refusal.
        if error.__cause__ is None:
            return CheckOutcome("rejected", str(error))
        return CheckOutcome("failed", str(error))
    except GeartrainError as error:
        return CheckOutcome("failed", str(error))


def _first_differing_parameter(actual: Weights, expected: Weights, tolerances: dict[str, float]) -> _Mismatch | None:
    """Return the first parameter that differs beyond its tolerance (default 0)."""
    for name, weight in expected.items():
        error = l2_distance(actual[name], weight) if name in actual else math.inf
        if error > tolerances.get(name, 0.0):
            return _Mismatch(name, error)
    return None


def _difference_beyond_rounding(actual: Weights, expected: Weights, reference: ReferenceRun) -> _Mismatch | None:
    """Return the first parameter that differs by more than the rounding noise of the reference run."""
    while True:
        mismatch = _first_differing_parameter(actual, expected, reference.tolerances)
        if mismatch is None or not reference.needs_more_samples(mismatch.parameter):
            return mismatch
        reference.measure_noise()


def _find_first_differing_step(
    subject: str, difference: Callable[[int], _Mismatch | None], steps: range
) -> CheckOutcome:
    """Check whether two training runs end with the same weights; if not, find the step where they diverge.

    Shorter runs are used instead of snapshots, because a strategy's weights are complete only once it has finished.
    """

    @cache
    def mismatch_after(step: int) -> _Mismatch | None:
        return difference(step + 1)

    if mismatch_after(steps[-1]) is None:
        return CheckOutcome("passed", subject)
    index = bisect.bisect_left(steps, True, key=lambda step: mismatch_after(step) is not None)
    step = steps[index]
    mismatch = mismatch_after(step)
    assert mismatch is not None
    message = f"{mismatch.parameter} first differs in step {step}, by {mismatch.distance:.2g} ({subject})"
    return CheckOutcome("differs", message, step, mismatch.parameter)
