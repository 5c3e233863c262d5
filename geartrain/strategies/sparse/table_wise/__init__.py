"""The `table_wise` strategy."""

from geartrain.strategies.sparse.table_wise.strategy import TableWise

__all__ = ["TableWise"]
