"""SymSGD: parallel SGD for linear models that reconstructs the result of sequential SGD."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import DTypeLike, NDArray

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import Count, Range
from geartrain.core.splits import shard_range
from geartrain.core.strategy import Paper, Requirements, TrainingEffect
from geartrain.core.strategy_api import Batches, Context, Task, Worker
from geartrain.papers.shared.shared_machine import SharedMachine
from geartrain.papers.shared.sparse_linear.model import QUADRATIC_LOSSES
from geartrain.papers.shared.sparse_linear.strategy import SparseLinearStrategy
from geartrain.papers.shared.sparse_linear.task import SparseLinearProblem, SparseLinearTask
from geartrain.papers.shared.sparse_linear.worker import (
    CsrArrays,
    SgdHyperparameters,
    SparseBatchShard,
    SparseLinearWorker,
)
from geartrain.simulator.compute.host_work import compiled_cpu_loop_cost, count_row_multiply_adds

_DEFAULT_PROJECTION_DIM = 8  # the paper uses 7 to 15
_MAX_FULL_JACOBIAN_BYTES = 2**30

_NUM_PROJECTION_OFFSETS = 4096

# For the simulated clock, in multiply-adds that take as long. They are fitted to a profile of two real workers.
_MULTIPLY_ADDS_PER_RUN = 20_000  # Python's calls and the semaphores around one run of SGD
_MULTIPLY_ADDS_PER_COMBINATION = 2_000  # Python's calls for one result
_MULTIPLY_ADDS_PER_COMBINED_WEIGHT = 2  # moving it between the caches of two cores


@dataclass(frozen=True, kw_only=True)
class SymSGD(SparseLinearStrategy):
    """Workers run per-sample SGD from the same weights, then correct their results as if they had run in turn.

        in parallel:    local[r] <- SGD from w0 on worker r's samples;  J[r] <- d local[r] / d w0
        in rank order:  w <- local[r] + J[r] (w - w0)

        asynchronous:   a worker applies the second line as soon as it has finished the first, under a lock;
                        it updates rare features directly in w, without the lock (HOGWILD!)

    One Jacobian J (the paper's model combiner) serves all classes. With a squared loss and the full J, the result is
    that of sequential SGD. With logistic loss it holds to first order for two classes, and for more classes J is built
    from their mean curvature. With hinge loss J is the identity, so the workers' updates are added.

    Args:
        combiner: "projected": an unbiased random estimate of J. "full": J itself, for few features. "identity": add
            the updates without a correction.
        projection_dim: columns of the random projection. The variance of the estimate is inversely proportional to it.
        period: maximum number of samples per worker before the results are combined. Default: estimated from the
            data and the learning rate, so that the errors of the combiner do not grow.
        asynchronous: workers wait for each other only between batches. A feature is rare if it occurs at most once
            per period on average. All workers must be on one machine, and real runs do not repeat exactly.

    Costs `projection_dim / classes` times the arithmetic of SGD on top of it. If all workers are on one
    machine, they share the weights in memory, and each combines some of the classes. Otherwise the changed weights pass
    through the workers in turn, and the last one broadcasts them.

    Use it for many classes and dense features, if the model should converge as on one worker. With sparse features,
    `asynchronous` is its fastest form, but one worker may be faster still. With two classes, one worker is faster than
    two. If the loss rises, lower `period`.

    Example:
        >>> str(SymSGD(combiner="full"))
        'symsgd:combiner=full'
    """

    name = "symsgd"
    summary = "sparse linear models: parallel SGD, corrected to follow sequential SGD"
    paper = Paper(
        title="Parallel Stochastic Gradient Descent with Sound Combiners",
        authors="Saeed Maleki, Madanlal Musuvathi and Todd Mytkowicz",
        year=2017,
        venue="arXiv 1705.08030",
        section="the synchronous algorithm of the ICLR submission; the rare features of the authors' code in ML.NET; "
        "the first-order combiner and the asynchronous algorithm are recalled",
    )

    combiner: Literal["projected", "full", "identity"] = "projected"
    projection_dim: Annotated[int, Range(1, 1024)] = _DEFAULT_PROJECTION_DIM
    period: Count | None = None
    asynchronous: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.projection_dim != _DEFAULT_PROJECTION_DIM and self.combiner != "projected":
            raise StrategyError(f"symsgd: projection_dim has no effect with combiner={self.combiner}; leave it out")

    @property
    def effect(self) -> TrainingEffect:
        return "asynchronous" if self.asynchronous else "local"

    @property
    def requirements(self) -> Requirements:
        return Requirements(one_machine=self.asynchronous)

    def tracks_jacobian(self, problem: SparseLinearProblem) -> bool:
        """Return whether the workers track a Jacobian. Otherwise it is taken to be the identity."""
        return self.combiner != "identity" and problem.loss != "hinge"

    def estimate_max_stable_sync_period(self, problem: SparseLinearProblem, lr: float, num_workers: int) -> int:
        """Return the samples per worker at which the error of merging parallel SGD runs about equals the update."""
        has_full_jacobian = self.combiner == "full" or problem.num_columns <= self.projection_dim
        is_exact = problem.loss in QUADRATIC_LOSSES and self.tracks_jacobian(problem) and has_full_jacobian
        if num_workers == 1 or is_exact:
            return problem.num_samples

        curvature = 1.0
        largest_curvature = 1.0
        if problem.loss == "logistic":  # its curvature is p (1 - p), where p is the predicted probability
            mean_share = 1 / max(problem.num_outputs, 2)
            largest_share = min(problem.largest_class_share, 0.5)
            curvature = mean_share * (1 - mean_share)
            largest_curvature = largest_share * (1 - largest_share)
        tracked_curvature = curvature if self.tracks_jacobian(problem) else 0.0

        periods = np.arange(1.0, problem.num_samples + 1)
        # J - I is about -lr * curvature * sum(outer(x, x)) over the samples. Its norm follows from their dot products.
        shared_part = periods**2 * problem.pair_overlap
        own_part = periods * problem.self_overlap
        # The variances of the workers' projections add up.
        variance = (num_workers - 1) * tracked_curvature**2 * (shared_part + own_part) / self.projection_dim
        # So do the corrections that J leaves out, in the directions that the workers share.
        squared_bias = ((num_workers - 1) * (largest_curvature - tracked_curvature)) ** 2 * shared_part
        # The error grows with the period, so the number of stable periods is also the longest.
        is_stable = lr**2 * (variance + squared_bias) <= 1
        return max(1, int(np.count_nonzero(is_stable)))

    def check_task(self, task: Task, num_workers: int) -> None:
        problem = task.unwrap(SparseLinearTask).problem
        nbytes = 2 * 8 * problem.num_columns**2  # the Jacobian, and the identity in place of a projection
        is_full = self.combiner == "full" and self.tracks_jacobian(problem)
        if is_full and num_workers > 1 and nbytes > _MAX_FULL_JACOBIAN_BYTES:
            raise StrategyError(
                f"symsgd: combiner=full needs up to {nbytes / 2**30:,.1f} GiB per worker for "
                f"{problem.num_features:,} features; use combiner=projected"
            )
        super().check_task(task, num_workers)

    def bind(self, ctx: Context, task: Task) -> Worker:
        machine = None
        if ctx.num_workers > 1 and (self.asynchronous or ctx.workers_share_machine):
            machine = SharedMachine(ctx, "symsgd", "asynchronous")
        return SymSGDWorker(ctx, task, self, machine)


def sample_sparse_projection(rng: np.random.Generator, rows: int, columns: int) -> NDArray[np.float64]:
    """Return a random matrix `A` for which `A @ A.T` is the identity on average (Achlioptas 2003)."""
    values = math.sqrt(3 / columns) * np.array([-1.0, 0, 0, 0, 0, 1])
    return rng.choice(values, (rows, columns))


@dataclass(frozen=True)
class _LocalResult:
    """The buffers for one worker's run of SGD. The kernel `combine_local_result` describes them.

    Attributes:
        num_features: One integer: how many of the `features` the run touched.
    """

    num_features: NDArray[np.int64]
    features: NDArray[np.int64]
    initial: NDArray[np.float64]
    local: NDArray[np.float64]
    projection: NDArray[np.float64]


def _select_entries(csr: CsrArrays, is_selected: NDArray[np.bool_]) -> CsrArrays:
    indptr, indices, values = csr
    num_selected_before = np.concatenate([[0], np.cumsum(is_selected)]).astype(np.uint64)
    return num_selected_before[indptr], indices[is_selected], values[is_selected]


def _separate_rare_features(shard: SparseBatchShard, is_rare: NDArray[np.bool_]) -> SparseBatchShard:
    is_rare_entry = is_rare[shard.csr[1]]
    frequent_csr = _select_entries(shard.csr, ~is_rare_entry)
    return replace(shard, csr=frequent_csr, rare_csr=_select_entries(shard.csr, is_rare_entry))


def _drop_empty_columns(shard: SparseBatchShard) -> SparseBatchShard:
    indptr, indices, values = shard.csr
    columns, renumbered = np.unique(indices, return_inverse=True)
    return replace(shard, csr=(indptr, renumbered.astype(np.uint32), values), columns=columns.astype(np.int64))


class SymSGDWorker(SparseLinearWorker):
    """Runs local SGD on a linear model and merges the workers' results to match sequential SGD.

    Jacobians and messages cover only the features that occur in the batch.

    Args:
        machine: Through which the workers share the weights, or None if they send messages.
    """

    def __init__(self, ctx: Context, task: Task, options: SymSGD, machine: SharedMachine | None) -> None:
        super().__init__(ctx, task)
        self._options = options
        self._machine = machine
        if options.period:
            self._period = options.period
        else:
            base_lr = self._optimizer.optimizer.defaults["lr"] * task.lr_scale
            self._period = options.estimate_max_stable_sync_period(self._problem, base_lr, ctx.num_workers)
        self._projection_rows = np.empty((0, 0))
        self._results: dict[int, _LocalResult] = {}  # by rank, for all results that this worker combines
        self._combined_outputs = range(self._problem.num_outputs)
        self._shares_results = machine is not None and not options.asynchronous
        if self._shares_results:
            self._combined_outputs = shard_range(self._problem.num_outputs, ctx.num_workers, ctx.rank)
        if machine is not None:
            with untimed():
                shared = machine.zeros_like(torch.from_numpy(self.weights)).numpy()
            shared[:] = self.weights
            self.weights = shared
            machine.barrier()  # or a slow worker could overwrite a checkpoint that another has loaded

    @untimed()
    def _allocate_for_results(self, shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
        """Return zeros, which are the same memory on all workers if they read each other's results."""
        zeros = np.zeros(shape, dtype)
        if self._machine is not None and self._shares_results:
            return self._machine.zeros_like(torch.from_numpy(zeros)).numpy()
        return zeros

    def _local_sample_ranges(self, global_batch_size: int) -> list[range]:
        num_workers = self._ctx.num_workers
        num_rounds = math.ceil(global_batch_size / (num_workers * self._period))
        # The workers take consecutive parts in turn, so that combining in rank order follows the batch's order.
        num_parts = num_workers * num_rounds
        own_parts = range(self._ctx.rank, num_parts, num_workers)
        return [shard_range(global_batch_size, num_parts, part) for part in own_parts]

    def prepare_data(self, batches: Batches) -> None:
        super().prepare_data(batches)
        ctx = self._ctx
        if ctx.num_workers == 1:
            return
        is_rare = self._find_rare_features() if self._options.asynchronous else None
        most_features = 0
        for shards in self.shards:
            for index, shard in enumerate(shards):
                if is_rare is not None:
                    shard = _separate_rare_features(shard, is_rare)
                shards[index] = _drop_empty_columns(shard)
                most_features = max(most_features, len(np.asarray(shards[index].columns)))
        largest = torch.tensor([most_features], device=ctx.device)
        dist.all_reduce(largest, dist.ReduceOp.MAX, group=ctx.workers)
        self._allocate_results(int(largest))
        where = "through messages" if self._machine is None else "in shared memory"
        self.notes = (f"results were combined {where} every {len(self.shards[0][0].positions)} samples per worker",)

    def _find_rare_features(self) -> NDArray[np.bool_]:
        """Return whether each feature occurs at most once per run of SGD, on average over all workers."""
        indices = [shard.csr[1] for shards in self.shards for shard in shards]
        own_counts = np.bincount(np.concatenate(indices), minlength=self._problem.num_columns)
        counts = torch.from_numpy(own_counts).to(self._ctx.device)
        dist.all_reduce(counts, group=self._ctx.workers)
        return counts.numpy(force=True) <= len(indices) * self._ctx.num_workers

    def _allocate_results(self, max_features: int) -> None:
        ctx = self._ctx
        options = self._options
        if not options.tracks_jacobian(self._problem):
            num_columns = 0
        elif options.combiner == "full":
            num_columns = max_features
        else:
            num_columns = options.projection_dim
            # Drawing a projection takes longer than SGD itself, so each run uses a random window of these rows.
            rng = np.random.default_rng([ctx.seed, ctx.rank])
            self._projection_rows = sample_sparse_projection(rng, max_features + _NUM_PROJECTION_OFFSETS, num_columns)

        num_outputs = self._problem.num_outputs
        ranks = range(ctx.num_workers) if self._shares_results else range(ctx.rank, ctx.rank + 1)
        indices = self._allocate_for_results((len(ranks), 1 + max_features), np.int64)
        values = self._allocate_for_results((len(ranks), 2 * max_features * (num_outputs + num_columns)), np.float64)
        for slot, rank in enumerate(ranks):
            # In rank order, no worker comes before rank 0, so its result needs no correction.
            own_columns = num_columns if rank > 0 or options.asynchronous else 0
            matrices = []
            start = 0
            for width in (num_outputs, num_outputs + own_columns, own_columns):
                matrices.append(values[slot, start : start + max_features * width].reshape(max_features, width))
                start += max_features * width
            self._results[rank] = _LocalResult(indices[slot, :1], indices[slot, 1:], *matrices)

    def _train_on_batch(self, shards: list[SparseBatchShard], rule: SgdHyperparameters) -> float:
        total_decay = rule.cumulative_weight_decay(shards[0].global_batch_size)
        machine = self._machine
        if machine is not None:
            machine.barrier()  # nobody still reads the weights for an evaluation or a checkpoint
        with untimed():
            offsets = torch.randint(_NUM_PROJECTION_OFFSETS, (len(shards),)).tolist()  # seeded per step and rank
        loss = 0.0
        for shard, offset in zip(shards, offsets, strict=True):
            # Weight decay is deferred to the end of the batch, so a shard starts with that of the samples before it.
            scale = rule.cumulative_weight_decay(shard.positions.start)
            if shard.columns is None:  # a single worker has nothing to combine
                loss += self._run_per_sample_sgd(shard, self.weights, rule, scale)
                continue
            local = self._start_local_run(shard.columns, offset)
            loss += self._run_per_sample_sgd(shard, local, rule, scale)
            if machine is None:
                self._combine_through_messages(shard.columns)
            elif self._options.asynchronous:
                with machine.lock():
                    self._combine_results()
            else:
                machine.barrier()  # all results are complete, and nobody reads the weights
                self._combine_results()
                machine.barrier()  # all outputs are combined, and nobody reads the results
        if machine is not None and self._options.asynchronous:
            machine.barrier()
        self._scale_weights(total_decay)
        return loss

    def _scale_weights(self, factor: float) -> None:
        if self._machine is None:
            super()._scale_weights(factor)
        elif factor != 1:
            rows = shard_range(len(self.weights), self._ctx.num_workers, self._ctx.rank)
            own_weights = self.weights[rows.start : rows.stop]
            own_weights *= factor
            add_simulated_op_time(compiled_cpu_loop_cost(0, own_weights.size))
            self._machine.barrier()

    def _start_local_run(self, features: NDArray[np.int64], projection_offset: int) -> NDArray[np.float64]:
        """Copy the weights of `features` into this worker's buffers, and return the matrix for SGD to update."""
        result = self._results[self._ctx.rank]
        count = len(features)
        result.num_features[0] = count
        result.features[:count] = features
        num_columns = result.projection.shape[1]
        if count <= num_columns:
            result.projection[:count] = np.eye(count, num_columns)
        elif num_columns > 0:
            result.projection[:count] = self._projection_rows[projection_offset : projection_offset + count]
        self._kernels.start_local_run(self.weights, features, result.initial, result.local, result.projection)
        # The weights come from the cache of the core that wrote them last.
        add_simulated_op_time(compiled_cpu_loop_cost(_MULTIPLY_ADDS_PER_RUN + count, 2 * count * result.local.shape[1]))
        return result.local

    def _combine_results(self) -> None:
        """Apply the results that this worker can see to the outputs that it combines, in rank order."""
        outputs = self._combined_outputs
        if len(outputs) == 0:  # there are more workers than outputs
            return
        multiply_adds = 0.0
        for result in self._results.values():
            features = result.features[: result.num_features[0]]
            self._kernels.combine_local_result(
                self.weights, features, result.initial, result.local, result.projection, outputs.start, len(outputs)
            )
            num_rows = len(features) * (1 + 2 * result.projection.shape[1])
            multiply_adds += _MULTIPLY_ADDS_PER_COMBINATION + count_row_multiply_adds(num_rows, len(outputs))
            multiply_adds += _MULTIPLY_ADDS_PER_COMBINED_WEIGHT * len(features) * len(outputs)
        add_simulated_op_time(compiled_cpu_loop_cost(multiply_adds))

    def _combine_through_messages(self, features: NDArray[np.int64]) -> None:
        changed = features
        if self._ctx.rank > 0:
            # Wait for the combined result of all earlier ranks.
            received = self._receive_weights(dist.recv, self._ctx.rank - 1)
            is_new = np.isin(features, received, invert=True, kind="table")
            changed = np.concatenate([received, features[is_new]])
            add_simulated_op_time(compiled_cpu_loop_cost(len(changed)))
        self._combine_results()
        self._send_weights_to_next_rank(changed)

    def _send_weights_to_next_rank(self, features: NDArray[np.int64]) -> None:
        """Send the weights of `features` to the next rank, and take the final weights from the last rank."""
        ctx = self._ctx
        last_rank = self._ctx.num_workers - 1
        # The first column holds the features' indices, which float64 represents exactly.
        payload = np.column_stack([features, self.weights[features]])
        add_simulated_op_time(compiled_cpu_loop_cost(len(features), payload.size))
        for array in (np.array([len(features)]), payload):  # the size first, which the receiver cannot know
            message = torch.from_numpy(array).to(ctx.device)
            if ctx.rank == last_rank:
                dist.broadcast(message, group=ctx.workers, group_src=last_rank)
            else:
                dist.send(message, group=ctx.workers, group_dst=ctx.rank + 1)
        if ctx.rank != last_rank:
            self._receive_weights(dist.broadcast, last_rank)

    def _receive_weights(self, receive: Any, source: int) -> NDArray[np.int64]:
        """Receive changed weights with `dist.recv` or `dist.broadcast`, store them, and return their features."""
        ctx = self._ctx
        count = torch.empty(1, dtype=torch.long, device=ctx.device)
        receive(count, group=ctx.workers, group_src=source)
        message = torch.empty(int(count), 1 + self._problem.num_outputs, dtype=torch.float64, device=ctx.device)
        receive(message, group=ctx.workers, group_src=source)
        payload = message.numpy(force=True)
        features: NDArray[np.int64] = payload[:, 0].astype(np.int64)
        self.weights[features] = payload[:, 1:]
        add_simulated_op_time(compiled_cpu_loop_cost(len(features), payload.size))
        return features
