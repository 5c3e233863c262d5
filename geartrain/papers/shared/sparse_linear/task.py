"""`SparseLinearTask`: a linear model on a SciPy sparse matrix or a LIBSVM file."""

from __future__ import annotations

import json
import math
import reprlib
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.core.splits import shard_range
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.kind import TaskKind
from geartrain.papers.shared.sparse_linear.data import LabeledMatrixSource
from geartrain.papers.shared.sparse_linear.model import (
    LINEAR_LOSSES,
    QUADRATIC_LOSSES,
    SparseLinearModel,
    scipy_to_sparse_tensor,
)

SPARSE_LINEAR_TASKS = TaskKind(
    description="a sparse linear task",
    example="sparse-linear:train=FILE or a geartrain.SparseLinearTask",
    strategies=("hybridsgd", "symsgd"),
)

_MIN_DEFAULT_BATCH = 1024
_MAX_DEFAULT_BATCH = 65536


class SparseLinearProblem:
    """The training data, sizes and loss of a `SparseLinearTask`, which describes the arguments.

    Attributes:
        classes: The sorted class labels, or None for regression.
        num_columns, nonzeros_per_sample: Of the feature matrix, with a constant last column for the intercept.
        default_lr: A learning rate for single samples, scaled by the norms of the rows.
        self_overlap, pair_overlap: The mean squared dot product of a row with itself, and with another row.
        largest_class_share: The share of the samples that are in the most frequent class, or 1 for regression.
    """

    def __init__(self, train_data: Any, loss: str, fit_intercept: bool, shuffle: bool) -> None:
        self.source = LabeledMatrixSource(train_data, "train_data")
        self.loss = loss
        self.fit_intercept = fit_intercept
        self.shuffle = shuffle
        data = self.source.load()
        self.classes = _unique_class_labels(data.labels, loss)
        self.num_outputs = 1 if self.classes is None or len(self.classes) == 2 else len(self.classes)
        self.num_samples: int = data.features.shape[0]
        self.num_features: int = data.features.shape[1]
        self.num_columns = self.num_features + fit_intercept
        self.nonzeros_per_sample: float = data.features.nnz / self.num_samples + fit_intercept
        squared_row_norms = data.features.power(2).sum(axis=1) + fit_intercept
        self.default_lr = _default_learning_rate(squared_row_norms, loss)
        self.self_overlap = float(np.mean(squared_row_norms**2))
        self.pair_overlap = float(np.mean((_sample_row_dot_products(data.features) + fit_intercept) ** 2))
        self.largest_class_share = 1.0
        if self.classes is not None:
            self.largest_class_share = float(np.unique(data.labels, return_counts=True)[1].max() / self.num_samples)

    def encode_labels(self, labels: NDArray[Any]) -> NDArray[np.float64]:
        """Return targets of shape `(samples, outputs)`: the regression values, or 1 for the class and -1 otherwise."""
        if self.classes is None:
            return labels.astype(np.float64)[:, None]
        return np.where(labels[:, None] == self.classes[-self.num_outputs :], 1.0, -1.0)


def _sample_row_dot_products(features: Any, count: int = 8192) -> NDArray[np.float64]:
    """Return the dot products of up to `count` random pairs of rows of a sparse matrix."""
    rows = np.random.default_rng(0).permutation(features.shape[0])[:count]
    return np.asarray(features[rows].multiply(features[np.roll(rows, 1)]).sum(axis=1))


def _unique_class_labels(labels: NDArray[Any], loss: str) -> NDArray[Any] | None:
    if loss == "squared":
        if labels.dtype.kind not in "biuf":
            raise TaskError(f"squared loss needs numbers, but y is {labels.dtype}; use loss=logistic for classes")
        return None
    classes: NDArray[Any] = np.unique(labels)
    if len(classes) < 2:
        raise TaskError(f"all training labels are {classes[0]}; give at least two classes")
    if classes.dtype.kind == "f" and (classes % 1).any():
        raise TaskError(f"{loss} loss needs classes, but y has fractions; use loss=squared for regression")
    return classes


