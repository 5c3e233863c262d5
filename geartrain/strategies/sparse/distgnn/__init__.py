"""The `distgnn` strategy."""

from geartrain.strategies.sparse.distgnn.strategy import DistGNN

__all__ = ["DistGNN"]
