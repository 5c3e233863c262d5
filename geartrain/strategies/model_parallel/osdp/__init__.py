"""The `osdp` strategy."""

from geartrain.strategies.model_parallel.osdp.strategy import OSDP

__all__ = ["OSDP"]
