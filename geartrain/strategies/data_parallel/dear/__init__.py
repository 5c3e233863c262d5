"""The `dear` strategy."""

from geartrain.strategies.data_parallel.dear.strategy import DeAR

__all__ = ["DeAR"]
