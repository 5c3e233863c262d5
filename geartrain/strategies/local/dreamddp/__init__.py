"""The `dreamddp` strategy."""

from geartrain.strategies.local.dreamddp.strategy import DreamDDP

__all__ = ["DreamDDP"]
