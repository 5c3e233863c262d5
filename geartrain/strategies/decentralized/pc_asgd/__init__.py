"""The `pc_asgd` strategy."""

from geartrain.strategies.decentralized.pc_asgd.strategy import PCASGD

__all__ = ["PCASGD"]
