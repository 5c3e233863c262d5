"""The `switchml` strategy."""

from geartrain.strategies.servers.switchml.strategy import SwitchML

__all__ = ["SwitchML"]