def _default_learning_rate(squared_row_norms: NDArray[np.float64], loss: str) -> float:
    if not squared_row_norms.any():
        raise TaskError("all features of train_data are zero; give some nonzero values")
    if loss in QUADRATIC_LOSSES:  # an update amplifies errors if lr * |x|^2 > 2
        return float(min(0.1 / squared_row_norms.mean(), 1 / squared_row_norms.max()))
    return float((0.5 if loss == "logistic" else 0.1) / squared_row_norms.mean())


def _default_batch_per_worker(decay_per_update: float) -> int:
    """Return a local batch size that amortizes an all-reduce, capped so that weight decay within a batch is small."""
    if decay_per_update * _MAX_DEFAULT_BATCH <= 1:
        return _MAX_DEFAULT_BATCH
    return max(_MIN_DEFAULT_BATCH, round(1 / decay_per_update))


class FixedOrderRowBatches(Batches):
    """One worker's batches of matrix rows. All epochs use the same order, so a worker needs only its own rows.

    The last batch of an epoch may be smaller than `batch`.
    """

    def __init__(self, problem: SparseLinearProblem, rank: int, num_workers: int, batch: int, seed: int) -> None:
        self._problem = problem
        self._rank = rank
        self._num_workers = num_workers
        self._batch = batch
        self._seed = seed
        self.batches_per_epoch = math.ceil(problem.num_samples / batch)
        self.num_taken = 0

    @cached_property
    def _row_order(self) -> NDArray[np.int64]:
        count = self._problem.num_samples
        return np.random.default_rng(self._seed).permutation(count) if self._problem.shuffle else np.arange(count)

    def global_batch_rows(self, index: int) -> NDArray[np.int64]:
        """Return the row numbers of an epoch's `index`-th global batch."""
        return self._row_order[index * self._batch : (index + 1) * self._batch]

    def advance_batch_index(self) -> int:
        """Advance by one batch without loading it, and return its index within the epoch."""
        self.num_taken += 1
        return (self.num_taken - 1) % self.batches_per_epoch

    def take(self, num_samples: int | None = None) -> Batch:
        if num_samples is not None:
            raise TaskError("a sparse linear task has fixed batches; call take() without a size")
        data = self._problem.source.load()
        global_rows = self.global_batch_rows(self.advance_batch_index())
        rows = global_rows[shard_range(len(global_rows), self._num_workers, self._rank)]
        targets = torch.from_numpy(self._problem.encode_labels(data.labels[rows]))
        return Batch.pair(scipy_to_sparse_tensor(data.features[rows]), targets, len(rows) / len(global_rows))

    def state_dict(self) -> dict[str, Any]:
        return {"num_taken": self.num_taken, "num_samples": self._problem.num_samples}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["num_samples"] != self._problem.num_samples:
            raise TaskError(
                f"the checkpoint is from a run on {state['num_samples']} samples, not {self._problem.num_samples}; "
                "resume with the same data"
            )
        self.num_taken = int(state["num_taken"])


