"""The `manycore_snn` strategy."""

from geartrain.strategies.sparse.manycore_snn.strategy import ManycoreSNN

__all__ = ["ManycoreSNN"]
