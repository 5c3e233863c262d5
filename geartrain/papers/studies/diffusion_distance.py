"""A distance between graphs of different sizes based on heat diffusion, and the node mapping that minimizes it.

    D^2 = sup_t inf_scale inf_P || P exp(-t L1 / scale) - exp(-t scale L2) P ||^2,      P^T P = I

Source: Scott, Mjolsness: Multilevel Artificial Neural Network Training for Spatially Correlated Learning (2019, arXiv
1806.05703). It motivates the pairwise maps of the `msann` strategy.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment

_Array = NDArray[np.floating[Any]]
_DIFFUSION_TIMES = np.geomspace(0.01, 3.5, 20)
_TIME_SCALES = np.geomspace(0.1, 10, 101)


def spectral_prolongation(coarse: _Array, fine: _Array, time: float, scale: float) -> tuple[_Array, float]:
    """Return the map between two graphs that best matches their Laplacian eigenvectors, and its squared error.

    Args:
        coarse, fine: Positive semidefinite Laplacians of n and m >= n nodes. The map has shape `(m, n)`.
        time: The diffusion time, which is divided by `scale` on the coarse graph and multiplied by it on the fine one.
    """
    coarse_values, coarse_vectors = np.linalg.eigh(coarse)
    fine_values, fine_vectors = np.linalg.eigh(fine)
    matched, error = _match_eigenvalues(coarse_values, fine_values, time, scale)
    return fine_vectors[:, matched] @ coarse_vectors.T, error


def diffusion_distance(coarse: _Array, fine: _Array) -> float:
    """Return how differently heat diffuses on two graphs, given their Laplacians, on a grid of times and scales."""
    coarse_values = np.linalg.eigvalsh(coarse)
    fine_values = np.linalg.eigvalsh(fine)
    errors = [
        min(_match_eigenvalues(coarse_values, fine_values, time, scale)[1] for scale in _TIME_SCALES)
        for time in _DIFFUSION_TIMES
    ]
    return float(np.sqrt(max(errors)))


def _match_eigenvalues(coarse: _Array, fine: _Array, time: float, scale: float) -> tuple[NDArray[np.int64], float]:
    errors = np.subtract.outer(np.exp(-time / scale * coarse), np.exp(-time * scale * fine)) ** 2
    rows, columns = linear_sum_assignment(errors)
    return columns, float(errors[rows, columns].sum())
