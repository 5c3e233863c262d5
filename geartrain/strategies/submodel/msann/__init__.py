"""The `msann` strategy."""

from geartrain.strategies.submodel.msann.strategy import MsANN

__all__ = ["MsANN"]
