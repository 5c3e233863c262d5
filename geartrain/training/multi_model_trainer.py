"""Trains several independent models in one run: each free device takes the next model from a queue."""

from __future__ import annotations

import copy
import gc
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from statistics import median
from typing import Any, Literal, cast

from geartrain.common.errors import NonFiniteLossError
from geartrain.perf.trace.rank_log import RankLog, StepLogEntry
from geartrain.training.core.context import Context
from geartrain.training.core.sharded_replicas import replica_context
from geartrain.training.core.worker import Worker
from geartrain.training.trainer import Trainer


@dataclass(frozen=True)
class MultiModelTrainer:
    """Trains several independent models: each rank runs the next single-worker trainer in `trainers` when free.

    It returns a dict for each model that the rank trained, with "model" (its index), "phase", "group", "worker",
    "start_time", "end_time" and the result of `SingleRankContext.train_model`.
    """

    trainers: Sequence[Trainer]

    def __call__(self, ctx: Context) -> list[dict[str, Any]]:
        single_rank = single_rank_context(ctx)
        log = ctx.control_plane.open_coordination_log("job queue")
        records: list[dict[str, Any]] = []
        requests: list[Any] = []
        step_numbers = count()
        while True:
            # All ranks read the log in the same order, so the n-th request gets the n-th model without a coordinator.
            request = [ctx.rank, len(records)]
            log.post(request)
            requests += log.read()
            index = requests.index(request)
            if index >= len(self.trainers):
                return records
            record = {"model": index, "phase": "all", "group": None, "worker": ctx.rank, "start_time": ctx.clock.now()}
            result = SingleRankContext(single_rank, index, step_numbers).train_model(self.trainers[index])
            records.append({**record, "end_time": ctx.clock.now(), **result})
            gc.collect()  # hooks form reference cycles, which would keep this model in memory beside the next


def single_rank_context(ctx: Context) -> Context:
    """Return a context in which this rank is the only worker. All ranks must call this."""
    return replica_context(ctx, [[rank] for rank in range(ctx.num_workers)])


class SingleRankContext:
    """A single-worker `Context` for one model of a multi-model run, with its own coordination and step logs.

    Args:
        parent: See `single_rank_context`.
        model: Index of the model.
        step_numbers: Numbers the steps of all models in the rank's trace. None if they overlap and are left out.
    """

    def __init__(self, parent: Context, model: int, step_numbers: Iterator[int] | None) -> None:
        self._parent = parent
        self._step_numbers = step_numbers
        self._step_number = 0
        self._log = RankLog(0, "worker")
        open_log = parent.control_plane.open_coordination_log
        self.control_plane = cast("Any", copy.copy(parent.control_plane))
        self.control_plane.open_coordination_log = lambda name: open_log(f"model {model} {name}")
        self.control_plane.current_rank_log = lambda: self._log

    def train_model(self, trainer: Trainer, worker: Worker | None = None) -> dict[str, Any]:
        """Run `trainer`. Return its "outcome" and the median "step_time", or an "error" if the model diverged."""
        if trainer.checkpoints is not None:
            # A resume time of zero leaves the device's clock as it is.
            trainer = replace(trainer, checkpoints=replace(trainer.checkpoints, resume_time=0.0))
        try:
            outcome = trainer(cast("Context", self), worker)
        except NonFiniteLossError as error:
            return {"error": f"its loss became NaN or infinite in step {error.step}"}
        assert outcome is not None, "a single rank is a worker"
        if outcome.nonfinite_step is not None:
            return {"error": f"its weights became NaN or infinite in step {outcome.nonfinite_step}"}
        step_times = [entry.end - entry.begin for entry in self._log.steps]
        step_time = median(step_times) if step_times else None
        return {"outcome": outcome, "step_time": step_time}

    def group(self, ranks: Sequence[int]) -> Any:
        return self._parent.workers  # creating a group would need all ranks

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        if self._step_numbers is not None:
            if phase == "begin":
                self._step_number = next(self._step_numbers)
            self._parent.mark_step(self._step_number, phase, **values)
        if phase == "begin":
            self._log.steps.append(StepLogEntry(step, self._parent.clock.now()))
        else:
            self._log.steps[-1] = replace(self._log.steps[-1], end=self._parent.clock.now(), values=values)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parent, name)
