"""The worker of `table_wise` in timing-only runs."""

from __future__ import annotations

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.core.splits import shard_range
from geartrain.core.strategy_api import Context, StrategyError, TaskWorker
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.worker import StepResult
from geartrain.papers.universal_perf.cost import TableWiseStepCost
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP


class SimulatedTableWiseWorker(TaskWorker):
    """Simulates the timing of a `TableWiseStepCost` on meta tensors."""

    def __init__(self, ctx: Context, step: TableWiseStepCost) -> None:
        super().__init__(
            ctx,
            TimingOnlyTask(step.workload_without_tables),
            DDP().attach,
            self._fetch_batch_and_simulate_lookups,
        )
        self._table_step = step

    def _fetch_batch_and_simulate_lookups(self, batches: Batches) -> Batch:
        batch = batches.take()
        ctx = self._ctx
        self._global_batch = round(batch.num_samples / batch.weight)
        sizes = [len(shard_range(self._global_batch, ctx.num_workers, rank)) for rank in range(ctx.num_workers)]
        if sizes[ctx.rank] != batch.num_samples:
            raise StrategyError("table_wise cannot simulate a workload whose batch is split by speed; use predict")
        step_bytes = self._table_step.all_to_all_bytes(sizes)
        self._gradient_bytes = step_bytes.gradients
        self._all_to_all(step_bytes.headers)
        self._all_to_all(step_bytes.requests)
        for op in self._table_step.forward_op_costs(ctx.rank, self._global_batch):
            add_simulated_op_time(op)
        self._all_to_all(step_bytes.vectors)
        return batch

    def step(self, batches: Batches) -> StepResult:
        result = super().step(batches)
        self._all_to_all(self._gradient_bytes)
        for op in self._table_step.backward_and_update_op_costs(self._ctx.rank, self._global_batch):
            add_simulated_op_time(op)
        return result

    def _all_to_all(self, nbytes: NDArray[np.int64]) -> None:
        receive = nbytes[:, self._ctx.rank].tolist()
        send = nbytes[self._ctx.rank].tolist()
        output = torch.empty(sum(receive), dtype=torch.uint8, device="meta")
        input = torch.empty(sum(send), dtype=torch.uint8, device="meta")
        dist.all_to_all_single(output, input, receive, send, group=self._ctx.workers)
