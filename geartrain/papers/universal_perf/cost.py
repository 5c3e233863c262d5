"""The time, traffic and memory of a step with table-wise sharded embeddings, as a formula and on the simulator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import StrategyError
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost, optimizer_step_op_cost
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import ComputeModel, Cost, OpCost, Placement, Traffic, Workload
from geartrain.simulator.network.transfer_times import native_collective_cost, route_uneven_all_to_all
from geartrain.simulator.workload.spec import Layer, ParameterSpec
from geartrain.strategies.data_parallel.ddp import DDP

NUM_REQUEST_PARTS = 3
"""A request consists of bag lengths, indices and per-sample weights, all with 8-byte elements."""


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
        if self.is_sparse:
            return round(batch * self.indices) * self.width
        return self.weight.numel


def embedding_table_specs(workload: Workload, sparse_gradients: bool = False) -> list[EmbeddingTableSpec]:
    """Return the trainable, untied `nn.EmbeddingBag` tables of a workload, in the order of its parameters."""
    layers_by_weight: dict[str, list[Layer]] = {}
    for layer in workload.layers:
        module_name, _, _ = layer.name.partition("#")  # "#" numbers the repeated calls of a module
        layers_by_weight.setdefault(f"{module_name}.weight", []).append(layer)
    tied: set[str] = set()
    for block in workload.blocks:
        tied.update(block.tied_parameters)

    tables = []
    for weight in workload.parameters:
        layers = tuple(layers_by_weight.get(weight.name, ()))
        kernels = []
        for layer in layers:
            kernels += [kernel for kernel in layer.forward_kernels if "embedding_bag" in kernel.op]
        if kernels and weight.name not in tied:
            indices = sum(kernel.lookup.per_sample for kernel in kernels if kernel.lookup)
            bags = sum(kernel.shapes[2][0][1] for kernel in kernels)  # per sample, of the third argument: the offsets
            is_sparse = sparse_gradients or layers[0].name in workload.sparse_gradient_modules
            tables.append(EmbeddingTableSpec(weight, layers, indices, bags, is_sparse))
    return tables


@dataclass(frozen=True)
class _AllToAllBytes:
    """The bytes of the four all-to-alls of a step, in their order. Each array is indexed by `[sender, receiver]`."""

    headers: NDArray[np.int64]
    requests: NDArray[np.int64]
    vectors: NDArray[np.int64]
    gradients: NDArray[np.int64]


@dataclass(frozen=True)
class TableWiseStepCost:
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
        removed: set[str] = set()
        for table in self.tables:
            removed.update(layer.name for layer in table.layers)
        kept = [layer for layer in self.workload.layers if layer.name not in removed]

        # Renumber the remaining parameters without gaps.
        indices: list[int] = []
        for layer in kept:
            indices += [parameter.index for parameter in layer.parameters]
        indices.sort()
        layers = []
        for layer in kept:
            parameters = tuple(replace(p, index=indices.index(p.index)) for p in layer.parameters)
            layers.append(replace(layer, parameters=parameters))
        return replace(self.workload, layers=tuple(layers), blocks=(), memory=None, update_operations=())

    def all_to_all_bytes(self, local_batches: Sequence[int]) -> _AllToAllBytes:
        """Return the bytes that the ranks exchange in a step, given each rank's number of samples."""
        # By owner: the elements of a header, and those of one sample's requests and results.
        header_numels = []
        request_numels = []
        vector_numels = []
        for rank in range(self.num_workers):
            tables = self.tables_on_rank(rank)
            header_numels.append(NUM_REQUEST_PARTS * len(tables))
            request_numels.append(sum(table.bags + table.indices for table in tables))
            vector_numels.append(sum(table.bags * table.width for table in tables))
        gradients = np.outer(local_batches, vector_numels) * self.workload.element_size
        return _AllToAllBytes(
            headers=_INDEX_BYTES * np.tile(header_numels, (self.num_workers, 1)),
            requests=_INDEX_BYTES * np.outer(local_batches, request_numels).round().astype(np.int64),
            vectors=gradients.T,
            gradients=gradients,
        )

    def forward_op_costs(self, rank: int, batch: int) -> list[OpCost]:
        ops = []
        for table in self.tables_on_rank(rank):
            ops += [forward_op_cost(self.workload, layer, batch) for layer in table.layers]
        return ops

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
        weights = sum(table.weight.numel for table in tables)
        gradients = sum(table.gradient_numel(batch) for table in tables)
        layers: list[Layer] = []
        for table in tables:
            layers += table.layers
        saved = sum(layer.activation for layer in layers)
        vectors = sum(table.bags * table.width for table in tables)
        temporaries = 0
        if workload.memory:
            temporaries = workload.memory.update * gradients // workload.num_parameters
        return Counter(
            parameters=size * weights,
            gradients=size * gradients,
            optimizer=round(size * weights * workload.optimizer_state),
            activations=round(batch * (saved + 2 * size * vectors)),
            temporaries=temporaries,
        )

    def predict_cost(self, placement: Placement, batch: int, compute_model: ComputeModel) -> Cost:
        """Return the cost of a step in which every all-to-all waits for the rank with the slowest tables."""
        self.check_optimizer_is_modeled()
        dense = CostModel.of(DDP()).step_cost(self.workload_without_tables, placement, batch, compute_model)
        ranks = set(self.owners)

        def slowest_owner_seconds(list_ops: Callable[[int, int], list[OpCost]]) -> float:
            seconds = []
            for rank in ranks:
                ops = list_ops(rank, batch)
                seconds.append(sum(cost_terms.op_time(op, placement, rank, compute_model) for op in ops))
            return max(seconds)

        table_seconds = slowest_owner_seconds(self.forward_op_costs)
        table_seconds += slowest_owner_seconds(self.backward_and_update_op_costs)

        step_bytes = self.all_to_all_bytes(cost_terms.local_batch_sizes(placement, batch))
        exchange_seconds = []
        traffic: list[Sequence[Traffic]] = [dense.sent]
        for nbytes in (step_bytes.headers, step_bytes.requests, step_bytes.vectors, step_bytes.gradients):
            seconds, sent = _all_to_all_cost(placement, nbytes)
            exchange_seconds.append(seconds)
            traffic.append(sent)

        memory = max((self._table_memory(rank, batch) for rank in ranks), key=Counter.total)
        memory.update(dense.memory)  # adds, since it is a Counter
        return replace(
            dense,
            compute=dense.compute + table_seconds,
            exposed_communication=dense.exposed_communication + sum(exchange_seconds),
            sent=cost_terms.sum_traffic(traffic, placement.num_ranks),
            memory=dict(memory),
            notes=("assumes unweighted bags, all looked up before any result is used",),
        )


def _all_to_all_cost(placement: Placement, nbytes: NDArray[np.int64]) -> tuple[float, Sequence[Traffic]]:
    if nbytes.min() == nbytes.max():
        return native_collective_cost(placement, "all_to_all", int(nbytes[0].sum()), 1)
    routed = route_uneven_all_to_all(placement, range(len(nbytes)), nbytes.tolist())
    sent = [Traffic(nbytes=total, messages=count) for total, count in routed.traffic_per_rank]
    return routed.overhead_seconds + routed.transmission_seconds, sent
