"""Generates the parts of the docs that come from the strategy classes.

Generated text stands between `<!-- generated -->` and `<!-- end -->`. The rest of a
page is written by hand. To update the pages, run

    GEARTRAIN_REWRITE_DOCS=1 pytest tests/test_docs.py -k generated_strategy_docs
"""

import re
import textwrap
from collections.abc import Mapping

from geartrain.cli.strategy_description import describe_strategy
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.training.core.strategy import EFFECT_DESCRIPTIONS
from geartrain.training.core.strategy_options import option_types

FOLDER = "reference/strategies"
NEW_PAGE = """# `{name}`

```bash
geartrain compare --task digits --cluster ethernet-1g --workers 4 \\
    --strategies ddp,{name}
```

<!-- generated -->
<!-- end -->
"""


def regenerate_pages(pages: Mapping[str, str]) -> dict[str, str]:
    """Return the up-to-date text of every page with a generated part. A new strategy gets a new page."""
    index = f"{FOLDER}/index.md"
    updated = {index: replace_block(pages[index], strategy_index())}
    for name in STRATEGY_REGISTRY:
        page = f"{FOLDER}/{name}.md"
        text = pages.get(page, NEW_PAGE.format(name=name))
        lists_differences = "\n## How we differ" in replace_block(text, "")
        updated[page] = replace_block(text, strategy_sections(name, with_differences=not lists_differences))
    return updated


def replace_block(text: str, content: str) -> str:
    begin = "<!-- generated -->"
    end = "<!-- end -->"
    return re.sub(f"{begin}.*?{end}", lambda _: f"{begin}\n\n{content}\n\n{end}", text, flags=re.DOTALL)


def names_with_effect(effect: str) -> list[str]:
    return [name for name, entry in STRATEGY_REGISTRY.items() if entry.kind().effect == effect]


def strategy_index() -> str:
    """Return links to all strategy pages, with one section per effect on learning."""
    parts = []
    for effect, description in EFFECT_DESCRIPTIONS.items():
        links = [f"- [`{name}`]({name}.md): {STRATEGY_REGISTRY[name].summary}" for name in names_with_effect(effect)]
        parts += [f"## {effect.capitalize()}", f"{description.capitalize()}.", "\n".join(links)]
    return "\n\n".join(parts)


def source_path(strategy_class: type) -> str:
    """Return the strategy's module or package, relative to the repository."""
    path = strategy_class.__module__.replace(".", "/") + ".py"
    return path.removesuffix("strategy.py")


def docstring_to_markdown(text: str) -> str:
    """Fence indented paragraphs, and unwrap the others so that a line starting with a minus sign is not a list."""
    paragraphs = []
    for paragraph in text.rstrip().split("\n\n"):
        if paragraph.startswith("    "):
            paragraphs.append(f"```text\n{textwrap.dedent(paragraph)}\n```")
        else:
            paragraphs.append(" ".join(paragraph.split()))
    return "\n\n".join(paragraphs)


def strategy_sections(name: str, *, with_differences: bool) -> str:
    """Return the sections of a strategy's page that come from its docstring and attributes."""
    strategy_class = STRATEGY_REGISTRY[name].kind
    strategy = strategy_class()
    info = describe_strategy(strategy)
    types = option_types(strategy_class)
    rule = info["rule"]
    if not with_differences:
        rule = rule.partition("Differs from the paper")[0]
    options = []
    for key, option in info["options"].items():
        options.append(f"- **`{key}`** ({types[key]}; default `{option['value']}`): {option['meaning']}")
    attachable = "yes" if strategy.requirements.attachable else "no"
    support = [
        f"- Effect on learning: [{strategy.effect}](index.md#{strategy.effect})",
        f"- Works in [your own loop](../../how-to/attach.md): {attachable}",
        f"- If a worker fails: {info['lost worker']}",
        f"- With another number of workers: {info['resize']}",
    ]
    sections = {
        "Algorithm": docstring_to_markdown(rule),
        "Cost": docstring_to_markdown(info["cost"]),
        "When to use it": docstring_to_markdown(info["when to use"]) + "\n\n" + "\n".join(support),
        "Options": "\n".join(options),
        "Source": f"{info['paper']}.\n\n`gt.{strategy_class.__name__}` is defined in `{source_path(strategy_class)}`.",
    }
    return "\n\n".join(f"## {heading}\n\n{text}" for heading, text in sections.items() if text)
