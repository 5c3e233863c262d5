"""Trains several independent models in one run: each free device takes the next model from a queue."""

from __future__ import annotations

import gc
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from statistics import median
from typing import Any, Literal, cast

from geartrain.common.errors import NonFiniteLossError
from geartrain.core.context import Context
from geartrain.core.control_plane import (
    REQUEST_LOG_NAME,
    ControlPlane,
    CoordinationLog,
    CoordinationMessage,
    SubgroupControlPlane,
)
from geartrain.core.sync.requests import LeftLoop, RequestAnswer, StepOverdue, StepRequest
from geartrain.core.sync.sharded_replicas import replica_context
from geartrain.core.trace.incremental_logs import LogSegment, LogSegmenter
from geartrain.core.trace.rank_log import RankLog, StepLogEntry
from geartrain.core.trace.trace_limit import MAX_TRACE_ENTRIES
from geartrain.core.worker import Worker
from geartrain.trainer.loop.trainer import Trainer, WorkerResult


@dataclass(frozen=True)
class TrainedModel:
    """A model whose training has finished, and its median step time in seconds (None if it ran no step)."""

    worker_result: WorkerResult
    step_time: float | None


@dataclass(frozen=True)
class DivergedModel:
    """A model whose loss or weights became NaN or infinite. `reason` says which, and in what step."""

    reason: str


ModelResult = TrainedModel | DivergedModel


@dataclass(frozen=True, kw_only=True)
class WorkRecord:
    """A period in which a rank worked on one model.

    Attributes:
        model: Index of the model.
        worker: The rank.
        phase: "all" if it trained the model from start to end, or else the phase of an offloaded model's step.
        group: Index of the layer group that ran, if any.
        start_time, end_time: In seconds, on the run's clock.
        result: Set in the period in which the model's training ended.
    """

    model: int
    worker: int
    phase: str = "all"
    group: int | None = None
    start_time: float
    end_time: float
    result: ModelResult | None


@dataclass(frozen=True)
class _ModelClaim(CoordinationMessage):
    """`rank` has trained `num_trained` models, and takes the next one."""

    rank: int
    num_trained: int


@dataclass(frozen=True)
class MultiModelTrainer:
    """Trains several independent models: each rank runs the next single-worker trainer in `trainers` when free.

    It returns a `WorkRecord` for each model that the rank trained. After a pre-emption, it begins no further model.
    """

    trainers: Sequence[Trainer]

    @property
    def saves_on_preemption(self) -> bool:
        """See `Trainer.saves_on_preemption`."""
        return all(trainer.saves_on_preemption for trainer in self.trainers)

    def __call__(self, ctx: Context) -> list[WorkRecord]:
        ctx.control_plane.limit_rank_log(MAX_TRACE_ENTRIES)
        single_rank = single_rank_context(ctx)
        log = ctx.control_plane.open_coordination_log("job queue")
        records: list[WorkRecord] = []
        claims: list[CoordinationMessage] = []
        step_numbers = count()
        requests = ctx.control_plane.open_coordination_log(REQUEST_LOG_NAME)
        while StepRequest("preemption") not in requests.read() and not ctx.control_plane.is_preempted():
            # All ranks read the log in the same order, so the n-th claim gets the n-th model without a coordinator.
            claim = _ModelClaim(ctx.rank, len(records))
            log.post(claim)
            claims += log.read()
            index = claims.index(claim)
            if index >= len(self.trainers):
                break
            start_time = ctx.clock.now()
            model_context = SingleRankContext(single_rank, index, step_numbers, ctx.rank)
            result = model_context.train_model(self.trainers[index])
            end_time = ctx.clock.now()
            records.append(
                WorkRecord(model=index, worker=ctx.rank, start_time=start_time, end_time=end_time, result=result)
            )
            gc.collect()  # hooks form reference cycles, which would keep this model in memory beside the next
        requests.post(LeftLoop(ctx.rank))
        return records


def single_rank_context(ctx: Context) -> Context:
    """Return a context in which this rank is the only worker. All ranks must call this."""
    return replica_context(ctx, [[rank] for rank in range(ctx.num_workers)])


