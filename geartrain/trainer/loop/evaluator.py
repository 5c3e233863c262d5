"""The periodic and the final evaluation of a run, and the check of its targets."""

from __future__ import annotations

from dataclasses import dataclass, field

from torch import Tensor, nn

from geartrain.checkpoint.final_model import write_unsharded_weights
from geartrain.common.compute_accounting import force_op_timing, untimed
from geartrain.common.errors import TaskError
from geartrain.core.context import Context
from geartrain.core.protocols import (
    EvaluatesAcrossWorkers,
)
from geartrain.core.task.evaluation import evaluate_metrics, with_loss
from geartrain.core.worker import Worker
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.loop_clock import LoopClock
from geartrain.trainer.loop.plateau import PlateauSchedule
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.run_model import Replica, RunModel
from geartrain.trainer.loop.settings import EvaluationSettings, TrainingSettings
from geartrain.trainer.loop.step_budget import StepBudget


class Evaluator:
    """One worker's part in evaluating the run's model. All workers call each method at the same step.

    Attributes:
        warnings: Problems of the final evaluation.
    """

    def __init__(
        self,
        training: TrainingSettings,
        settings: EvaluationSettings,
        ctx: Context,
        worker: Worker,
        run_model: RunModel,
        reporter: StepReporter,
        clock: LoopClock,
        plateau: PlateauSchedule | None,
    ) -> None:
        self._training = training
        self._settings = settings
        self._ctx = ctx
        self._worker = worker
        self._run_model = run_model
        self._reporter = reporter
        self._monitor = reporter.monitor
        self._clock = clock
        self._plateau = plateau
        self._targets = settings.targets or StoppingTargets()
        self.warnings: list[str] = []

    @property
    def snapshot_times(self) -> dict[int, float]:
        """See `WorkerResult.evaluation_times`."""
        return {}

    def start(self, first_step: int) -> None:
        """Call once the checkpoint, if any, is loaded."""
        return

    def evaluate_if_due(self, step: int) -> None:
        """Call after every step, to evaluate the run's model on one worker and share the metrics.

        Outside simulation, the other workers pause too, so that waiting for it does not inflate their step times.
        """
        if not self._reporter.evaluates(step):
            return
        with self._clock.evaluating():
            self._evaluate(step)

    def _evaluate(self, step: int) -> None:
        if self._clock.is_real or self._plateau:
            self._worker.pause()
        self._worker.apply_pending_updates()
        # A race to a target evaluates often, and needs only the run's model.
        compares_replicas = not self._targets.can_stop_early
        has_model = self._run_model.prepare_periodic_evaluation(step + 1, compares_replicas=compares_replicas)
        if self._clock.is_real:
            self._reporter.wait_for_evaluation(step)

        metrics = None
        evaluates = self._reporter.is_leader()
        if self._run_model.last_worker_evaluates:
            evaluates = has_model
            self._clock.note_variable_evaluator()
        if evaluates and self._monitor.last_evaluated_step < step:
            metrics = self._evaluate_prepared_model(step)
        self._step_plateau_schedule(step, metrics)

    def _evaluate_prepared_model(self, step: int) -> dict[str, float]:
        with untimed(), self._run_model.evaluation_model() as model:
            metrics = self._compute_metrics(model)
            timestamp = self._clock.evaluation_time()
            crossing = self._crossing(metrics)
            if crossing is not None and self._monitor.reached is None:
                self._save_target_weights(model)
        self._reporter.post_evaluation(step, metrics, crossing, timestamp)
        return metrics

    def _step_plateau_schedule(self, step: int, metrics: dict[str, float] | None) -> None:
        # An extra evaluation of the last step must not count, since the run may be continued from there.
        if self._plateau and self._reporter.targets.evaluates_after(step + 1, self._training.strategy.steps_per_period):
            self._plateau.step(step + 1, metrics)

    def _save_target_weights(self, model: nn.Module) -> None:
        folder = self._settings.target_weights_folder
        if folder is None:
            return
        with force_op_timing(False), untimed():  # takes no virtual time, even if evaluation does
            state_dict = {}
            for name, value in model.state_dict().items():
                if isinstance(value, Tensor):
                    value = value.to("cpu", copy=True)  # reads the weights that `evaluation_model` loads on demand
                state_dict[name] = value
            write_unsharded_weights(state_dict, folder)

    def _crossing(self, metrics: dict[str, float]) -> float | None:
        return self._targets.crossing(self._monitor.last_evaluation, metrics, self._training.task.lower_is_better)

    def compare_final_replicas(self, steps: int) -> None:
        """Evaluate the replicas after `steps` steps, before the strategy merges them."""
        training = self._training
        # A run stops one step after it has met a target. That step of a new round says nothing about the replicas.
        # All workers must decide alike, but only one knows yet if the evaluation after the last step has met it.
        has_stopped_early = self._targets.can_stop_early and steps < training.steps
        if self._settings.evaluate_final and (not has_stopped_early or training.strategy.steps_per_period == 1):
            self._run_model.compare_final_replicas(steps)

    def evaluate_final(self, steps: int, end: float) -> dict[str, float]:
        """Return the final model's metrics on the leader, and none on the other workers.

        Args:
            end: The training time after the last of the `steps` steps, in seconds.
        """
        task = self._training.task
        if not self._settings.evaluate_final:
            if self._settings.targets:
                self._run_model.wait_for_evaluations()
                self._reporter.is_leader()  # reads them
            return {}
        self._run_model.prepare_evaluation()
        if not self._reporter.is_leader() or self._ctx.uses_meta_tensors:
            return {}
        with untimed(), self._run_model.evaluation_model() as model:
            self._run_model.evaluate_clients(model)
            metrics = self._compute_metrics(model)
            if self._settings.evaluate_training_set and not metrics and task.num_train_samples():
                try:
                    metrics = with_loss(task, model, metrics)
                except Exception as error:  # nobody asked for this, and the loss may work in training mode only
                    self.warnings.append(
                        f"the merged model was not checked, since its loss raised {type(error).__name__} in eval mode; "
                        "the losses shown are those of the workers' own models"
                    )
        if self._targets.can_stop_early and self._monitor.reached is None:
            # The last chance to meet the targets. The other workers have finished, and need not hear of it.
            self._reporter.read_start_time()
            self._monitor.record_evaluation(steps - 1, self._crossing(metrics), end, metrics, is_final=True)
        return metrics

    def _compute_metrics(self, model: nn.Module) -> dict[str, float]:
        task = self._training.task
        if isinstance(self._worker, EvaluatesAcrossWorkers) and self._worker.distributed_metrics is not None:
            metrics = self._worker.distributed_metrics
        else:
            metrics = evaluate_metrics(task, model)
        if self._targets.metric is not None and not metrics:
            raise TaskError(f"task {task.name!r} has no metric; give a loss as the target")
        if self._targets.loss is not None or self._settings.plateau_mode == "min":
            return with_loss(task, model, metrics)
        return metrics


