"""The `adpsgd` strategy."""

from geartrain.strategies.decentralized.adpsgd.strategy import ADPSGD

__all__ = ["ADPSGD"]
