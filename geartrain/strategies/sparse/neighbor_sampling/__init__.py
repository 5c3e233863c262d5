"""The `neighbor_sampling` strategy."""

from geartrain.strategies.sparse.neighbor_sampling.strategy import NeighborSampling

__all__ = ["NeighborSampling"]
