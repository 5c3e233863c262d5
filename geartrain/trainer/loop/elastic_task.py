"""The built-in training loop as a node of an elastic job."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError, PreemptedError, RunError, StrategyError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.options import Option
from geartrain.common.recipe import Recipe
from geartrain.core.elastic import Assignment, ElasticLoop, ElasticNode
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.strategy import Strategy, unsupported_strategy_error
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.job_batches import JobBatches
from geartrain.core.training_step import HookedWorker
from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.loop.job_history import JobHistory
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.step_reports import StepReports

_AVERAGE_PREFIX = "moving average of "
_DISPLAY_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True)
class ElasticConfig:
    """How a task joins an elastic job.

    Attributes:
        invite, timeout, is_main: The arguments of `join_job`.
        micro_batch: The most samples in a forward pass of one of this node's workers.
        recipe: The result of `describe_task`.
        standby_steps: For how long this node leaves the work to the others; see `ElasticNode.request_standby`.
    """

    invite: str = field(repr=False)
    timeout: float
    is_main: bool = False
    micro_batch: int | None = None
    recipe: Recipe = field(default_factory=dict, repr=False)
    standby_steps: int = 0


def check_can_join(strategy: Strategy, task: Task, num_workers: int) -> None:
    """Raise `ConfigurationError` if the training needs something of all nodes that only one node can give."""
    if strategy.splits_model and not strategy.supports_elastic and not strategy.roles(num_workers).services:
        raise StrategyError(
            "{} needs a fixed set of workers, so it cannot train with {}: every elastic node holds the whole model\n"
            "  to split the model across nodes, start them with torchrun instead; to split it within each node, give "
            "a layout like parallel:dp_shard=8,replicate=diloco",
            str(strategy),
            Option("join"),
        )
    if not strategy.supports_elastic or strategy.roles(num_workers).services:
        raise unsupported_strategy_error(strategy)
    join = Option("join")
    if task.sync_batch_norm:
        raise ConfigurationError("sync_batch_norm needs all nodes in every layer; leave out it or {}", join)
    source = data_sources(task).get("train_data")
    if source is not None and source.has_clients:
        raise ConfigurationError(
            "clients are divided among a fixed number of workers, which a job with {} does not have\n"
            "  give each node its own train_data, and Task(local_data=True) instead of clients or a partition",
            join,
        )
    if source is not None and source.is_shard and not task.local_data:
        raise ConfigurationError(
            "each process has built another stream as train_data, but a job with {} divides one stream\n"
            "  give all of them the whole stream, or declare Task(local_data=True)",
            join,
        )


def describe_rounds(rounds_by_num_nodes: Mapping[int, int]) -> str:
    """Return how many nodes have trained together, as in "this node took part in 14 exchange(s) among 2 nodes"."""
    parts = []
    for num_nodes, num_rounds in sorted(rounds_by_num_nodes.items(), reverse=True):
        company = "alone" if num_nodes == 1 else f"among {num_nodes} nodes"
        parts.append(f"{num_rounds} exchange(s) {company}")
    return f"this node took part in {', '.join(parts) or 'no exchange'}"


class ElasticTaskLoop(ElasticLoop):
    """Reports the steps of the built-in loop, and adds the rest of its state to that of an `ElasticLoop`.

    Attributes:
        history: The losses and events of the whole job.
        min_share, local_samples: See `Member`.
        speed_report_step: The step after which all members report their speeds early, if any.
        has_stood_by: Whether this node has waited outside the job.
    """

    def __init__(
        self,
        node: ElasticNode,
        worker: HookedWorker,
        guard: ParameterGuard,
        average: MovingAverage,
        spec: JobSpec,
        *,
        batches: JobBatches,
        reports: StepReports,
        reporter: StepReporter,
    ) -> None:
        super().__init__(worker.model, [worker.optimizer_step.optimizer], spec)
        self._worker = worker
        self._guard = guard
        self._average = average
        self._reporter = reporter
        self.node = node
        self.batches = batches
        self.reports = reports
        self.history = JobHistory()
        self.local_samples = batches.local_samples
        self.min_share = 1
        self.speed_report_step: int | None = None
        self.has_stood_by = False
        self._shown_time = 0.0

    def introduce(self, node: Member) -> Member:
        return node.replace(min_share=self.min_share, local_samples=self.local_samples)

    def round_weight(self, assignment: Assignment) -> float:
        record = self.node.record
        if self.local_samples is None or record is None or not record.members or not assignment.fraction:
            return 1.0  # the weight of a batch is already its part of the global batch
        # A share is a whole number of samples, but local data must count exactly by its size.
        total = sum(member.local_samples or 0 for member in record.members)
        return self.local_samples / total / assignment.fraction

    def report(self) -> Report:
        return self.reports.report().replace(has_overflow=self._worker.has_overflow())

    def on_commit(self, record: JobRecord) -> None:
        self.reports.clear()
        self.history.add_commit(record)
        if any(report.has_overflow for report in record.reports.values()):
            self._worker.skip_update()

    def on_standby(self, record: JobRecord) -> None:
        if abs(record.time - self._shown_time) < _DISPLAY_SECONDS:
            return
        self._shown_time = record.time
        metrics = StepMetrics(
            step=record.step,
            loss=record.loss,
            step_time=record.step_seconds,
            samples_per_second=record.throughput,
            num_nodes=len(record.members),
        )
        self._reporter.show_standby(metrics)

    def speed_after_standby(self, steps: int) -> float | None:
        self.has_stood_by = True
        self.reports.meter.skip(steps)
        return self.reports.meter.speed

    def begin(self, first_step: int) -> None:
        """Call once the checkpoint, if any, is loaded."""
        self.step = first_step
        self.node.begin(self)

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        """End the job, and load its final model. Raises `RunError` if this node has left it before."""
        self.node.finish(finish_strategy)
        if self.node.final_step is None:
            self.raise_if_lost(is_saved=False)
            raise PreemptedError(
                "the job was pre-empted after its last step\n  finish it with {}", Option("resume", True)
            )

    def raise_if_lost(self, *, is_saved: bool) -> None:
        """Raise `RunError` if this node has left the job without being told to."""
        if self.node.failure is None:
            return
        if not is_saved:
            raise RunError(f"this node has lost the job after step {self.step}: {self.node.failure}", step=self.step)
        raise RunError(
            "this node has lost the job, and saved a checkpoint after step {}: {}\n  continue with {}",
            self.step,
            self.node.failure,
            Option("resume", True),
            step=self.step,
        )

    def tensors(self) -> dict[str, Tensor]:
        state = self._worker.model_state_dict()
        for name, average in self._worker.averaged_weights.items():
            state[_AVERAGE_PREFIX + name] = average
        return {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}

    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        if not self._worker.averaged_weights:  # this node is in its first step, so they have yet to be created
            current = self._worker.model_state_dict()
            averages = {}
            for key, value in values.items():
                if key.startswith(_AVERAGE_PREFIX):
                    name = key.removeprefix(_AVERAGE_PREFIX)
                    averages[name] = torch.empty_like(current[name], dtype=value.dtype)
            self._average.load(averages)
        super().load_tensors(values)

    def state_dict(self) -> dict[str, Any]:
        return {
            **super().state_dict(),
            "schedule": self._worker.optimizer_step.schedule_state_dict(),
            "speed_report_step": self.speed_report_step,
            "guard": self._guard.state_dict(),
            "history": self.history.state_dict(),
            "evaluations": list(self._reporter.monitor.evaluations.items()),
            "stream": self.batches.state_dict() if self.batches.is_shared_stream else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._worker.optimizer_step.load_schedule_state_dict(state["schedule"])
        self._guard.load_state_dict(state["guard"])
        self.speed_report_step = state["speed_report_step"]
        self.reports.clear()
        self.history.load_state_dict(state["history"])
        self._reporter.catch_up(self.history.losses, dict(state["evaluations"]))
        if state["stream"] is not None:
            self.batches.load_state_dict(state["stream"])
