"""The `dt_fm` strategy."""

from geartrain.strategies.model_parallel.dt_fm.strategy import DTFM

__all__ = ["DTFM"]
