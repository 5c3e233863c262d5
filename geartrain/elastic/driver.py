"""`ElasticDriver`, through which both the built-in loop and a user's loop take part in an elastic job.

    driver = ElasticDriver(ctx, loop, model, optimizers, spec, capacity)
    driver.begin(first_step)
    while (assignment := driver.begin_step()) is not None:
        ...take the step, and report it with `add_samples`, `add_loss` and `add_time`...
        driver.end_step()
    driver.finish(finish_strategy)

The loop itself implements `DrivenLoop`.
"""

from __future__ import annotations

import math
import socket
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, SupportsFloat

from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.core.context import Context
from geartrain.core.deferred_read import read_later
from geartrain.core.elastic import Assignment, ElasticLoop
from geartrain.core.recipe.data import describe_length, describe_samples
from geartrain.core.recipe.probe import probing
from geartrain.core.task.data_source import DataSource
from geartrain.elastic.shares import SpeedMeter

_MAX_LOSSES_PER_ROUND = 50
"""Reports travel with every commit, so those of a long round keep only evenly spaced losses."""

_STEPS_TO_MEASURE = 3
_LONG_ROUND_STEPS = 10
"""With rounds of this many steps, a new node's speed is reported early. A slow one would delay a whole round."""

_IDENTIFYING_SAMPLES = 4


class DrivenLoop(ABC):
    """What the driver needs of one worker's training loop."""

    @abstractmethod
    def tensors(self) -> dict[str, Tensor]:
        """Return this worker's part of the final model, by name."""

    @abstractmethod
    def shared_state_dict(self) -> dict[str, Any]:
        """Return what a joining node needs besides the model and the optimizer, such as the schedule."""

    @abstractmethod
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of the main node's `shared_state_dict`."""

    @abstractmethod
    def complete_report(self, report: Report) -> Report:
        """Add what only the loop knows of the open round, such as an overflow."""

    @abstractmethod
    def on_commit(self, record: JobRecord) -> None:
        """Called when a round has been committed, before its result is applied."""

    @abstractmethod
    def skip_update(self) -> None:
        """Leave out the update of the current step, as all other nodes do."""

    def create_missing_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Make `tensors` include all of the main node's `values`, which are about to be copied into them."""
        return

    def on_standby(self, record: JobRecord) -> None:
        """See `ElasticLoop.on_standby`."""
        return


@dataclass(frozen=True, kw_only=True)
class NodeCapacity:
    """The shares that a node can take. See `Member` for the attributes."""

    min_share: int = 1
    max_share: int | None = None
    needs_share: bool = False
    prefetch_steps: int = 0
    local_samples: int | None = None
    data_id: str | None = None


def identify_local_data(dataset: Any) -> str:
    """Return a `Member.data_id` for this machine's own dataset. It reveals only the machine's name and a checksum."""
    description = {}
    with probing("dataset"):
        source = DataSource(dataset)
        if not source.is_stream:
            description = describe_length("data", source) | describe_samples("data", source, _IDENTIFYING_SAMPLES)
    return f"{socket.gethostname()} {zlib.crc32(repr(description).encode()):08x}"


@dataclass(frozen=True)
class _StepLoss:
    """A worker's part of the loss of the step that completes `steps` steps. It may still be on the device."""

    steps: int
    mean: SupportsFloat
    count: SupportsFloat


