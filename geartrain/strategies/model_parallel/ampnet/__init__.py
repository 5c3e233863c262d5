"""The `ampnet` strategy."""

from geartrain.strategies.model_parallel.ampnet.strategy import AMPNet

__all__ = ["AMPNet"]
