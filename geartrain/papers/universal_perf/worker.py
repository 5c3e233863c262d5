"""The worker that trains a task with table-wise sharded embeddings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.gradients.grad_reduce import make_grad_reducer
from geartrain.core.gradients.buckets import bucket_layouts, trainable_parameters
from geartrain.core.gradients.sparse_gradients import reject_sparse_gradients
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.strategy_api import Context, StrategyError, Task, TaskWorker, TrainingLoop
from geartrain.core.sync.gradient_sync import GradientSyncHooks
from geartrain.core.sync.initial_sync import check_same_digest
from geartrain.core.task.batch import Batches
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.lazy_storage import ParameterReplacer
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.worker import ParameterAccess, StepResult
from geartrain.papers.universal_perf.cost import embedding_table_specs
from geartrain.papers.universal_perf.lookup import RemoteEmbeddingBag, ShardedTableLookups
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.execution.full_model import FullModelGatherer


def find_embedding_tables(model: nn.Module) -> dict[str, nn.EmbeddingBag]:
    """Return the model's trainable, untied `nn.EmbeddingBag` modules by name, without subclasses."""
    uses: Counter[Tensor] = Counter(parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    tables = {}
    for name, module in model.named_modules():
        if type(module) is nn.EmbeddingBag and module.weight.requires_grad and uses[module.weight] == 1:
            tables[name] = module
    return tables


def check_task_supports_table_sharding(task: Task, model: nn.Module, sparse_gradients: bool) -> None:
    """Raise `StrategyError` unless the task can train with sharded tables. This overwrites the weights of `model`."""
    tables = find_embedding_tables(model)
    reject_sparse_gradients(model, "table_wise", exempt=tables)
    if not tables:
        return
    has_only_tables = len(tables) == len(trainable_parameters(model))
    dtypes = {table.weight.dtype for table in tables.values()}
    if has_only_tables or len(dtypes) > 1:
        raise StrategyError("table_wise needs tables of one dtype and another trainable layer; use parallel with ep")

    # Try the optimizer on tables of a single row, since the real ones may not fit in memory.
    for table in tables.values():
        table.weight = nn.Parameter(table.weight[:1])
    optimizer = task.build_optimizer(model.to_empty(device="cpu"))
    check_optimizer_shardable(optimizer, "tensor", "table_wise")
    sparse = [table.weight for table in tables.values() if table.sparse or sparse_gradients]
    if not sparse:
        return
    if task.max_grad_norm is not None or task.autocast == torch.float16:
        raise StrategyError("sparse gradients support neither max_grad_norm nor float16; use dense gradients")
    for weight in sparse:
        weight.grad = torch.ones_like(weight).to_sparse(1)
    try:
        optimizer.step()
    except RuntimeError as error:
        raise StrategyError(
            f"this {type(optimizer).__name__} cannot apply sparse gradients.\n"
            "  use SGD or Adagrad without weight decay, or dense gradients"
        ) from error


class _TableWiseHooks(GradientSyncHooks):
    """All-reduces the gradients of the `replicated` parameters, and then computes those of the tables."""

    def __init__(
        self, replicated: Sequence[nn.Parameter], lookups: ShardedTableLookups, ctx: Context, loop: TrainingLoop
    ) -> None:
        layouts = bucket_layouts(replicated, DDP.bucket_size)
        super().__init__(loop, layouts, make_grad_reducer(ctx, "native", overlap=True), ctx.workers, overlap=True)
        self._replicated = set(replicated)
        self._lookups = lookups

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        if parameter in self._replicated:
            super().on_grad_ready(parameter, last=last)

    def after_backward(self) -> None:
        super().after_backward()
        self._lookups.backward_into_tables()


class TableWiseWorker(TaskWorker):
    """Trains a model in which the tables of other ranks are `RemoteEmbeddingBag`s without a weight.

    Args:
        assign_tables_to_ranks: Maps the tables' parameter counts to their ranks.
        sparse_gradients: Whether to set `sparse=True` on all tables.
    """

    def __init__(
        self, ctx: Context, task: Task, assign_tables_to_ranks: Callable[[list[int]], list[int]], sparse_gradients: bool
    ) -> None:
        self._ctx = ctx

        # The model is built without storage, so that no rank ever holds the tables of the others.
        deferred = DeferredInitModel(lambda: task.build_model(ctx.seed))
        check_same_digest(str(deferred.checksum), ctx)
        model = deferred.model
        tables = find_embedding_tables(model)
        self._tables = list(tables.values())
        self._owners = assign_tables_to_ranks([table.weight.numel() for table in self._tables])
        self._dtype = self._tables[0].weight.dtype
        self._owners_by_name = {f"{name}.weight": owner for name, owner in zip(tables, self._owners, strict=True)}
        self._meta_parameters = dict(model.named_parameters())
        self._remote_names = set()
        for name, owner in zip(tables, self._owners, strict=True):
            if owner != ctx.rank:
                self._remote_names.add(f"{name}.weight")
        slots = ParameterReplacer(model)
        for name, load in deferred.loaders.items():
            if name in self._remote_names:
                # A weight without rows, for now, because the task's optimizer may refer to any table.
                slots[name] = torch.empty(0, slots[name].shape[1])
            else:
                slots[name] = load().clone()
        model.to(ctx.device)

        weights = {table.weight for table in self._tables}
        replicated = [parameter for parameter in trainable_parameters(model) if parameter not in weights]
        # The gradient norm is summed over the ranks, so only rank 0 counts the replicated parameters.
        norm_exclude = replicated if ctx.rank > 0 else ()
        optimizer = OptimizerStep(task, model, norm_group=ctx.workers, norm_exclude=norm_exclude)
        if sparse_gradients:
            for table in self._tables:
                table.sparse = True

        self._lookups = ShardedTableLookups(ctx, self._tables, self._owners, self._dtype)
        self._release_remote_tables()
        # Drop the weights of the remote tables from the optimizer.
        optimizer.replace_parameters({parameter: [parameter] for parameter in trainable_parameters(model)})
        make_hooks = partial(_TableWiseHooks, replicated, self._lookups)
        super().__init__(ctx, task, make_hooks, model=model, optimizer=optimizer)
        self.parameter_access = ParameterAccess(freeze=True)  # each table is on one worker only
        self._nonfinite_flag_param = replicated[-1]
        self.distributed_metrics: dict[str, float] | None = None
        self._full_model = FullModelGatherer(
            ctx, task, self._list_tensors, self._gather_tensor, ctx.workers, self._holds_tensor, None, self
        )

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return self._nonfinite_flag_param

    def _release_remote_tables(self) -> None:
        for index, (table, owner) in enumerate(zip(self._tables, self._owners, strict=True)):
            vars(table)["forward"] = partial(self._lookups.queue_lookup, index)
            if owner != self._ctx.rank and not isinstance(table, RemoteEmbeddingBag):
                table.register_parameter("weight", None)
                table.__class__ = RemoteEmbeddingBag

    def step(self, batches: Batches) -> StepResult:
        self._release_remote_tables()  # undoes `gather_full_model`
        return super().step(batches)

    def _clear_unused_gradients(self, parameters: Sequence[nn.Parameter]) -> None:
        # The tables are left out, since `backward_into_tables` gives no gradient to one that no rank used.
        weights: set[nn.Parameter] = set()
        for table in self._tables:
            weights.update(table.parameters())
        super()._clear_unused_gradients([parameter for parameter in parameters if parameter not in weights])

    def _holds_tensor(self, name: str) -> bool:
        return name not in self._remote_names

    def _list_tensors(self) -> list[tuple[str, Tensor]]:
        """Return all parameters and buffers, with meta tensors for the tables of other ranks."""
        tensors: list[tuple[str, Tensor]] = []
        for name, meta in self._meta_parameters.items():
            tensors.append((name, self.model.get_parameter(name) if self._holds_tensor(name) else meta))
        return [*tensors, *self.model.named_buffers()]

    def _gather_tensor(self, name: str, tensor: Tensor) -> Tensor:
        value = tensor.detach() if self._holds_tensor(name) else torch.empty_like(tensor, device=self._ctx.device)
        if name in self._owners_by_name:
            dist.broadcast(value, group=self._ctx.workers, group_src=self._owners_by_name[name])
        return value

    def prepare_evaluation(self) -> None:
        self.distributed_metrics = self._full_model.evaluate({}, serves_rank_zero=True)

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        return self._full_model.model_on_rank_zero()

    def gather_full_model(self) -> None:
        for table, owner in zip(self._tables, self._owners, strict=True):
            vars(table).pop("forward", None)
            if owner != self._ctx.rank:
                table.__class__ = nn.EmbeddingBag
                shape = table.num_embeddings, table.embedding_dim
                table.weight = nn.Parameter(torch.empty(shape, dtype=self._dtype, device=self._ctx.device))
            dist.broadcast(table.weight.data, group=self._ctx.workers, group_src=owner)

    def model_state_dict(self) -> dict[str, Any]:
        return {name: value for name, value in self.model.state_dict().items() if name not in self._remote_names}

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "model": self.model_state_dict()}


def has_embedding_tables(task: Task) -> bool:
    """Return whether the task's model has any table that `table_wise` would shard."""
    if isinstance(task, TimingOnlyTask) and embedding_table_specs(task.workload):
        return True
    return bool(find_embedding_tables(build_meta_model(task)))
