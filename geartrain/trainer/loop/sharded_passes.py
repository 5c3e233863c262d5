"""The audit's pass of a task whose model is divided among a node's workers. All of them make the same calls."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.sharing import StepSummary
from geartrain.core.context import Context
from geartrain.core.task.batch import Batch
from geartrain.core.task.loss import weighting_parts
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.own_generators import OwnGenerator
from geartrain.core.task.verification.rehearsal import Conditions, WatchedStep
from geartrain.core.training_step import HookedWorker
from geartrain.elastic.workers import NodeWorkers


@runtime_checkable
class _HoldsShards(Protocol):
    """See `ParallelWorker`."""

    def trained_shards(self) -> list[nn.Parameter]: ...

    def run_extra_pass(self, batch: Batch) -> Tensor: ...


class ShardedPasses:
    """Gives all workers the same summary, which does not depend on how many replicas their node has."""

    def __init__(self, worker: HookedWorker, ctx: Context) -> None:
        assert isinstance(worker, _HoldsShards), "no other worker of an elastic job lacks a whole replica"
        self._worker: HookedWorker = worker
        self._shards: _HoldsShards = worker
        self._device = ctx.device
        self._workers = NodeWorkers(ctx)

    @property
    def parameters(self) -> list[nn.Parameter]:
        """The trained ones of this worker."""
        return self._shards.trained_shards()

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each worker."""
        return self._workers.share(value)

    def summarize(self, batch: Batch, seed: int, generators: Sequence[OwnGenerator]) -> StepSummary | None:
        """Compute `batch` with portable noise, and leave neither gradients nor other changes."""
        parameters = self.parameters
        optimizer = self._worker.optimizer_step
        optimizer.zero_grad()
        with untimed(), torch.enable_grad(), loss_group(None), weighting_parts(None):
            step = WatchedStep(self._worker.model, parameters, Conditions.PORTABLE, seed=seed, generators=generators)
            step.recorder.close()  # its hooks would read gradients that are still being reduced
            try:
                step.recorder.add_result(self._shards.run_extra_pass(batch.to(self._device)), parameters)
            finally:
                own = step.end(loss_scale=optimizer.loss_scale).summary
                optimizer.zero_grad()
        gathered = self.gather(None if own is None else asdict(own))
        summaries = [StepSummary(**each) for each in gathered if each is not None]
        if not summaries:
            return None
        total = np.zeros(max(np.shape(each.projections) for each in summaries))  # a stage may have fewer groups
        with np.errstate(invalid="ignore"):
            for each in summaries:
                total[: len(each.projections)] += each.projections
        return StepSummary(
            projections=tuple(map(tuple, (total / len(gathered)).tolist())),
            loss=sum(each.loss for each in summaries) / len(gathered),
            has_16_bits=any(each.has_16_bits for each in summaries),
        )