class SparseLinearTask(Task):
    """Fit a linear model to sparse features with SGD. Needs the extra `linear`.

        task = gt.SparseLinearTask((X, y), eval_data=(X_test, y_test), loss="hinge")

    `symsgd` and `hybridsgd` update the weights after every sample; a step covers one batch, by default an epoch
    or at most 65,536 samples per worker. The trained model has `weight`, `bias`, `classes` and `predict(X)`.

    Args:
        train_data: A pair of a SciPy sparse matrix and its labels, the path of a LIBSVM file, or a function that
            returns either. Index i in a file is column i.
        eval_data: Held-out data in one of the same forms.
        loss: "squared" for regression. For classes: "logistic", "hinge", or "squared_margin", which is least squares
            with the targets -1 and 1. More than two classes are trained one-vs-rest.
        lr: The learning rate. Default: 0.5 for logistic loss, else at most 0.1, over the mean squared norm of a row.
        l2: Weight decay, like scikit-learn's `alpha`. It also applies to the intercept.
        fit_intercept: Whether the model has a bias.
        shuffle: Whether to shuffle the samples once, before the first epoch.
        lr_scheduler, name: See `Task`. The scheduler advances once per batch.

    Raises:
        TaskError: If the data is malformed or does not fit the loss.
    """

    name = "linear"
    kind = SPARSE_LINEAR_TASKS
    problem: SparseLinearProblem
    _eval_source: LabeledMatrixSource | None

    def __init__(
        self,
        train_data: Any,
        *,
        eval_data: Any = None,
        loss: str = "logistic",
        lr: float | None = None,
        l2: float = 0.0,
        fit_intercept: bool = True,
        shuffle: bool = True,
        lr_scheduler: Callable[[Optimizer], LRScheduler] | None = None,
        name: str | None = None,
    ) -> None:
        if loss not in LINEAR_LOSSES:
            raise UnknownNameError("loss", loss, LINEAR_LOSSES)
        problem = SparseLinearProblem(train_data, loss, fit_intercept, shuffle)
        learning_rate = problem.default_lr if lr is None else lr
        if not (learning_rate > 0 and 0 <= learning_rate * l2 < 1):
            raise TaskError(f"invalid lr={learning_rate:g} and l2={l2:g}; expected lr > 0 and 0 <= l2 < 1 / lr")
        eval_source = None if eval_data is None else _validated_eval_source(eval_data, problem)
        vars(self).update(problem=problem, _eval_source=eval_source)  # subclasses may be frozen
        vars(self)["batch_per_worker"] = _default_batch_per_worker(learning_rate * l2)
        super().__init__(
            model=lambda: SparseLinearModel(problem.num_features, problem.num_outputs, fit_intercept, problem.classes),
            train_data=problem.source.load,
            loss=self._mean_loss,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=learning_rate, weight_decay=l2),
            lr_scheduler=lr_scheduler,
            name=name,
        )

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        return FixedOrderRowBatches(self.problem, rank, num_workers, batch, seed)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the accuracy, if there are classes, and the mean loss on the held-out data."""
        if self._eval_source is None:
            return {}
        assert isinstance(model, SparseLinearModel)
        data = self._eval_source.load()
        targets = torch.from_numpy(self.problem.encode_labels(data.labels)).to(model.weight.device)
        loss = self._mean_loss(model, (data.features, targets)).item()
        if model.classes is None:
            return {"loss": loss}
        return {"accuracy": float(np.mean(model.predict(data.features) == data.labels)), "loss": loss}

    def save_assets(self, folder: Path) -> None:
        """Save the class labels as `classes.json`."""
        if self.problem.classes is not None:
            (folder / "classes.json").write_text(json.dumps(self.problem.classes.tolist()), encoding="utf-8")

    def _mean_loss(self, model: nn.Module, batch: tuple[Any, Tensor]) -> Tensor:
        features, targets = batch
        return LINEAR_LOSSES[self.problem.loss](model(features), targets).sum(1).mean()


def _validated_eval_source(eval_data: Any, problem: SparseLinearProblem) -> LabeledMatrixSource:
    source = LabeledMatrixSource(eval_data, "eval_data", problem.num_features)
    labels = source.load().labels
    if problem.classes is None:
        return source
    # Among many classes, a rare one may be missing from the training data. With two, the encodings differ.
    is_known = np.isin(labels, problem.classes)
    if not is_known.any() or (len(problem.classes) == 2 and not is_known.all()):
        classes = reprlib.repr(problem.classes.tolist())
        raise TaskError(f"eval_data has labels other than {classes}; encode them as in train_data")
    return source
