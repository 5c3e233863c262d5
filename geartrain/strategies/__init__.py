"""The training strategies, in folders by how their ranks synchronize. `registry` lists them all."""

from geartrain.strategies.registry import (
    STRATEGY_REGISTRY,
    StrategyEntry,
    from_table,
    general_strategies,
    load_entry,
    parse,
    parse_list,
)

__all__ = [
    "STRATEGY_REGISTRY",
    "StrategyEntry",
    "from_table",
    "general_strategies",
    "load_entry",
    "parse",
    "parse_list",
]
