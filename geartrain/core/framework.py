"""The `framework` option, which names the training framework that predictions assume. Training always uses PyTorch."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from geartrain.common.errors import ConfigurationError
from geartrain.common.option_strings import GivenOption, GivenOptions, parse_float, parse_key_values


@dataclass(frozen=True)
class FrameworkSpec:
    """A built-in profile or a TOML file, as the user has named it, and the fields that they have overridden."""

    name: str
    options: GivenOptions = field(default_factory=GivenOptions)

    def with_options(self, **values: object) -> FrameworkSpec:
        """Return the framework with these overrides added or replaced. `fused` and `unfused` take tuples."""
        return FrameworkSpec(self.name, self.options.updated(**values))

    def __str__(self) -> str:
        if not self.options.items:
            return self.name
        return f"{self.name}:{self.options.join(':')}"

    def __repr__(self) -> str:
        # The repr of a strategy then shows the argument as a user writes it.
        return repr(str(self))


EAGER = FrameworkSpec("eager")
"""The framework of geartrain's own worker."""


@lru_cache(maxsize=256)
def parse_framework(text: str) -> FrameworkSpec:
    """Parse `NAME` or `FILE.toml`, optionally followed by `:key=value` overrides. The simulator checks them."""
    name, _, overrides = text.partition(":")
    options = []
    for key, spelling in parse_key_values(overrides.replace(":", ","), text, ConfigurationError).items():
        value = tuple(spelling.split("+")) if key in ("fused", "unfused") else _parse_option_value(spelling)
        options.append(GivenOption(key, value, spelling.lower()))
    return FrameworkSpec(name, GivenOptions(tuple(options)))


def _parse_option_value(text: str) -> object:
    constants = {"true": True, "false": False, "none": None}
    if text.lower() in constants:
        return constants[text.lower()]
    try:
        return int(text) if text.isdigit() else parse_float(text)
    except ValueError:
        return text
