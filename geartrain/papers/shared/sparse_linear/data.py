"""Reading and validating labeled sparse matrices, given as SciPy objects or LIBSVM files."""

from __future__ import annotations

from dataclasses import dataclass
from os import PathLike, fspath
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import TaskError
from geartrain.common.lazy_pickle import LazyPickledData
from geartrain.core.task.rng import fork_rng
from geartrain.papers.shared.optional_imports import import_from_extra


@dataclass(frozen=True)
class LabeledMatrix:
    """A float64 SciPy CSR array of shape `(samples, features)`, and one label per sample."""

    features: Any
    labels: NDArray[Any]


class LabeledMatrixSource:
    """Loads a labeled sparse matrix on demand. A worker process holds none of it until it calls `load`.

    Args:
        data: A pair `(X, y)`, the path of a LIBSVM file, or a function that returns either.
        argument: The name of the data in error messages.
        num_features: The required width. A LIBSVM file does not state its width, and is resized to it.
    """

    def __init__(self, data: Any, argument: str, num_features: int | None = None) -> None:
        self._data = LazyPickledData(data) if isinstance(data, tuple | list) else data
        self._argument = argument
        self._num_features = num_features
        self._cached: LabeledMatrix | None = None

    def load(self, *, cache: bool = True) -> LabeledMatrix:
        """Return the data, and keep it in memory if `cache` is set. Raises `TaskError` if it is malformed."""
        matrix = self._cached or self._read_and_validate()
        if cache:
            self._cached = matrix
        return matrix

    def _read_and_validate(self) -> LabeledMatrix:
        with fork_rng(0):  # random data must be the same in every process
            data = self._data() if callable(self._data) else self._data
        if isinstance(data, str | PathLike):
            data = _read_libsvm_file(fspath(data), self._num_features)
        matrix = _validate_features_and_labels(data, self._argument)
        if self._num_features not in (None, matrix.features.shape[1]):
            raise TaskError(
                f"{self._argument} has {matrix.features.shape[1]} features, but train_data has {self._num_features}; "
                "transform both with the same vectorizer"
            )
        return matrix

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_cached": None}


def _read_libsvm_file(path: str, num_features: int | None) -> tuple[Any, Any]:
    datasets = import_from_extra("sklearn.datasets", "linear")
    try:
        # Guessing the first index for each file could shift the test features against the training features.
        features, labels = datasets.load_svmlight_file(path, zero_based=True)
    except (OSError, EOFError, ValueError, OverflowError) as error:
        raise TaskError(
            f"cannot read the LIBSVM file {path!r}: {str(error)[:200]}\n"
            "  give a file with lines like '1 3:0.5 17:2': a label, then index:value pairs in ascending order"
        ) from None
    if num_features is not None:
        features.resize(len(labels), num_features)
    return features, labels


def _validate_features_and_labels(data: Any, argument: str) -> LabeledMatrix:
    from scipy.sparse import csr_array  # slow to import

    if not isinstance(data, tuple | list) or len(data) != 2:
        raise TaskError(f"{argument} is a {type(data).__name__}; give a pair (X, y) or the path of a LIBSVM file")
    try:
        features = csr_array(data[0], dtype=np.float64)
        labels = np.asarray(data[1])
        features.check_format()  # the compiled loops do not check their indices
    except (TypeError, ValueError) as error:
        raise TaskError(f"X of {argument} is not a valid matrix ({error}); give a SciPy sparse matrix") from None
    if labels.shape[1:] == (1,):
        labels = labels.ravel()
    if features.ndim != 2 or 0 in features.shape or labels.shape != features.shape[:1]:
        raise TaskError(
            f"{argument} has X of shape {features.shape} and y of shape {labels.shape}; "
            "give (samples, features) and (samples,), with at least one sample"
        )
    if not np.isfinite(features.data).all() or (labels.dtype.kind == "f" and not np.isfinite(labels).all()):
        raise TaskError(f"{argument} contains NaN or infinity; remove or replace those values")
    if not features.has_canonical_format:
        features = features.copy()
        features.sum_duplicates()
    return LabeledMatrix(features, labels)
