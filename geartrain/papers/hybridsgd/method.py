"""HybridSGD: shards a linear model's features within groups of workers, and averages the models across groups."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.core.options.fields import Count, Range, RankCount
from geartrain.core.splits import shard_range
from geartrain.core.strategy import Paper, Roles, TrainingEffect
from geartrain.core.strategy_api import Context, Task, Worker
from geartrain.papers.shared.sparse_linear.strategy import SparseLinearStrategy
from geartrain.papers.shared.sparse_linear.task import SparseLinearProblem, SparseLinearTask
from geartrain.papers.shared.sparse_linear.worker import (
    SgdHyperparameters,
    SparseBatchShard,
    SparseLinearWorker,
    count_loss_multiply_adds,
    per_sample_sgd_cost,
)
from geartrain.simulator.compute.host_work import compiled_cpu_loop_cost, host_resources_per_rank
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import Placement
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.workload.spec import Workload

_UNROLL_CANDIDATES = tuple(2**exponent for exponent in range(11))


@dataclass(frozen=True, kw_only=True)
class HybridSGD(CostBasedChoice, SparseLinearStrategy):
    """Workers form a grid. Each row is a model replica with its own samples, whose workers split the features.

        every `unroll` updates:  all-reduce X w and X X^T of their samples X within the replica,
                                 then take those SGD updates without communication
        after each batch:        average the replicas, weighted by their samples

    One replica is s-step SGD, which equals sequential SGD. One replica per worker is FedAvg. The result depends on
    `replicas` and `period`, but not on `unroll` or on the workers per replica. Updates use the mean gradient.

    Args:
        replicas: rows of the grid, a divisor of the number of workers. Default: the shortest estimated step.
        unroll: updates per all-reduce within a replica, the paper's s. Default: the shortest estimated step.
        period: mini-batch updates into which a replica splits its part of a batch. Default: one per sample.

    Costs, for mini-batches of b samples and one output: an all-reduce of s b + b^2 s (s - 1) / 2 values every s
    updates, and one of each worker's weights per batch.

    Use it for a sparse linear task with so many features that averaging whole models is slow. More replicas need a
    higher learning rate or more steps, which the default grid does not take into account.

    Example:
        >>> str(HybridSGD(replicas=2, unroll=16))
        'hybridsgd:replicas=2,unroll=16'
    """

    name = "hybridsgd"
    summary = "sparse linear models: s-step SGD, FedAvg and the 2D grids between them"
    paper = Paper(
        title="Communication-Efficient, 2D Parallel Stochastic Gradient Descent for Distributed-Memory Optimization",
        authors="Aditya Devarakonda and Ramakrishnan Kannan",
        year=2025,
        venue="arXiv 2501.07526",
        section="the abstract, the partitioning figure and the first author's s-step code",
    )
    splits_model = True

    replicas: RankCount | None = None
    unroll: Annotated[int, Range(1, 4096)] | None = None
    period: Count | None = None

    @property
    def effect(self) -> TrainingEffect:
        return "exact" if self.period == 1 else "local"

    def roles(self, num_workers: int) -> Roles:
        if self.replicas is not None and num_workers % self.replicas != 0:
            raise StrategyError(
                f"hybridsgd: replicas={self.replicas} does not divide {num_workers} workers; give a divisor"
            )
        return Roles()

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> HybridSGD:
        if task is None:  # the best grid depends on the data's sparsity
            return self
        num_workers = placement.num_workers
        divisors = [count for count in range(1, num_workers + 1) if num_workers % count == 0]
        replica_counts = [self.replicas] if self.replicas else divisors
        unroll_counts = [self.unroll] if self.unroll else _UNROLL_CANDIDATES
        candidates = []
        for replicas in replica_counts:
            for unroll in unroll_counts:
                candidates.append(replace(self, replicas=replicas, unroll=unroll))
        problem = task.unwrap(SparseLinearTask).problem
        return min(candidates, key=lambda candidate: candidate.estimate_step_seconds(problem, placement, batch))

    def estimate_step_seconds(self, problem: SparseLinearProblem, placement: Placement, batch: int) -> float:
        """Return the time for one global batch, if the nonzeros are spread evenly over the workers."""
        replicas, unroll = self.num_replicas_and_unroll_steps(placement.num_workers)
        grid = np.arange(placement.num_workers).reshape(replicas, -1)
        feature_shards = grid.shape[1]
        host = host_resources_per_rank(placement, 0)
        samples = math.ceil(min(batch, problem.num_samples) / replicas)
        updates = min(self.period or samples, samples)
        unroll = min(unroll, updates)

        # A round of `unroll` updates needs the dot products of all its rows that are in different mini-batches.
        num_rounds = updates / unroll
        rows = unroll * samples / updates
        row_pairs = rows * (rows - samples / updates) / 2
        if feature_shards == 1 and updates == samples:
            work = per_sample_sgd_cost(problem, rows, rows * problem.nonzeros_per_sample, problem.num_outputs)
        else:
            work = unrolled_updates_cost(problem, rows, row_pairs, problem.nonzeros_per_sample / feature_shards)
        compute = num_rounds * (host.seconds(work) or 0)
        num_products = rows * problem.num_outputs + row_pairs
        exchange = math.ceil(num_rounds) * _all_reduce_seconds(placement, grid, num_products)

        # After the batch, the replicas are weighted and averaged.
        num_weights = problem.num_outputs * problem.num_columns / feature_shards
        num_scaled = num_weights if replicas > 1 else 0
        weighting = host.seconds(compiled_cpu_loop_cost(0, num_scaled)) or 0
        return compute + exchange + weighting + _all_reduce_seconds(placement, grid.T, num_weights)

    def num_replicas_and_unroll_steps(self, num_workers: int) -> tuple[int, int]:
        """Return the number of model replicas and of mini-batches per all-reduce.

        Raises `StrategyError` if they have yet to be chosen for the cluster.
        """
        if num_workers in (1, self.replicas):
            return num_workers, 1  # unrolling has no all-reduce to save
        if self.replicas is None or self.unroll is None:
            raise StrategyError("hybridsgd has no grid yet; give replicas and unroll, or call choose_options")
        return self.replicas, self.unroll

    def bind(self, ctx: Context, task: Task) -> Worker:
        replicas, unroll = self.num_replicas_and_unroll_steps(ctx.num_workers)
        return HybridSGDWorker(ctx, task, replicas, unroll, self.period)


class HybridSGDWorker(SparseLinearWorker):
    """Trains a linear model on one worker's shard of the samples and features. See `HybridSGD` for the arguments."""

    def __init__(self, ctx: Context, task: Task, replicas: int, unroll: int, period: int | None) -> None:
        feature_shards = ctx.num_workers // replicas
        super().__init__(ctx, task, feature_shards)
        self._unroll = unroll
        self._period = period
        mesh = ctx.mesh(("samples", replicas), ("features", feature_shards))
        self._across_replicas = mesh.get_group("samples")
        self._within_replica = mesh.get_group("features")
        self._scratch = np.zeros(len(self.weights))
        if ctx.num_workers > 1:
            self.notes = (f"grid: {replicas} replica(s) x {feature_shards} feature shard(s), unroll={unroll}",)

    def _local_sample_ranges(self, global_batch_size: int) -> list[range]:
        return [shard_range(global_batch_size, self._across_replicas.size(), self._across_replicas.rank())]

    def _train_on_batch(self, shards: list[SparseBatchShard], rule: SgdHyperparameters) -> float:
        (shard,) = shards
        samples = len(shard.positions)
        updates = min(self._period or samples, samples)
        total_decay = rule.cumulative_weight_decay(updates)
        if self._feature_shards == 1 and updates == samples:
            loss = self._run_per_sample_sgd(shard, self.weights, rule)
        else:
            bounds = np.arange(updates + 1) * samples // max(updates, 1)  # the first row of each mini-batch
            losses = []
            for first in range(0, updates, self._unroll):
                round_bounds = bounds[first : first + self._unroll + 1]
                losses.append(self._run_unrolled_updates(shard, rule, rule.decay**first, round_bounds))
            loss = sum(losses)
        # One pass applies both the deferred weight decay and this replica's weight in the average.
        self._scale_weights(total_decay * samples / shard.global_batch_size)
        self._all_reduce_in_place(self.weights, self._across_replicas)
        return loss

    def _run_unrolled_updates(
        self, shard: SparseBatchShard, rule: SgdHyperparameters, scale: float, bounds: NDArray[np.int64]
    ) -> float:
        """Train on the mini-batches between the row numbers `bounds` with one all-reduce. Return the summed loss."""
        kernels = self._kernels
        weights = self.weights
        products = kernels.compute_scores_and_gram_matrix(shard.csr, weights, bounds, self._scratch)
        rows = int(bounds[-1] - bounds[0])
        nonzeros_per_row = shard.num_nonzeros / len(shard.positions)
        row_pairs = len(products) - rows * weights.shape[1]
        add_simulated_op_time(unrolled_updates_cost(self._problem, rows, row_pairs, nonzeros_per_row))
        # Each rank has summed over its own features only.
        self._all_reduce_in_place(products, self._within_replica)
        loss = kernels.run_sgd_from_gram_matrix(shard.csr, shard.targets, weights, tuple(rule), scale, bounds, products)
        return float(loss)

    def _all_reduce_in_place(self, values: NDArray[np.float64], group: dist.ProcessGroup) -> None:
        if group.size() > 1 and values.size:
            message = torch.from_numpy(values).to(self._ctx.device)
            dist.all_reduce(message, group=group)
            if not message.is_cpu:  # on the CPU, the tensor shares its memory with the array
                values[:] = message.numpy(force=True)

    def _gather_weights(self) -> NDArray[np.float64]:
        weights = np.zeros((self._problem.num_columns, self._problem.num_outputs))
        weights[self._columns] = self.weights
        self._all_reduce_in_place(weights, self._within_replica)
        return weights


def unrolled_updates_cost(
    problem: SparseLinearProblem, rows: float, row_pairs: float, nonzeros_per_row: float
) -> OpCost:
    """Return the CPU work of SGD on `rows` samples, with `row_pairs` dot products between them."""
    updates = rows * problem.num_outputs * (2 * nonzeros_per_row + count_loss_multiply_adds(problem.loss))
    gram_matrix = row_pairs * (nonzeros_per_row + problem.num_outputs)
    return compiled_cpu_loop_cost(updates + gram_matrix)


def _all_reduce_seconds(placement: Placement, groups: NDArray[np.int64], numel: float) -> float:
    """Return the time of concurrent float64 all-reduces, one among the ranks of each row of `groups`."""
    if groups.shape[1] == 1:
        return 0.0
    group = placement.subgroup(groups[0].tolist(), groups.tolist())
    seconds, _ = native_collective_cost(group, "all_reduce", 8 * math.ceil(numel), 8)
    return seconds
