"""The `galvatron` strategy."""

from geartrain.strategies.model_parallel.galvatron.strategy import Galvatron

__all__ = ["Galvatron"]
