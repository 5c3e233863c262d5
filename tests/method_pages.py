"""What README and docs/strategies.md say of all methods, from their classes.

Between `<!-- effects -->` and `<!-- end -->` stands the table of what methods do to learning; before `<!-- more -->` a
section for each method that has none written by hand.
"""

import re

from geartrain.cli.commands.show_strategy import describe
from geartrain.strategies import TABLE
from geartrain.training.core.strategy import EFFECTS
from geartrain.training.core.strategy_parse import describe as values


def effects() -> str:
    """Effect, and the methods that have it."""
    names = {
        effect: [f"`{name}`" for name, entry in TABLE.items() if entry.kind.effect == effect] for effect in EFFECTS
    }
    rows = [f"| {effect} | {what} | {', '.join(names[effect])} |" for effect, what in EFFECTS.items()]
    return "\n".join(["| effect | what is learned | methods |", "|---|---|---|", *rows])


def section(name: str) -> str:
    """What the class of a method says of itself, as a part of a page."""
    told, allowed = describe(TABLE[name].kind()), values(TABLE[name].kind)
    parts = [f"## `{name}`", f"**Rule.** {told['rule']}"]
    if allowed:
        rows = [f"| `{key}` | {allowed[key]} | {told['options'][key]['meaning']} |" for key in allowed]
        parts.append("\n".join(["| option | values | |", "|---|---|---|", *rows]))
    parts += [f"**{word}.** {told[key]}" for word, key in (("Cost", "cost"), ("When", "when to use")) if told[key]]
    return "\n\n".join([*parts, f"Source: {told['paper']}."])


def renewed(text: str) -> str:
    """A page with its tables and missing sections as the classes have them now."""
    text = re.sub(
        "<!-- effects -->.*?<!-- end -->", f"<!-- effects -->\n\n{effects()}\n\n<!-- end -->", text, flags=re.DOTALL
    )
    missing = [name for name in TABLE if f"\n## `{name}`\n" not in text]
    return text.replace("<!-- more -->", "\n\n".join([*map(section, missing), "<!-- more -->"]))
