"""`SplitShapes`: what `TPWorker` computes and sends, for a model without numbers.

Each worker runs the step that is left of a workload when its linear maps are split. The sums of a pair stand where its
last map begins and where the gradient of its first one is there: all wait for them, so that this changes no time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.distributed.parallel.apply.grad_sync import ReplicaGradSync, all_reduce_flattened, make_tp_mesh
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.capture.accounting import charge
from geartrain.perf.compute.compute import OpCost
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.tp_sharding import (
    TPCollective,
    sequence_parallel_parameters,
    shard_workload,
    tp_collectives,
)
from geartrain.training.core.backward import accumulate_gradients, step_optimizer
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task


class SplitShapes(Worker):
    """One worker; arguments as of `TPWorker`."""

    def __init__(self, ctx: Context, task: Task, size: int, sequence: bool = False, passes: int = 1) -> None:
        self._ctx, self._passes = ctx, passes
        whole = task.workload if isinstance(task, WorkloadTask) else task_workload(task)
        self._task = WorkloadTask(shard_workload(whole, size, sequence))
        self.model = self._task.build_model(ctx.seed)
        mesh = make_tp_mesh(ctx, size)
        self._copies = ReplicaGradSync(mesh)
        self._parameters = trainable_parameters(self.model)
        self._optimizer = self._task.build_optimizer(torch.nn.ParameterList(self._parameters))
        self._group = mesh.get_group("tensor")
        add = partial(dist.all_reduce, group=self._group)
        self._sums = GroupSums(self.model, whole, size, add, halves=self._group if sequence else None)
        named = dict(self.model.named_parameters())
        self._apart = [named[name] for name in sequence_parallel_parameters(whole, size)] if sequence else []

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        for parameter in self._parameters:
            parameter.grad = None
        for part in batch.split(self._passes):
            self._sums.samples = part.num_samples
            accumulate_gradients(self._task, self.model, part)
        if self._apart:
            all_reduce_flattened(
                [parameter.grad for parameter in self._apart if parameter.grad is not None], self._group
            )
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        self._copies.all_reduce(gradients, torch.empty(1, dtype=gradients[0].dtype, device="meta"))
        step_optimizer(self._task, self._optimizer)
        return StepResult(None, batch.num_samples)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        self._sums.close()
        for parameter in self._parameters:
            parameter.grad = None


class GroupSums:
    """Makes the sums of activations that neighbours need who share linear maps.

    Args:
        model: with this worker's part of each map.
        whole: the workload before it was split.
        size: workers that share a map.
        add: sums a tensor over these workers.
        halves: these workers, where they share out positions, too: then sums are made in halves, each of which copies
            what it sends or gets.

    Attributes:
        samples: of this step.
    """

    def __init__(
        self,
        model: nn.Module,
        whole: Workload,
        size: int,
        add: Callable[[Tensor], object],
        halves: dist.ProcessGroup | None = None,
    ) -> None:
        self.samples, self._add, self._halves, self._hooks, self._size = 0, add, halves, list[Any](), size
        self._dtype = torch.bfloat16 if whole.dtype in ("bf16", "fp16") else next(model.parameters()).dtype
        self._work = whole.dtype
        for exchange in tp_collectives(whole, size, halves is not None):
            layer, make = model.get_submodule(whole.layers[exchange.layer_index].name), partial(self._make, exchange)
            if exchange.backward:
                weight: Any = next(layer.parameters())
                self._hooks.append(weight.register_post_accumulate_grad_hook(make))
            else:
                self._hooks.append(layer.register_forward_pre_hook(make))

    def _make(self, exchange: TPCollective, *_: Any) -> None:
        whole = torch.empty(self.samples * exchange.numel, dtype=self._dtype, device="meta")
        if exchange.kind == "all_reduce":
            self._add(whole)
            return
        part = torch.empty(whole.numel() // self._size, dtype=self._dtype, device="meta")
        if exchange.kind == "all_gather":
            all_gather_single(whole, part, group=self._halves)
        else:
            reduce_scatter_single(part, whole, group=self._halves)
        charge(OpCost("copy", 0.0, 2 * whole.nbytes, self._work))

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
