"""The `bytescheduler` strategy."""

from geartrain.strategies.data_parallel.bytescheduler.strategy import ByteScheduler

__all__ = ["ByteScheduler"]
