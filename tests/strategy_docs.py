"""Generates the strategy sections of README.md and docs/reference/strategies.md from the classes.

The table of effects on learning goes between `<!-- effects -->` and `<!-- end -->`. Strategies without a handwritten
section get one before `<!-- more -->`.
"""

import re

from geartrain.cli.commands.show_strategy import describe_strategy
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.training.core.strategy import EFFECT_DESCRIPTIONS
from geartrain.training.core.strategy_parse import describe_options as values


def effects_table() -> str:
    """Return a Markdown table of strategies grouped by their effect on learning."""
    names = {
        effect: [f"`{name}`" for name, entry in STRATEGY_REGISTRY.items() if entry.kind.effect == effect]
        for effect in EFFECT_DESCRIPTIONS
    }
    rows = [f"| {effect} | {what} | {', '.join(names[effect])} |" for effect, what in EFFECT_DESCRIPTIONS.items()]
    return "\n".join(["| effect | what is learned | strategies |", "|---|---|---|", *rows])


def strategy_section(name: str) -> str:
    """Return a Markdown section generated from a strategy's class."""
    told, allowed = describe_strategy(STRATEGY_REGISTRY[name].kind()), values(STRATEGY_REGISTRY[name].kind)
    parts = [f"## `{name}`", f"**Rule.** {told['rule']}"]
    if allowed:
        rows = [f"| `{key}` | {allowed[key]} | {told['options'][key]['meaning']} |" for key in allowed]
        parts.append("\n".join(["| option | values | |", "|---|---|---|", *rows]))
    parts += [f"**{word}.** {told[key]}" for word, key in (("Cost", "cost"), ("When", "when to use")) if told[key]]
    return "\n\n".join([*parts, f"Source: {told['paper']}."])


def regenerate_page(text: str) -> str:
    """Return the page with its tables updated and missing sections added."""
    text = re.sub(
        "<!-- effects -->.*?<!-- end -->",
        f"<!-- effects -->\n\n{effects_table()}\n\n<!-- end -->",
        text,
        flags=re.DOTALL,
    )
    missing = [name for name in STRATEGY_REGISTRY if f"\n## `{name}`\n" not in text]
    return text.replace("<!-- more -->", "\n\n".join([*map(strategy_section, missing), "<!-- more -->"]))
