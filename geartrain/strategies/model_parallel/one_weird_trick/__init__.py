"""The `one_weird_trick` strategy."""

from geartrain.strategies.model_parallel.one_weird_trick.strategy import OneWeirdTrick

__all__ = ["OneWeirdTrick"]
