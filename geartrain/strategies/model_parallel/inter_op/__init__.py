"""The `inter_op` strategy."""

from geartrain.strategies.model_parallel.inter_op.strategy import InterOp

__all__ = ["InterOp"]
