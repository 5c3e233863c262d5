"""The base class of workers that train a sparse linear model with compiled loops on the CPU."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.common.op_cost import OpCost
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.splits import shard_range
from geartrain.core.strategy_api import Batches, Context, StepResult, StrategyError, Task, Worker
from geartrain.papers.shared.optional_imports import import_from_extra
from geartrain.papers.shared.sparse_linear.data import LabeledMatrix
from geartrain.papers.shared.sparse_linear.model import LINEAR_LOSSES
from geartrain.papers.shared.sparse_linear.task import FixedOrderRowBatches, SparseLinearProblem, SparseLinearTask
from geartrain.simulator.compute.host_work import compiled_cpu_loop_cost, count_row_multiply_adds

_MULTIPLY_ADDS_PER_LOGISTIC_LOSS = 7  # the time of an exponential and a logarithm
_SMALLEST_WEIGHT_SCALE = 1e-250
_NO_FEATURES = (np.empty(0, np.uint64), np.empty(0, np.uint32), np.empty(0))
_NO_WEIGHTS = np.empty((0, 0))

CsrArrays = tuple[NDArray[Any], NDArray[Any], NDArray[Any]]


def import_sgd_kernels() -> Any:
    """Return the module of compiled SGD loops. Raises `TaskError` if Numba is not installed."""
    return import_from_extra("geartrain.papers.shared.sparse_linear.sgd_kernels", "linear")


def count_loss_multiply_adds(loss: str) -> int:
    """Return the CPU cost of evaluating the loss of one score, and its derivatives."""
    return _MULTIPLY_ADDS_PER_LOGISTIC_LOSS if loss == "logistic" else 1


def per_sample_sgd_cost(problem: SparseLinearProblem, samples: float, nonzeros: float, width: int) -> OpCost:
    """Return the CPU work of the kernel `run_per_sample_sgd` on weights with `width` columns."""
    losses = samples * problem.num_outputs * count_loss_multiply_adds(problem.loss)
    return compiled_cpu_loop_cost(losses + count_row_multiply_adds(2 * nonzeros, width))


class SgdHyperparameters(NamedTuple):
    """SGD settings of a linear model: the loss function's index, the learning rate and the weight decay factor.

    An update multiplies the weights by `decay = 1 - lr * weight_decay`. To keep updates sparse, the kernels track that
    product as one scale, and the worker applies it to the weights after the batch.
    """

    loss: int
    lr: float
    decay: float

    def cumulative_weight_decay(self, num_updates: int) -> float:
        """Return the total weight decay factor of `num_updates` updates. Raises `StrategyError` if it underflows."""
        if self.decay <= 0 or self.decay**num_updates < _SMALLEST_WEIGHT_SCALE:
            raise StrategyError(
                f"lr * l2 = {1 - self.decay:g} erases the weights within one batch; lower l2, lr or the batch size"
            )
        return self.decay**num_updates


@dataclass(frozen=True)
class SparseBatchShard:
    """The samples and features of a global batch on which a worker trains between two synchronizations.

    Attributes:
        csr: `(indptr, indices, values)` of the features.
        targets: Shape `(samples, outputs)`.
        positions: The positions of the rows within the global batch.
        global_batch_size: The samples of all workers together.
        columns: The weight column that each index in `csr` stands for, if the indices were renumbered.
        rare_csr: Features that `csr` leaves out, with their own indices. SGD updates the worker's `weights` for them.
    """

    csr: CsrArrays
    targets: NDArray[np.float64]
    positions: range
    global_batch_size: int
    columns: NDArray[np.int64] | None = None
    rare_csr: CsrArrays | None = None

    @property
    def num_nonzeros(self) -> int:
        return len(self.csr[2])


class SparseLinearWorker(Worker):
    """Base class of workers that hold one shard of the samples and features, and the weights of those features.

    Consecutive ranks share their samples, and take every `feature_shards`-th feature.

    Attributes:
        weights: Shape `(local columns, outputs)`. The intercept is the weight of a constant last feature.
        shards: This worker's parts of each batch of an epoch.
    """

    def __init__(self, ctx: Context, task: Task, feature_shards: int = 1) -> None:
        self._ctx = ctx
        self._feature_shards = feature_shards
        self._problem = task.unwrap(SparseLinearTask).problem
        self._kernels = import_sgd_kernels()
        self._columns = slice(ctx.rank % feature_shards, None, feature_shards)
        self.model = task.build_model(ctx.seed)
        self._optimizer = OptimizerStep(task, self.model)  # for its hyperparameters and its schedule
        self.weights = self._local_weights_from_model()
        self.shards: list[list[SparseBatchShard]] = []

    def _local_weights_from_model(self) -> NDArray[np.float64]:
        weights = np.column_stack([parameter.detach().numpy() for parameter in self.model.parameters()])
        return np.ascontiguousarray(weights.T[self._columns])

    def prepare_data(self, batches: Batches) -> None:
        assert isinstance(batches, FixedOrderRowBatches)
        data = self._problem.source.load(cache=False)
        for index in range(batches.batches_per_epoch):
            self.shards.append(list(self._extract_local_batch_shards(data, batches.global_batch_rows(index))))

    def _extract_local_batch_shards(
        self, data: LabeledMatrix, batch_rows: NDArray[np.int64]
    ) -> Iterator[SparseBatchShard]:
        from scipy import sparse  # slow to import

        position_ranges = self._local_sample_ranges(len(batch_rows))
        rows = np.concatenate([batch_rows[positions.start : positions.stop] for positions in position_ranges])
        matrix = data.features[rows]
        targets = self._problem.encode_labels(data.labels[rows])
        if self._problem.fit_intercept:
            matrix = sparse.hstack([matrix, sparse.csr_array(np.ones((len(rows), 1)))], format="csr")
        start = 0
        for positions in position_ranges:
            stop = start + len(positions)
            part = matrix[start:stop, self._columns]
            # The kernels are compiled for exactly these dtypes.
            csr = (part.indptr.astype(np.uint64), part.indices.astype(np.uint32), part.data)
            yield SparseBatchShard(csr, targets[start:stop], positions, len(batch_rows))
            start = stop

    @abstractmethod
    def _local_sample_ranges(self, global_batch_size: int) -> list[range]:
        """Return the positions of this worker's samples in a global batch, one range per synchronization."""

    def step(self, batches: Batches) -> StepResult:
        assert isinstance(batches, FixedOrderRowBatches)
        if not self.shards:
            self.prepare_data(batches)
        options = self._optimizer.optimizer.param_groups[0]
        lr = float(options["lr"])
        loss_index = list(LINEAR_LOSSES).index(self._problem.loss)
        rule = SgdHyperparameters(loss_index, lr, decay=1 - lr * options["weight_decay"])
        shards = self.shards[batches.advance_batch_index()]
        total_loss = self._train_on_batch(shards, rule)
        self._optimizer.advance_lr_schedule()
        samples = sum(len(shard.positions) for shard in shards)
        counted = shard_range(samples, self._feature_shards, self._columns.start)  # count shared samples once
        mean_loss = total_loss / samples if samples else None
        return StepResult(mean_loss, len(counted))

    @abstractmethod
    def _train_on_batch(self, shards: list[SparseBatchShard], rule: SgdHyperparameters) -> float:
        """Train on `shards`, synchronize with the other workers, and return the sum of the samples' losses."""

    def _run_per_sample_sgd(
        self, shard: SparseBatchShard, weights: NDArray[np.float64], rule: SgdHyperparameters, scale: float = 1.0
    ) -> float:
        """Call the kernel `run_per_sample_sgd`, and advance a simulated clock by its estimated time."""
        problem = self._problem
        add_simulated_op_time(per_sample_sgd_cost(problem, len(shard.positions), shard.num_nonzeros, weights.shape[1]))
        rare_csr = _NO_FEATURES
        rare_weights = _NO_WEIGHTS
        if shard.rare_csr is not None:
            rare_csr = shard.rare_csr
            rare_weights = self.weights
            add_simulated_op_time(per_sample_sgd_cost(problem, 0, len(rare_csr[2]), problem.num_outputs))
        kernel = self._kernels.run_per_sample_sgd
        return float(kernel(shard.csr, shard.targets, weights, tuple(rule), scale, rare_csr, rare_weights))

    def _scale_weights(self, factor: float) -> None:
        if factor != 1:
            self.weights *= factor
            add_simulated_op_time(compiled_cpu_loop_cost(0, self.weights.size))

    def _gather_weights(self) -> NDArray[np.float64]:
        """Gather the linear model's full weight matrix from the feature shards. All workers must call this."""
        return self.weights

    @property
    def nonfinite_flag_param(self) -> Tensor:
        if self.weights.size == 0:  # there are more feature shards than features
            return torch.zeros(1)
        return torch.from_numpy(self.weights)

    def gather_full_model(self) -> None:
        weight_and_bias = np.hsplit(self._gather_weights().T, [self._problem.num_features])
        # Not strict, since a model without an intercept has no bias.
        for parameter, values in zip(self.model.parameters(), weight_and_bias, strict=False):
            parameter.detach().numpy()[:] = values.reshape(parameter.shape)

    def model_state_dict(self) -> dict[str, Any]:
        self.gather_full_model()
        return self.model.state_dict()

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model_state_dict(), "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        self.weights[:] = self._local_weights_from_model()