def can_evaluate_snapshots(settings: EvaluationSettings, ctx: Context, *, keeps_best: bool) -> bool:
    """Return whether periodic evaluation can run without pausing training.

    Args:
        keeps_best: Whether the checkpoint with the best evaluation is kept.
    """
    if keeps_best or settings.plateau_mode is not None:
        return False
    return settings.targets is not None and ctx.control_plane.shares_memory


@dataclass
class _Snapshots:
    """What simulated workers share: the current replica of each rank, and the first step that none has checked."""

    replicas: dict[int, Replica] = field(default_factory=dict)
    next_step: int = 0


class SnapshotEvaluator(Evaluator):
    """Evaluates simulated workers that share a `StepBudget`, without waiting for a straggler to reach the step.

    The first worker to see that the job has finished enough batches evaluates all replicas as they are at that moment.
    Under a parameter server, it evaluates the weights that it has just pulled.
    """

    def __init__(
        self,
        training: TrainingSettings,
        settings: EvaluationSettings,
        ctx: Context,
        worker: Worker,
        run_model: RunModel,
        reporter: StepReporter,
        clock: LoopClock,
        budget: StepBudget,
    ) -> None:
        super().__init__(training, settings, ctx, worker, run_model, reporter, clock, None)
        self._budget = budget
        self._snapshots = ctx.control_plane.compute_once("snapshots", _Snapshots)

    @property
    def snapshot_times(self) -> dict[int, float]:
        return self._monitor.evaluation_times

    def start(self, first_step: int) -> None:
        self._snapshots.next_step = max(self._snapshots.next_step, first_step)
        self._snapshots.replicas[self._ctx.rank] = self._run_model.current_replica()

    def evaluate_if_due(self, step: int) -> None:
        num_live_workers = self._ctx.num_workers - len(self._reporter.lost_workers())
        self._snapshots.replicas[self._ctx.rank] = self._run_model.current_replica()
        self._evaluate_up_to(self._budget.finished_steps(num_live_workers))

    def evaluate_final(self, steps: int, end: float) -> dict[str, float]:
        if self._reporter.is_leader():
            self._evaluate_up_to(steps)  # nobody finishes the last step if a worker is lost in it
        return super().evaluate_final(steps, end)

    def _evaluate_up_to(self, steps: int) -> None:
        snapshots = self._snapshots
        while snapshots.next_step < steps:
            step = snapshots.next_step
            snapshots.next_step += 1
            if not self._reporter.evaluates(step):
                continue
            live_ranks = sorted(snapshots.replicas.keys() - self._reporter.lost_workers())
            replicas = [snapshots.replicas[rank] for rank in live_ranks]
            with self._clock.evaluating():
                self._run_model.prepare_mean(step + 1, replicas, compares_replicas=not self._targets.can_stop_early)
                self._evaluate_prepared_model(step)