class ElasticDriver(ElasticLoop):
    """Gets each step and its share from the job, and reports what this worker has done since the last commit.

    All workers of a node call the methods at the same points, except for `fail`.

    Args:
        steps_per_round: The usual number of steps between two exchanges.

    Attributes:
        step_weight: Corrects this node's weight in the current step, if its share does not give it exactly.
        has_skipped: Set this if the loop has left out the current step's batch.
        local_position: How many samples this node has read of its own data, if it has any.
        error: The exception that has stopped this worker; see `fail`.
        has_stood_by: Whether this node has waited outside the job.
    """

    def __init__(
        self,
        ctx: Context,
        loop: DrivenLoop,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        spec: JobSpec,
        capacity: NodeCapacity,
        *,
        steps_per_round: int = 1,
    ) -> None:
        super().__init__(model, optimizers, spec)
        assert ctx.elastic is not None, "the context has joined a job"
        self.node = ctx.elastic
        self._loop = loop
        self._capacity = capacity
        self._has_long_rounds = steps_per_round >= _LONG_ROUND_STEPS
        self._loss_interval = math.ceil(steps_per_round / _MAX_LOSSES_PER_ROUND)
        self._meter = SpeedMeter()
        self._speed_report_step: int | None = None
        self._saved_local_position: int | None = None
        self.step_weight = 1.0
        self.local_position: int | None = None
        self.error: Exception | None = None
        self.has_stood_by = False
        self.discard_step()

    # --- what the training loop calls ---------------------------------------------------------------------------------

    @property
    def record(self) -> JobRecord:
        """The job as of this node's last commit. Call after the first assignment."""
        assert self.node.record is not None, "this node has had an assignment"
        return self.node.record

    def begin(self, first_step: int) -> None:
        """Call once, after any checkpoint is loaded."""
        self.step = first_step
        self.node.begin(self)

    def begin_step(self) -> Assignment | None:
        """Return this node's part of the next step, or None if there is none. See `ElasticNode.begin_step`."""
        assignment = self.node.begin_step()
        if assignment is not None and self._has_long_rounds and assignment.step == self.record.step:
            # All members are at the same record, so they agree on the step.
            has_new_member = any(member.speed is None and member.stop > member.start for member in self.record.members)
            self._speed_report_step = assignment.step + _STEPS_TO_MEASURE if has_new_member else None
        return assignment

    def take_saved_local_position(self) -> int | None:
        """Return, once, the `local_position` from which a node that has just started continues its own data."""
        position = self._saved_local_position
        self._saved_local_position = None
        return position

    def add_samples(self, samples: int, job_samples: int = 0) -> None:
        """Count the samples that this worker trains on, and those of the whole global batch."""
        self._samples += samples
        self._job_samples += job_samples

    def add_loss(self, mean: SupportsFloat, count: SupportsFloat) -> None:
        """Count a loss of the current step, which is the mean over `count` samples or tokens. Both may be tensors."""
        self._losses.append(_StepLoss(self.step + 1, read_later(mean), read_later(count)))

    def add_sums(self, values: Mapping[str, Tensor | float]) -> None:
        """Count further values, which the commit adds up over all workers; see `Report`."""
        for name, value in values.items():
            self._sums.setdefault(name, []).append(read_later(value))

    def add_time(self, node_samples: int, seconds: SupportsFloat) -> None:
        """Measure the node's speed, from the time in which it has computed its share, which may be 0."""
        self._meter.add(node_samples, seconds)
        self._compute_times.append(seconds)

    def end_step(self) -> None:
        """Count the step, after all its optimizers and schedulers have stepped."""
        self.node.end_step()
        if self.step == self._speed_report_step:
            self.node.all_gather(None)  # every round carries the speeds, and its commit divides the batch again

    def discard_step(self) -> None:
        """Forget what was counted since the last commit. Call instead of `end_step` after `RepeatStep`."""
        self._samples = 0
        self._job_samples = 0
        self._compute_times: list[SupportsFloat] = []
        self._losses: list[_StepLoss] = []
        self._sums: dict[str, list[SupportsFloat]] = {}
        self.has_skipped = False

    def fail(self, error: Exception) -> None:
        """Make the whole node leave the job, because this worker has raised `error`. Its round is not committed."""
        self.error = self.error or error
        self.node.leave(describe_error(error))

    def finish(self, finish_strategy: Callable[[], None]) -> bool:
        """End the job, or leave it if the main node continues. Return whether this node has the final model."""
        self.node.finish(finish_strategy)
        return self.node.final_step is not None

    # --- what the node calls; see `ElasticLoop` -----------------------------------------------------------------------

    def introduce(self, node: Member) -> Member:
        return node.replace(speed=self._meter.speed, **vars(self._capacity))

    def round_weight(self, assignment: Assignment) -> float:
        if self.spec.batch is None:
            return assignment.fraction
        return self.step_weight  # the workers' weights are already relative to the global batch

    def report(self) -> Report:
        loss_sum = 0.0
        loss_denominator = 0.0
        losses = []
        for loss in self._losses:
            count = float(loss.count)
            total = float(loss.mean) * count
            if count <= 0 or not math.isfinite(total):  # the loss of a batch without tokens may be NaN
                continue
            loss_sum += total
            loss_denominator += count
            if loss.steps in (1, self.spec.steps) or loss.steps % self._loss_interval == 0:
                losses.append((loss.steps, total, count))
        report = Report(
            samples=self._samples,
            job_samples=self._job_samples,
            compute_seconds=sum(map(float, self._compute_times)),
            speed=self._meter.speed,
            max_share=self._capacity.max_share,
            loss_sum=loss_sum,
            loss_denominator=loss_denominator,
            losses=tuple(losses),
            sums={name: sum(map(float, values)) for name, values in self._sums.items()},
            has_skipped=self.has_skipped,
            local_position=self.local_position,
        )
        return self._loop.complete_report(report)

    def on_commit(self, record: JobRecord) -> None:
        self.discard_step()
        self._loop.on_commit(record)
        if record.is_update_skipped:
            self._loop.skip_update()

    def take_report(self) -> Report:
        report = self.report()
        self.discard_step()
        return report

    def on_taken_commit(self, record: JobRecord) -> None:
        self._loop.on_commit(record)

    def on_standby(self, record: JobRecord) -> None:
        self._loop.on_standby(record)

    def speed_after_standby(self, steps: int) -> float | None:
        self.has_stood_by = True
        self._meter.skip(steps)
        return self._meter.speed

    def skip_update(self) -> None:
        self._loop.skip_update()

    def load_local_position(self, position: int) -> None:
        if not self.local_position:  # otherwise it has only been away, and knows better
            self._saved_local_position = position

    def tensors(self) -> dict[str, Tensor]:
        return self._loop.tensors()

    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        self._loop.create_missing_tensors(values)
        super().load_tensors(values)

    def state_dict(self) -> dict[str, Any]:
        own = {"speed_report_step": self._speed_report_step, "loop": self._loop.shared_state_dict()}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._loop.load_shared_state_dict(state["loop"])
        super().load_state_dict(state)
        self._speed_report_step = state["speed_report_step"]
        self.discard_step()


def main_report(record: JobRecord) -> Report:
    """Return what the main node has reported in the last commit of `record`."""
    return record.reports[record.main_id]


def describe_error(error: BaseException) -> str:
    """Return an exception as one line, for the main node's log."""
    message = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {message}" if message else type(error).__name__
