"""The `gear` strategy."""

from geartrain.strategies.model_parallel.gear.strategy import Gear

__all__ = ["Gear"]
