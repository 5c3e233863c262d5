"""The mainstream training strategies, in folders by how their ranks synchronize. `registry` also finds all others.

The names below are imported on first use, since a script that constructs its strategy does not need the registry.
"""

from typing import TYPE_CHECKING

import lazy_loader

__all__ = [
    "STRATEGY_REGISTRY",
    "StrategyEntry",
    "from_table",
    "general_strategies",
    "parse",
    "parse_list",
]

if TYPE_CHECKING:
    from geartrain.strategies.registry import (
        STRATEGY_REGISTRY,
        StrategyEntry,
        from_table,
        general_strategies,
        parse,
        parse_list,
    )
else:
    __getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"registry": __all__})
