"""What local updates share: workers train apart, and every `period` steps their models meet in an average."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.model_average import ModelAverage
from geartrain.distributed.cost_terms import Merge as Merge
from geartrain.distributed.exchange.schedule import Every
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Attachment, Loop
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Effect, Needs, OnLostWorker, OnResize, Strategy


@dataclass(frozen=True, kw_only=True)
class ModelAveraging(Strategy):
    """A method whose workers average their models every `period` steps. It says what merging moves in memory."""

    effect: ClassVar[Effect] = "local"
    needs: ClassVar[Needs] = Needs(attachable=True)
    on_lost_worker: ClassVar[OnLostWorker] = "survives"
    on_resize: ClassVar[OnResize] = "own"

    period: Count = 4

    @property
    def cycle(self) -> int:
        return self.period

    @property
    def hidden_steps(self) -> int:
        """Steps that are taken while an average travels."""
        return 0

    @abstractmethod
    def merge_work(self, num_tensors: int, num_workers: int) -> Merge:
        """What averaging a model of so many tensors moves in memory."""

    def shares(self, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Sequence[int] | None:
        """Samples of each worker; None for equal shares."""
        return None

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        shares = self.shares(workload, place, batch, model)
        return cost_terms.local_updates(
            workload,
            place,
            cost_terms.slowest(workload, place, batch, model, buckets=False, dealt=shares),
            model,
            period=self.period,
            hidden_steps=self.hidden_steps,
            merge=self.merge_work(len(workload.parameters), place.num_workers),
        )


class Averaging(Attachment):
    """Counts steps and samples, and ends with the models' average; a method adds when they are averaged, and how."""

    saved: ClassVar[tuple[str, ...]] = ("_step", "_apart", "_average")

    def __init__(self, ctx: Context, loop: Loop, schedule: Every, *, keep_sent: bool = False) -> None:
        self._loop, self._schedule = loop, schedule
        self._average = ModelAverage(ctx, trainable(loop.model), keep_sent=keep_sent)
        self._step = 0
        self._apart = False  # whether the models may differ

    def gradients_ready(self) -> None:
        self._average.count(self._loop.share())

    def after_step(self) -> None:
        self._step += 1
        self._apart = True

    def finish(self) -> None:
        """The models become their average. One that is in flight is dropped: it would only undo progress."""
        if self._apart:
            self._average.drop()
            self._average.start()
            self._average.wait()
            self._average.replace()
            self._apart = False