class _ModelRequestLog(CoordinationLog):
    """One model's log of requests. It also carries the engine's request, and this rank's answer to that."""

    def __init__(self, model_log: CoordinationLog, run_log: CoordinationLog, run_rank: int | None) -> None:
        self._model_log = model_log
        self._run_log = run_log
        self._run_rank = run_rank
        self._is_preempted = False

    def post(self, entry: CoordinationMessage) -> None:
        self._model_log.post(entry)
        if not self._is_preempted or self._run_rank is None:
            return
        if isinstance(entry, RequestAnswer | StepOverdue | LeftLoop):
            self._run_log.post(replace(entry, rank=self._run_rank))

    def read(self) -> list[CoordinationMessage]:
        if StepRequest("preemption") in self._run_log.read():
            self._model_log.post(StepRequest("preemption"))
            self._is_preempted = True
        return self._model_log.read()

    def wait(self) -> list[CoordinationMessage]:
        raise NotImplementedError("requests are polled")


class ModelControlPlane(SubgroupControlPlane):
    """Gives one model its own coordination logs and rank log; see `SingleRankContext`."""

    def __init__(self, parent: ControlPlane, model: int, rank_log: RankLog, run_rank: int | None) -> None:
        super().__init__(parent)
        self._model = model
        self._rank_log = rank_log
        self._run_rank = run_rank

    def open_coordination_log(self, name: str) -> CoordinationLog:
        own_log = self._parent.open_coordination_log(f"model {self._model} {name}")
        if name == REQUEST_LOG_NAME:
            return _ModelRequestLog(own_log, self._parent.open_coordination_log(name), self._run_rank)
        return own_log

    def current_rank_log(self) -> RankLog:
        return self._rank_log

    def next_log_segment(self, segmenter: LogSegmenter) -> LogSegment:
        finished = replace(self._rank_log, steps=list(self._rank_log.steps))
        self._rank_log.steps.clear()  # the checkpoint keeps them
        return LogSegment(segmenter.process, segmenter.since, finished, (), {})


class SingleRankContext:
    """A single-worker `Context` for one model of a multi-model run, with its own coordination and step logs.

    Args:
        parent: See `single_rank_context`.
        model: Index of the model.
        step_numbers: Numbers the steps of all models in the rank's trace. None if they overlap and are left out.
        run_rank: This rank in the whole run, under which it answers a pre-emption. None sends no answer.
    """

    def __init__(
        self, parent: Context, model: int, step_numbers: Iterator[int] | None, run_rank: int | None = None
    ) -> None:
        self._parent = parent
        self._step_numbers = step_numbers
        self._step_number = 0
        self._step_begin = 0.0
        self._step_times = array("d")
        self._saves_log = False
        self._log = RankLog(0, "worker")
        self.control_plane = ModelControlPlane(parent.control_plane, model, self._log, run_rank)

    def train_model(self, trainer: Trainer, worker: Worker | None = None) -> ModelResult:
        """Run `trainer`. A model that diverges does not raise, so that the other models can finish."""
        if trainer.checkpoints is not None:
            self._saves_log = trainer.checkpoints.is_periodic
            # A resume time of zero leaves the device's clock as it is.
            trainer = replace(trainer, checkpoints=replace(trainer.checkpoints, resume_time=0.0))
        try:
            result = trainer(cast("Context", self), worker)
        except NonFiniteLossError as error:
            return DivergedModel(f"its loss became NaN or infinite in step {error.step}")
        assert result is not None, "a single rank is a worker"
        if result.nonfinite_step is not None:
            return DivergedModel(f"its weights became NaN or infinite in step {result.nonfinite_step}")
        step_time = median(self._step_times) if self._step_times else None
        return TrainedModel(result, step_time)

    bind = Context.bind  # the strategy must see this context's single rank, not the parent's ranks

    def group(self, ranks: Sequence[int], *, gloo: bool = False) -> Any:
        return self._parent.workers  # creating a group would need all ranks

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        if self._step_numbers is not None:
            if phase == "begin":
                self._step_number = next(self._step_numbers)
            self._parent.mark_step(self._step_number, phase, **values)
        now = self._parent.clock.now()
        if phase == "begin":
            self._step_begin = now
            return
        self._step_times.append(now - self._step_begin)
        if self._saves_log:
            self._log.steps.append(StepLogEntry(step, self._step_begin, end=now, values=values))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parent, name)
