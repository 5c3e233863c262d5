"""The `sparse-linear` task, which trains on LIBSVM files or on descriptions of Debian packages."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from geartrain.common.errors import TaskError
from geartrain.papers.shared.sparse_linear.task import SparseLinearTask
from geartrain.tasks.debian_packages import DEBIAN_PACKAGES_FILE


def load_package_word_counts(*, test: bool = False) -> tuple[Any, Any]:
    """Return the sparse word counts and the class labels of the Debian packages in the training or test set."""
    from scipy.sparse import csr_array  # slow to import

    with np.load(DEBIAN_PACKAGES_FILE) as data:
        rows = np.flatnonzero(data["split"] == (2 if test else 0))
        return csr_array((data["counts"], data["indices"], data["indptr"]))[rows], data["section"][rows]


@dataclass(frozen=True)
class LibsvmFileTask(SparseLinearTask):
    """Fit a linear model to the sparse features in a LIBSVM file.

    Args:
        train, test: Paths of LIBSVM files. Default: the data of `packages-text`.
        loss, l2, fit_intercept, shuffle: See `SparseLinearTask`.
        lr: The learning rate. 0 derives it from the data.
    """

    name = "sparse-linear"
    source = "your LIBSVM files, or else the data of packages-text"

    train: str = ""
    test: str = ""
    loss: str = "logistic"
    lr: float = 0.0
    l2: float = 0.0
    fit_intercept: bool = True
    shuffle: bool = True

    def __post_init__(self) -> None:
        if self.test and not self.train:
            raise TaskError("sparse-linear: test= needs training data with the same features; add train=FILE")
        default_eval_data = None if self.train else partial(load_package_word_counts, test=True)
        super().__init__(
            Path(self.train).expanduser() if self.train else load_package_word_counts,
            eval_data=Path(self.test).expanduser() if self.test else default_eval_data,
            loss=self.loss,
            lr=self.lr or None,
            l2=self.l2,
            fit_intercept=self.fit_intercept,
            shuffle=self.shuffle,
        )
