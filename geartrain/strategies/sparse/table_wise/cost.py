"""The time, traffic and memory of a step with table-wise sharded embeddings, as a formula and on the simulator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ComputeModel, Cost, OpCost, Placement, Traffic, Workload
from geartrain.models.tasks.timing_only import TimingOnlyTask
from geartrain.perf.capture.compute_accounting import add_simulated_op_time
from geartrain.perf.comm.transfer_times import native_collective_cost, route_uneven_all_to_all
from geartrain.perf.compute.models import backward_op_cost, forward_op_cost, optimizer_step_op_cost
from geartrain.perf.workload.spec import Layer, ParameterSpec
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.sparse.table_wise.lookup import NUM_REQUEST_PARTS
from geartrain.training.core.worker import StepResult
from geartrain.training.strategy_api import Context, StrategyError, TaskWorker
from geartrain.training.task.batch import Batch, Batches, shard_range

_INDEX_BYTES = 8


@dataclass(frozen=True)
class EmbeddingTableSpec:
    """An `nn.EmbeddingBag` of a workload, with a layer for each call, and its `indices` and `bags` per sample."""

    weight: ParameterSpec
    layers: tuple[Layer, ...]
    indices: float
    bags: int
    is_sparse: bool

    @property
    def width(self) -> int:
        return self.weight.shape[1]

    def gradient_numel(self, batch: int) -> int:
        """Return the elements of the gradient. A sparse one has a row for every index, even for repeated ones."""
        return round(batch * self.indices) * self.width if self.is_sparse else self.weight.numel


def embedding_table_specs(workload: Workload, sparse_gradients: bool = False) -> list[EmbeddingTableSpec]:
    """Return the trainable, untied `nn.EmbeddingBag` tables of a workload, in the order of its parameters."""
    calls = dict[str, list[Layer]]()
    tables = []
    for layer in workload.layers:
        calls.setdefault(f"{layer.name.partition('#')[0]}.weight", []).append(layer)
    tied = {name for block in workload.blocks for name in block.tied_parameters}
    for weight in workload.parameters:
        layers = tuple(calls.get(weight.name, ()))
        kernels = [kernel for layer in layers for kernel in layer.forward_kernels if "embedding_bag" in kernel.op]
        if kernels and weight.name not in tied:
            indices = sum(kernel.lookup.per_sample for kernel in kernels if kernel.lookup)
            bags = sum(kernel.shapes[2][0][1] for kernel in kernels)
            is_sparse = sparse_gradients or layers[0].name in workload.sparse_gradient_modules
            tables.append(EmbeddingTableSpec(weight, layers, indices, bags, is_sparse))
    return tables


@dataclass(frozen=True)
class TableWiseCostModel:
    """A training step as a sequence of all-to-alls, table kernels, and a data-parallel step of the other layers."""

    workload: Workload
    tables: Sequence[EmbeddingTableSpec]
    owners: Sequence[int]
    num_workers: int

    def check_optimizer_is_modeled(self) -> None:
        """Raise `StrategyError` if gradients are sparse, but the optimizer also updates rows without one."""
        optimizer = self.workload.recipe.optimizer
        if any(table.is_sparse for table in self.tables) and optimizer not in ("sgd", "adagrad"):
            raise StrategyError(
                f"sparse gradients are modeled for plain SGD and Adagrad, not for optimizer={optimizer}.\n"
                "  give the workload optimizer=sgd, or use dense gradients"
            )

    def tables_on_rank(self, rank: int) -> list[EmbeddingTableSpec]:
        return [table for table, owner in zip(self.tables, self.owners, strict=True) if owner == rank]

    @cached_property
    def workload_without_tables(self) -> Workload:
        """The workload without its embedding tables. Its activation memory is the sum of the saved tensors."""
        removed = {layer.name for table in self.tables for layer in table.layers}
        kept = [layer for layer in self.workload.layers if layer.name not in removed]
        indices = sorted(parameter.index for layer in kept for parameter in layer.parameters)
        layers = tuple(
            replace(layer, parameters=tuple(replace(p, index=indices.index(p.index)) for p in layer.parameters))
            for layer in kept
        )
        return replace(self.workload, layers=layers, blocks=(), memory=None, update_operations=())

    def all_to_all_bytes(self, local_batches: Sequence[int]) -> list[NDArray[np.int64]]:
        """Return the bytes `[sender, receiver]` of the request sizes, requests, pooled vectors and their gradients."""
        by_rank = [self.tables_on_rank(rank) for rank in range(self.num_workers)]
        sizes = np.tile([NUM_REQUEST_PARTS * len(tables) for tables in by_rank], (self.num_workers, 1))
        requests = np.outer(local_batches, [sum(t.bags + t.indices for t in tables) for tables in by_rank])
        gradients = np.outer(local_batches, [sum(t.bags * t.width for t in tables) for tables in by_rank])
        gradients *= self.workload.element_size
        return [_INDEX_BYTES * sizes, _INDEX_BYTES * requests.round().astype(np.int64), gradients.T, gradients]

    def forward_op_costs(self, rank: int, batch: int) -> list[OpCost]:
        return [forward_op_cost(self.workload, layer, batch) for t in self.tables_on_rank(rank) for layer in t.layers]

    def backward_and_update_op_costs(self, rank: int, batch: int) -> list[OpCost]:
        ops = []
        workload = self.workload
        for table in self.tables_on_rank(rank):
            numel = table.gradient_numel(batch)
            if table.is_sparse:  # copies each bag's gradient once for each of its indices
                ops.append(OpCost("copy", 0.0, 2 * numel * workload.element_size, workload.dtype))
            else:
                ops += [backward_op_cost(workload, layer, batch) for layer in table.layers]
            ops.append(optimizer_step_op_cost(workload, numel, 1))
        return ops

    def _table_memory(self, rank: int, batch: int) -> Counter[str]:
        tables = self.tables_on_rank(rank)
        workload = self.workload
        size = self.workload.element_size
        weights = sum(t.weight.numel for t in tables)
        gradients = sum(t.gradient_numel(batch) for t in tables)
        saved = sum(layer.activation for table in tables for layer in table.layers)
        return Counter(
            parameters=size * weights,
            gradients=size * gradients,
            optimizer=round(size * weights * workload.optimizer_state),
            activations=round(batch * (saved + 2 * size * sum(t.bags * t.width for t in tables))),
            temporaries=workload.memory.update * gradients // workload.num_parameters if workload.memory else 0,
        )

    def predict_cost(self, placement: Placement, batch: int, compute_model: ComputeModel) -> Cost:
        """Return the cost of a step in which every all-to-all waits for the rank with the slowest tables."""
        self.check_optimizer_is_modeled()
        dense = DDP().cost(self.workload_without_tables, placement, batch, compute_model)
        ranks = set(self.owners)
        table_seconds = sum(
            max(
                sum(cost_terms.op_time(op, placement, rank, compute_model) for op in ops(rank, batch)) for rank in ranks
            )
            for ops in (self.forward_op_costs, self.backward_and_update_op_costs)
        )
        local_batches = cost_terms.local_batch_sizes(placement, batch)
        exchanges = [_all_to_all_cost(placement, nbytes) for nbytes in self.all_to_all_bytes(local_batches)]
        memory = max((self._table_memory(rank, batch) for rank in ranks), key=Counter.total)
        memory.update(dense.memory)
        return replace(
            dense,
            compute=dense.compute + table_seconds,
            exposed_communication=dense.exposed_communication + sum(seconds for seconds, _ in exchanges),
            sent=cost_terms.sum_traffic([dense.sent, *(sent for _, sent in exchanges)], placement.num_ranks),
            memory=dict(memory),
            notes=("assumes unweighted bags, all looked up before any result is used",),
        )


def _all_to_all_cost(placement: Placement, nbytes: NDArray[np.int64]) -> tuple[float, Sequence[Traffic]]:
    if nbytes.min() == nbytes.max():
        return native_collective_cost(placement, "all_to_all", int(nbytes[0].sum()), 1)
    routed = route_uneven_all_to_all(placement, range(len(nbytes)), nbytes.tolist())
    sent = [Traffic(nbytes=total, messages=count) for total, count in routed.traffic_per_rank]
    return routed.overhead_seconds + routed.transmission_seconds, sent


class SimulatedTableWiseWorker(TaskWorker):
    """Simulates the timing of a `TableWiseCostModel` on meta tensors."""

    def __init__(self, ctx: Context, step: TableWiseCostModel) -> None:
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
        headers, requests, vectors, self._gradient_bytes = self._table_step.all_to_all_bytes(sizes)
        self._all_to_all(headers)
        self._all_to_all(requests)
        for op in self._table_step.forward_op_costs(ctx.rank, self._global_batch):
            add_simulated_op_time(op)
        self._all_to_all(vectors)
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
        output, input = (torch.empty(sum(sizes), dtype=torch.uint8, device="meta") for sizes in (receive, send))
        dist.all_to_all_single(output, input, receive, send, group=self._ctx.workers)
