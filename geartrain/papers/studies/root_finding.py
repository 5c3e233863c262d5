"""Root finding, used to tune one constant of a performance model until it reproduces a published number."""

from __future__ import annotations

from collections.abc import Callable

from geartrain.common.errors import ConfigurationError


def find_root(residual: Callable[[float], float], low: float, high: float, name: str) -> float:
    """Return the value of the constant `name` at which `residual` is zero, by Brent's method.

    Raises:
        ConfigurationError: If `residual` has the same sign at `low` and `high`.
    """
    from scipy.optimize import brentq  # slow to import

    if not residual(low) * residual(high) <= 0:
        raise ConfigurationError(f"no {name} between {low:g} and {high:g} reproduces the figure that it is fitted to")
    return float(brentq(residual, low, high, xtol=1e-12 * (high - low)))
