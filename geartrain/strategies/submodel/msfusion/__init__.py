"""The `msfusion` strategy."""

from geartrain.strategies.submodel.msfusion.strategy import MSFusion

__all__ = ["MSFusion"]
