"""The graph diffusion distance against matrix exponentials and direct optimization."""

import networkx as nx
import numpy as np
import pytest
from scipy.linalg import expm, polar
from scipy.optimize import minimize

from geartrain.papers.studies.diffusion_distance import diffusion_distance, spectral_prolongation


def laplacian(graph):
    return nx.laplacian_matrix(graph).toarray().astype(float)


def path(size):
    return laplacian(nx.path_graph(size))


def test_path_is_closer_to_longer_path_than_to_random_graph():
    assert diffusion_distance(path(8), path(8)) == pytest.approx(0, abs=1e-9)
    random_graph = laplacian(nx.gnp_random_graph(16, 0.5, seed=0))
    assert 0 < diffusion_distance(path(8), path(16)) < diffusion_distance(path(8), random_graph)


def test_assignment_attains_its_error_and_matches_direct_optimization():
    coarse = expm(-path(3) / 1.5)
    fine = expm(-path(6) * 1.5)

    def error(values):
        orthonormal = polar(values.reshape(6, 3))[0]
        return np.square(orthonormal @ coarse - fine @ orthonormal).sum()

    matrix, bound = spectral_prolongation(path(3), path(6), 1.0, 1.5)
    assert error(matrix) == pytest.approx(bound)
    starts = np.random.default_rng(0).normal(size=(6, 18))
    assert min(minimize(error, start).fun for start in starts) == pytest.approx(bound, abs=1e-6)


def test_map_between_paths_is_close_to_pairwise_interpolation():
    matrix, _ = spectral_prolongation(path(4), path(8), 1.0, 2.0)
    modes = np.linalg.eigh(path(4))[1]
    cosines = (matrix @ modes * modes.repeat(2, axis=0)).sum(0) / np.sqrt(2)
    assert (abs(cosines) > 0.8).all()
